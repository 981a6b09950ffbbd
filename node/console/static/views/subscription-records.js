// Lists the records that a queue has not settled.

import { moveList, moveRecord, replaceBody } from "../actions/move.js";
import { isEditable, redriveEdited, redriveKept } from "../actions/redrive.js";
import { cancelRecord } from "../actions/subscriptions.js";
import { badge, button, card, knownTab, segmented, when } from "../components/page.js";
import { previewCell } from "../components/record.js";
import { RecordDrawer, recordLink } from "../components/record-drawer.js";
import { scanFooter } from "../components/scan-footer.js";
import { StartForm, typedParams } from "../components/start-form.js";
import { denied, empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { admin } from "../lib/api.js";
import { enumLabel, NONE } from "../lib/format.js";
import { refresh, useQuery } from "../lib/query.js";
import { QueueScan, rowsOf } from "../lib/queue-scan.js";
import { positionText } from "../lib/records.js";
import { setParams, topicHref, traceHref, useRoute } from "../lib/router.js";
import { useRounds } from "../lib/scan.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

const FILTERS = {
  "": "All",
  failing: "Failing",
  waiting: "Waiting",
  leased: "Leased",
  delayed: "Delayed",
  dead: "Dead letters",
};
/** @type {Record<string, Api.RecordState[]>} */
const STATES = {
  waiting: ["RECORD_STATE_WAITING"],
  leased: ["RECORD_STATE_LEASED"],
  delayed: ["RECORD_STATE_DELAYED"],
  dead: ["RECORD_STATE_DEAD_LETTERING"],
};
const CALLS_MAX = 10;

/** Reads pages until one has a match, because a page can be empty although more follow.
 * @param {import("../lib/api.js").Sparse<Api.BrowseRecordsRequest>} body
 * @param {boolean} failingOnly
 * @param {AbortSignal} signal */
async function browse(body, failingOnly, signal) {
  /** @type {Api.BrowsedRecord[]} */
  const records = [];
  let page_token = body.page_token ?? "";
  for (let call = 0; call < CALLS_MAX; call++) {
    const page = await admin(
      "BrowseRecords",
      { ...body, page_token, page_size: failingOnly ? 500 : body.page_size },
      signal,
    );
    records.push(...page.records.filter((it) => !failingOnly || it.failed_attempts));
    page_token = page.next_page_token;
    if (!page_token || records.length >= (failingOnly ? 50 : 1)) break;
  }
  return { rows: await rowsOf(records), next_page_token: page_token };
}

/** Returns where a list begins, as fields of a BrowseRecords request.
 * @param {Record<string, string>} params */
function beginningOf({ partition, start, at }) {
  return {
    partition: partition ? Number(partition) : undefined,
    start: { offset: { offset: Number(at) }, time: { time_ms: Number(at) } }[start],
  };
}

/** @param {{subscription: Api.SubscriptionInfo}} props */
export function SubscriptionRecords({ subscription: { topic, name, subscription_id } }) {
  const target = { topic, subscription: name, subscription_id };
  const { params } = useRoute();
  const state = knownTab(FILTERS, params.state);
  const metadata = useQuery([topic], (signal) => admin("GetMetadata", { topics: [topic] }, signal));
  const { paging, controls } = useTokenPage();
  const allowed = can("CONSUME", topic, name);
  const filter = params.filter?.trim();
  const request = { ...target, ...beginningOf(params), states: STATES[state] };
  const listing = useQuery(allowed && !filter ? [request, state, paging] : null, (signal) =>
    browse({ ...request, ...paging }, state === "failing", signal),
  );
  const search = useRounds(allowed && filter ? [request, state, filter] : null, (signal) =>
    new QueueScan({ ...request, filter }, state === "failing").round(signal),
  );
  /** @type {import("../lib/query.js").Query<{rows: Row[]}>} */
  const query = filter ? search : listing;
  const hasMore = filter ? !search.data?.done : listing.data?.next_page_token;
  if (!allowed) return card("", denied("Reading records needs the right to consume them."));
  const mayChange = can("ADMIN", topic, name);
  /** @param {{currentTarget: HTMLButtonElement}} event */
  function move({ currentTarget: { form } }) {
    if (!form?.reportValidity()) return;
    const typed = typedParams(form, params);
    const list = { ...target, ...beginningOf(typed), states: STATES[state] };
    moveList(list, state === "failing", typed.filter);
  }
  /** @typedef {Awaited<ReturnType<typeof browse>>["rows"][number]} Row */
  /** @param {Row} record
   * @param {(shown: import("../lib/records.js").ShownRecord) => void} edit */
  const editButton = ({ shown }, edit) =>
    isEditable(shown) && button("Edit", () => edit(shown), { kind: "small", allowed: mayChange });
  /** @param {Row} record */
  const waitingActions = (record) => [
    editButton(record, (shown) => replaceBody(target, shown)),
    button("Move", () => moveRecord(target, record), { kind: "small", allowed: mayChange }),
  ];
  /** @param {Row} record */
  const letterActions = (record) => [
    editButton(record, (shown) => redriveEdited(topic, shown, { kept_by: name })),
    button("Redrive", () => redriveKept(topic, name, record), {
      kind: "small",
      allowed: mayChange,
    }),
    button("Discard", () => redriveKept(topic, name, record, true), {
      kind: "small destructive",
      allowed: mayChange,
    }),
  ];
  /** @param {Uint8Array | null | undefined} bytes */
  const content = (bytes) =>
    bytes === undefined
      ? html`<span class="muted">Too large to preview</span>`
      : previewCell(bytes);
  return [
    card("", [
      html`<${StartForm} partitions=${metadata.data?.topics[0].partition_count ?? 1} keep=${["state"]}>
        ${segmented("State", FILTERS, state, (next) => setParams({ state: next, after: "", page: "" }))}
        ${can("CONSUME", topic) && html`<a class="button small" href=${topicHref(topic, "records")}>Find in the topic</a>`}
        ${state !== "leased" && button("Move records", move, { kind: "small", allowed: mayChange })}
        ${button("Refresh", refresh, { kind: "small end" })}
      <//>`,
      loaded(query, (page) => [
        table({
          label: "Unsettled records",
          rows: page.rows,
          id: positionText,
          empty: empty(
            "good",
            hasMore ? "No such records on this page" : "No such records",
            "Settled records remain in the topic until its retention removes them.",
          ),
          columns: [
            { label: "Position", cell: recordLink },
            {
              label: "State",
              cell: (it) =>
                badge(
                  it.failed_attempts ? "warning" : it.session_id ? "info" : "neutral",
                  enumLabel(it.state),
                ),
            },
            numeric("Failures", (it) => it.failed_attempts),
            state === "dead"
              ? { label: "Reason", cell: (it) => it.dead_letter_reason || NONE }
              : { label: "Due", cell: (it) => (it.due_at_ms ? when(it.due_at_ms) : NONE) },
            { label: "Key", cell: (it) => content(it.shown?.key) },
            {
              label: "Value",
              kind: "wide",
              cell: (it) => content(it.shown?.readable ?? it.shown?.value),
            },
            {
              label: "Actions",
              kind: "actions",
              cell: (it) => [
                html`<a class="button small" href=${traceHref(topic, it)}>Trace</a>`,
                ["RECORD_STATE_WAITING", "RECORD_STATE_DELAYED"].includes(it.state) &&
                  waitingActions(it),
                it.state === "RECORD_STATE_DEAD_LETTERING"
                  ? letterActions(it)
                  : button("Cancel", () => cancelRecord({ topic, name, subscription_id }, it), {
                      kind: "small destructive",
                      allowed: mayChange,
                    }),
              ],
            },
          ],
        }),
        filter ? scanFooter(search, "There are no more.") : listing.data && controls(listing.data),
      ]),
    ]),
    html`<${RecordDrawer} topic=${topic} known=${query.data?.rows.flatMap((it) => it.shown ?? []) ?? []} />`,
  ];
}
