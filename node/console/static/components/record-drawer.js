// Shows the record that the URL parameter `record` names.

import { admin } from "../lib/api.js";
import { shortName } from "../lib/format.js";
import { useQuery } from "../lib/query.js";
import { fromProto, parsePosition, positionText, withBody } from "../lib/records.js";
import { hrefWith, setParams, traceHref, useRoute } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { Dialog } from "./dialog.js";
import { link } from "./page.js";
import { RecordDetails } from "./record.js";
import { loaded } from "./states.js";

/** @import { Position, ShownRecord } from "../lib/records.js" */

const RECORD_BYTES_MAX = 17 << 20;

/** @param {Position} position */
export function recordLink(position) {
  return link(hrefWith({ record: positionText(position) }), positionText(position));
}

/** @param {{topic: string, known: ShownRecord[],
 *   actions?: (record: ShownRecord) => import("../lib/ui.js").Content}} props */
export function RecordDrawer({ topic, known, actions }) {
  const position = parsePosition(useRoute().params.record);
  const found = known.find((it) => position && positionText(it) === positionText(position));
  // The data API does not report entry ids. A record that an action may remove is not asked for again.
  const isComplete = found && (found.entry_id !== undefined || actions);
  const fetched = useQuery(position && !isComplete ? [topic, position] : null, async (signal) => {
    const body = { topic, ...position, max_message_bytes: RECORD_BYTES_MAX };
    const response = await admin("GetRecord", body, signal);
    return withBody(fromProto(response.record, response), response.record.protocol_data);
  });
  if (!position) return null;
  const query = found ? { data: { entry_id: fetched.data?.entry_id, ...found } } : fetched;
  const close = () => setParams({ record: "", format: "" });
  return html`<${Dialog} kind="drawer" title="${shortName(topic)} ${positionText(position)}" onClose=${close}>
    <div class="dialog-body">${loaded(query, (record) => html`<${RecordDetails} record=${record} />`)}</div>
    <footer>
      <a class="button" href=${traceHref(topic, position)}>Trace</a>${query.data && actions?.(query.data)}
    </footer>
  <//>`;
}
