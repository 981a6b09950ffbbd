// Answers "where is my message?" for a position, a key or a dedup id.

import { button, card, code, facts, link, Page } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { verbatim } from "../components/record.js";
import { empty, loaded, notice } from "../components/states.js";
import { table } from "../components/table.js";
import { stateBadge, timeline } from "../components/timeline.js";
import { admin } from "../lib/api.js";
import { fromBase64, fromText, toBase64, wholeText } from "../lib/bytes.js";
import { plural, shortName, size, subscriptionName, timestamp } from "../lib/format.js";
import { findTopic, readable } from "../lib/names.js";
import { FAST_MS, useQuery } from "../lib/query.js";
import { fromProto, parsePosition, positionText } from "../lib/records.js";
import { setParams, topicHref, traceHref, transactionHref, useRoute } from "../lib/router.js";
import { sum } from "../lib/statistics.js";
import { html, useState } from "../lib/ui.js";

const WAYS = { position: "Partition:offset", key: "Key", dedup_id: "Dedup id" };
/** @type {Partial<Record<Api.RecordPresence, string>>} */
const ABSENCES = {
  RECORD_PRESENCE_DELETED: "No longer; it was deleted",
  RECORD_PRESENCE_ABORTED: "No longer; it was aborted",
};
const SEARCH_CALLS = 5;

export function Trace() {
  const { params } = useRoute();
  const { topic } = params;
  const by = Object.keys(WAYS).find((way) => params[way]) ?? "position";
  const position = parsePosition(params.position);
  const stored = useQuery(topic ? [topic] : null, (signal) => findTopic(topic, signal));
  let result;
  if (!topic || !params[by]) {
    result = card(
      "",
      empty(
        "trace",
        "Where is my message?",
        "Enter a topic and a record's position, key or dedup id to see what each subscription has done with it.",
      ),
    );
  } else if (by !== "position") {
    result = loaded(
      stored,
      (name) => html`<${Search} topic=${name} by=${by} value=${params[by]} />`,
    );
  } else {
    result = position
      ? loaded(stored, (name) => html`<${Followed} topic=${name} position=${position} />`)
      : notice("critical", "A position has the form PARTITION:OFFSET, such as 0:42.");
  }
  return html`<${Page} title="Trace">
    ${card("", html`<${TraceForm} key=${JSON.stringify([shortName(topic ?? ""), by, params[by]])} topic=${topic ?? ""} by=${by} value=${params[by] ?? ""} />`)}
    ${result}
  <//>`;
}

/** @param {{topic: string, by: string, value: string}} props */
function TraceForm({ topic, by: initial, value }) {
  const [by, setBy] = useState(initial);
  const known =
    useQuery([], (signal) => admin("ListTopics", { page_size: 200 }, signal)).data?.topics ?? [];
  return html`<${QueryForm}>
    <input name="topic" list="topics" aria-label="Topic" placeholder="Topic or queue" autocomplete="off" required defaultValue=${shortName(topic)} />
    <datalist id="topics">${known.map((it) => html`<option value=${shortName(it.name)} />`)}</datalist>
    <select aria-label="Find by" value=${by} onInput=${(/** @type {any} */ event) => setBy(event.currentTarget.value)}>
      ${Object.entries(WAYS).map(([way, label]) => html`<option value=${way}>${label}</option>`)}
    </select>
    <input class="grow" name=${by} aria-label="Record" placeholder=${by === "position" ? "0:42" : ""} autocomplete="off" required defaultValue=${value} />
    <button type="submit" class="primary">Trace</button>
  <//>`;
}

/** @param {{topic: string, by: string, value: string}} props */
function Search({ topic, by, value }) {
  const after = useRoute().params.after ?? "";
  const query = useQuery([topic, by, value, after], async (signal) => {
    const wanted = by === "key" ? { key: toBase64(fromText(value)) } : { dedup_id: value };
    const found = {
      traces: /** @type {Api.RecordTrace[]} */ ([]),
      scanned: /** @type {Api.ScannedRange[]} */ ([]),
      next: after,
    };
    for (let call = 0; call < SEARCH_CALLS; call++) {
      const page = await admin(
        "TraceRecord",
        { topic, ...wanted, page_size: 10, page_token: found.next },
        signal,
      );
      found.traces.push(...page.traces);
      found.scanned.push(...page.scanned);
      found.next = page.next_page_token;
      if (found.traces.length || !found.next) break;
    }
    return { ...found, traces: withoutCopies(found.traces) };
  });
  return loaded(query, ({ traces, scanned, next }) => {
    const skipped = scanned.filter((it) => it.error).length;
    if (traces.length === 1 && !next && !after && !skipped) {
      return html`<${Followed} topic=${topic} position=${{ partition: traces[0].partition, offset: traces[0].offset }} />`;
    }
    return card("Matching records", [
      skipped > 0 && notice("warning", `${plural(skipped, "partition")} could not be searched.`),
      table({
        label: "Matching records",
        rows: traces,
        id: positionText,
        empty: empty(
          "search",
          "No record was found",
          next
            ? "Older records remain to be searched."
            : "It may not have been stored, or retention may have removed it.",
        ),
        columns: [
          { label: "Position", cell: (it) => link(traceHref(it.topic, it), positionText(it)) },
          { label: "Stored", cell: (it) => timestamp(it.append_time_ms, true) },
          {
            label: "Subscriptions",
            kind: "wide",
            cell: (it) =>
              html`<div class="row">${it.subscriptions.map((each) => html`<span>${subscriptionName(it.topic, each.name)} ${stateBadge(each)}</span>`)}</div>`,
          },
        ],
      }),
      html`<footer>
        <span class="muted">Searched ${plural(sum(scanned.map((it) => it.scanned_records)), "record")}, newest first.</span>
        ${next && button("Search further", () => setParams({ after: next }), { kind: "small" })}
      </footer>`,
    ]);
  });
}

