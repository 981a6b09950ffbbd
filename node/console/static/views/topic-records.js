// Browses and searches the records of a topic without affecting any subscription.

import { card } from "../components/page.js";
import { previewCell } from "../components/record.js";
import { RecordDrawer, recordLink } from "../components/record-drawer.js";
import { scanFooter } from "../components/scan-footer.js";
import { readStart, StartForm } from "../components/start-form.js";
import { denied, empty, loaded } from "../components/states.js";
import { table } from "../components/table.js";
import { size, timestamp } from "../lib/format.js";
import { NORMAL_MS } from "../lib/query.js";
import { matcher, positionText } from "../lib/records.js";
import { setParams, useRoute } from "../lib/router.js";
import { range, useScan } from "../lib/scan.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

const LIVE_PARTITIONS_MAX = 32;

/** @param {{topic: string, partitions: number}} props */
export function TopicRecords(props) {
  if (can("CONSUME", props.topic)) return html`<${Browser} ...${props} />`;
  return card("", denied("Reading records needs the right to consume the topic."));
}

/** @param {{topic: string, partitions: number}} props */
function Browser({ topic, partitions: total }) {
  const { params } = useRoute();
  const { search = "", filter = "", start = "newest" } = params;
  const isSearch = Boolean(search || filter);
  const partitions = params.partition ? [Number(params.partition)] : range(total);
  const newest = start === "newest";
  const canFollow = newest && !isSearch && partitions.length <= LIVE_PARTITIONS_MAX;
  const isLive = canFollow && params.live === "1";
  const test = search ? matcher(search) : undefined;
  const query = useScan(
    [search],
    { topic, partitions, start: readStart(params), newest, filter, test },
    isLive ? NORMAL_MS : 0,
  );
  const whole = params.partition ? "partition" : "topic";
  const ending = `This is the ${newest ? "beginning" : "end"} of the ${whole}.`;
  const live = html`<label class="row">
    <input type="checkbox" checked=${isLive} disabled=${!canFollow} onChange=${() => setParams({ live: isLive ? "" : "1" })} />Live
  </label>`;
  return [
    card("", [
      html`<${StartForm} partitions=${total} newest search="Search records">${live}<//>`,
      loaded(query, (scan) =>
        table({
          label: "Records",
          rows: scan.records,
          id: positionText,
          empty: empty(
            "search",
            isSearch ? "No matching records" : "No records here",
            isSearch
              ? "The search covers keys, values, subjects, dedup ids and headers. A filter tests keys and headers."
              : "Publish a record, or choose another start.",
          ),
          columns: [
            { label: "Position", cell: recordLink },
            { label: "Stored", cell: (it) => timestamp(it.append_time_ms, true) },
            { label: "Key", cell: (it) => previewCell(it.key) },
            { label: "Value", kind: "wide", cell: (it) => previewCell(it.readable ?? it.value) },
            { label: "Size", kind: "number", cell: (it) => size(it.value?.length) },
          ],
        }),
      ),
      scanFooter(query, ending),
    ]),
    html`<${RecordDrawer} topic=${topic} known=${query.data?.records ?? []} />`,
  ];
}