/** @type {Record<string, string>} */
const ORIGINS = { ORIGIN_KIND_REDRIVE: "Redriven copy of", ORIGIN_KIND_MOVE: "Moved copy of" };

/** Leaves out redriven copies whose original is listed, since its timeline includes them.
 * @param {Api.RecordTrace[]} traces */
function withoutCopies(traces) {
  const listed = new Set(traces.map(positionText));
  return traces.filter(
    ({ origin }) =>
      origin?.kind !== "ORIGIN_KIND_REDRIVE" || !listed.has(`${origin.partition}:${origin.offset}`),
  );
}

/** @param {{topic: string, position: import("../lib/records.js").Position}} props */
function Followed({ topic, position }) {
  const query = useQuery(
    [topic, position],
    (signal) => admin("TraceRecord", { topic, ...position }, signal),
    FAST_MS,
  );
  return loaded(query, ({ traces, originals }) => [
    traces.map(traceOf),
    originals.length > 0 && html`<h2>The original record</h2>`,
    originals.map(traceOf),
  ]);
}

/** @param {Api.RecordTrace} trace */
function traceOf(trace) {
  const {
    topic,
    producer,
    origin,
    record,
    presence,
    subscriptions,
    omitted_subscriptions: omitted,
  } = trace;
  if (presence === "RECORD_PRESENCE_NOT_WRITTEN") {
    return card(
      "",
      empty(
        "search",
        "This record does not exist yet",
        `Partition ${trace.partition} has not reached offset ${trace.offset}.`,
      ),
    );
  }
  const isStored = presence === "RECORD_PRESENCE_STORED";
  const source = origin?.topic &&
    origin.offset !== undefined && { partition: origin.partition, offset: origin.offset };
  const traceparent =
    record && fromProto(record, trace).headers.find((it) => it.name === "traceparent");
  // The header names an ordinary exchange unless it has this type.
  const snsTopic = record?.headers.find(
    (it) => it.name === "x-quorumq-exchange" && it.type === "HEADER_TYPE_BYTES",
  )?.value;
  const about = facts({
    Stored: isStored ? timestamp(trace.append_time_ms, true) : (ABSENCES[presence] ?? "Unknown"),
    "Entry id": trace.entry_id && code(trace.entry_id),
    Producer:
      producer &&
      html`${code(shortName(producer.name) || `id ${producer.producer_id}`)}, sequence ${producer.sequence}`,
    Key: record?.key === undefined ? "" : verbatim("key", wholeText(fromBase64(record.key))),
    "Dedup id": record?.dedup_id && verbatim("dedup id", record.dedup_id),
    "SNS topic": snsTopic && code(wholeText(fromBase64(snsTopic))),
    "Value size": trace.value_bytes === undefined ? "" : size(trace.value_bytes),
    traceparent: traceparent && code(traceparent.text),
    [ORIGINS[origin?.kind ?? ""] ?? "Dead letter of"]: source
      ? link(traceHref(origin.topic, source), `${shortName(origin.topic)} ${positionText(source)}`)
      : "",
  });
  return html`<div class="trace">
    ${card(
      `${shortName(topic)} ${positionText(trace)}`,
      [
        about,
        trace.waits.map(({ message, transaction_id: id = "" }) =>
          notice("warning", html`${message} ${link(transactionHref(id), "View transaction")}`),
        ),
        trace.notes.map((text) => notice(trace.is_partial ? "warning" : "info", readable(text))),
      ],
      isStored && link(topicHref(topic, "records", { record: positionText(trace) }), "View record"),
    )}
    <div class="stack">
      ${subscriptions.map((subscription) => timeline(trace, subscription))}
      ${!subscriptions.length && card("", empty("subscriptions", "No subscriptions", "The topic has no subscription that you may see."))}
      ${omitted > 0 && notice("info", `${plural(omitted, "further subscription")} not shown.`)}
    </div>
  </div>`;
}
