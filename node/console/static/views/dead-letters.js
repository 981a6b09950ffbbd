// Groups the dead letters of a topic by reason and origin, and lists those of one group.

import { isEditable, redriveEdited, redriveGroup, redriveRecords } from "../actions/redrive.js";
import { button, card, link, Page, when } from "../components/page.js";
import { previewCell } from "../components/record.js";
import { RecordDrawer, recordLink } from "../components/record-drawer.js";
import { scanFooter } from "../components/scan-footer.js";
import { readStart, StartForm } from "../components/start-form.js";
import { empty, loaded, notice } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { admin } from "../lib/api.js";
import { count, plural, shortName, subscriptionLabel, timestamp } from "../lib/format.js";
import { refresh, useQuery } from "../lib/query.js";
import { failureOf, matcher, positionText } from "../lib/records.js";
import { href, subscriptionHref, topicHref, useRoute } from "../lib/router.js";
import { range, useScan } from "../lib/scan.js";
import { can } from "../lib/session.js";
import { sum } from "../lib/statistics.js";
import { html, useState } from "../lib/ui.js";
import { useTopic } from "./topic.js";

/** @import { Group } from "../actions/redrive.js" */
/** @import { ShownRecord } from "../lib/records.js" */

const SUMMARY_CALLS = 5;
const SELECTED_MAX = 1000;
const NO_REASON = "No reason was given";

/** @param {Group} group */
const groupId = (group) =>
  JSON.stringify([group.source_topic, group.source_subscription, group.reason]);

/** @param {string} topic
 * @param {Group} group
 * @param {boolean} discard */
const mayRedrive = (topic, group, discard) =>
  can("ADMIN", topic) && (discard || can("ADMIN", group.source_topic, group.source_subscription));

/** @param {string} dead_letter_topic
 * @param {number} calls
 * @param {AbortSignal} signal */
async function summarize(dead_letter_topic, calls, signal) {
  /** @type {Map<string, Api.DeadLetterGroup>} */
  const groups = new Map();
  const notes = { ungrouped: 0, skipped: 0 };
  let page_token = "";
  do {
    const page = await admin("SummarizeDeadLetters", { dead_letter_topic, page_token }, signal);
    for (const group of page.groups) {
      const old = groups.get(groupId(group));
      group.record_count += old?.record_count ?? 0;
      group.last_at_ms = Math.max(group.last_at_ms, old?.last_at_ms ?? 0);
      groups.set(groupId(group), group);
    }
    notes.ungrouped += page.ungrouped_records;
    notes.skipped += page.scanned.filter((it) => it.error).length;
    page_token = page.next_page_token;
  } while (page_token && --calls > 0);
  const rows = [...groups.values()].sort((a, b) => b.record_count - a.record_count);
  return { rows, ...notes, isComplete: !page_token };
}

/** @param {{topic: string}} props */
export function DeadLetters({ topic }) {
  const { source, subscription, reason = "" } = useRoute().params;
  const parents = [["Dead letters", href(["dead-letters"])]];
  if (source && subscription) {
    const group = { source_topic: source, source_subscription: subscription, reason };
    const actions = [
      button("Discard all", () => redriveGroup(topic, group, true), {
        kind: "destructive",
        allowed: mayRedrive(topic, group, true),
      }),
      button("Redrive all", () => redriveGroup(topic, group, false), {
        allowed: mayRedrive(topic, group, false),
      }),
    ];
    return html`<${Page} title="Failed in ${subscriptionLabel(source, subscription)}" actions=${actions}
      parents=${[...parents, [shortName(topic), href(["dead-letters", topic])]]}>
      <pre class="reason">${reason || NO_REASON}</pre>
      <${GroupRecords} key=${groupId(group)} topic=${topic} group=${group} />
    <//>`;
  }
  const actions = [
    html`<a class="button" href=${topicHref(topic, "records")}>Browse records</a>`,
    button("Refresh", refresh),
  ];
  return html`<${Page} title=${shortName(topic)} parents=${parents} actions=${actions} summary="Choose a reason to inspect and redrive single records.">
    <${Groups} topic=${topic} />
  <//>`;
}

/** @param {{topic: string}} props */
function Groups({ topic }) {
  const [calls, setCalls] = useState(SUMMARY_CALLS);
  const query = useQuery([topic, calls], (signal) => summarize(topic, calls, signal));
  /** @param {Group} it */
  const groupHref = (it) =>
    href(["dead-letters", topic], {
      source: it.source_topic,
      subscription: it.source_subscription,
      reason: it.reason,
    });
  return card(
    "",
    loaded(query, ({ rows, ungrouped, skipped, isComplete }) => [
      skipped > 0 &&
        notice(
          "warning",
          `${plural(skipped, "partition")} could not be read, so the counts are too low.`,
        ),
      ungrouped > 0 &&
        notice(
          "info",
          `${plural(ungrouped, "dead letter")} with rare reasons are not grouped. Browse the records to see them.`,
        ),
      !isComplete &&
        notice(
          "info",
          html`Only the first ${count(sum(rows.map((it) => it.record_count)) + ungrouped)} dead letters are counted. ${button("Count more", () => setCalls(calls * 4), { kind: "small" })}`,
        ),
      table({
        label: "Reasons",
        rows,
        id: groupId,
        search: (it) =>
          `${it.reason} ${subscriptionLabel(it.source_topic, it.source_subscription)}`,
        empty: skipped
          ? empty("warning", "The dead letters are unknown")
          : empty("good", "No dead letters", "Records appear here when a queue gives up on them."),
        columns: [
          {
            label: "Reason",
            kind: "wide",
            cell: (it) =>
              html`<a href=${groupHref(it)} title=${it.reason}>${it.reason || NO_REASON}</a>`,
            sort: (it) => it.reason,
          },
          {
            label: "Source queue",
            cell: (it) =>
              link(
                subscriptionHref(it.source_topic, it.source_subscription),
                subscriptionLabel(it.source_topic, it.source_subscription),
              ),
          },
          numeric("Records", (it) => it.record_count),
          { label: "Latest", cell: (it) => when(it.last_at_ms), sort: (it) => it.last_at_ms },
          {
            label: "Actions",
            kind: "actions",
            cell: (it) =>
              button("Redrive all", () => redriveGroup(topic, it, false), {
                kind: "small",
                allowed: mayRedrive(topic, it, false),
              }),
          },
        ],
      }),
    ]),
  );
}

/** Returns the unsettled dead letters, and for each partition the offset up to which that is known.
 * @param {string} dead_letter_topic
 * @param {AbortSignal} signal */
async function listUnsettled(dead_letter_topic, signal) {
  /** @type {Map<string, Api.ListedDeadLetter>} */
  const letters = new Map();
  /** @type {Map<number, number>} */
  const ends = new Map();
  let [page_token, calls] = ["", SUMMARY_CALLS];
  do {
    const request = { dead_letter_topic, page_token, list_letters: true };
    const page = await admin("SummarizeDeadLetters", request, signal);
    for (const it of page.letters) letters.set(positionText(it), it);
    for (const it of page.scanned) if (!it.error) ends.set(it.partition, it.end_offset);
    page_token = page.next_page_token;
  } while (page_token && --calls > 0);
  return { letters, ends };
}

/** @param {{topic: string, group: Group}} props */
function GroupRecords({ topic, group }) {
  const unsettled = useQuery([topic], (signal) => listUnsettled(topic, signal));
  return loaded(useTopic(topic), ({ config }) =>
    loaded(
      unsettled,
      (listed) =>
        html`<${Letters} topic=${topic} group=${group} partitions=${config.partitions} listed=${listed} />`,
    ),
  );
}

/** @param {{topic: string, group: Group, partitions: number, listed: Awaited<ReturnType<typeof listUnsettled>>}} props */
function Letters({ topic, group, partitions, listed }) {
  const { params } = useRoute();
  const search = params.search ?? "";
  const matches = matcher(search);
  /** @param {ShownRecord} record */
  function isInGroup(record) {
    const it = failureOf(record);
    if (!it) return false;
    const source =
      record.offset < (listed.ends.get(record.partition) ?? 0)
        ? listed.letters.get(positionText(record))
        : { source_topic: it.topic, source_subscription: it.subscription };
    return source !== undefined && groupId({ ...source, reason: it.reason }) === groupId(group);
  }
  /** @param {ShownRecord} record */
  const test = (record) => isInGroup(record) && matches(record);
  const query = useScan([group, search], {
    topic,
    partitions: params.partition ? [Number(params.partition)] : range(partitions),
    start: readStart(params),
    filter: params.filter,
    test,
  });
  const [chosen, setChosen] = useState(/** @type {Set<string>} */ (new Set()));
  const rows = query.data?.records.filter(isInGroup) ?? [];
  const selected = rows.filter((it) => chosen.has(positionText(it))).slice(0, SELECTED_MAX);
  /** @param {string} id */
  const toggle = (id) =>
    setChosen(new Set(chosen.has(id) ? [...chosen].filter((it) => it !== id) : [...chosen, id]));
  const toggleAll = () =>
    setChosen(new Set(selected.length ? [] : rows.slice(0, SELECTED_MAX).map(positionText)));
  /** @param {ShownRecord[]} letters */
  const actions = (letters, suffix = "") => [
    button(`Discard${suffix}`, () => redriveRecords(topic, group, letters, true), {
      kind: "destructive",
      allowed: mayRedrive(topic, group, true),
    }),
    button(`Redrive${suffix}`, () => redriveRecords(topic, group, letters, false), {
      kind: "primary",
      allowed: mayRedrive(topic, group, false),
    }),
  ];
  const { source_topic, source_subscription } = group;
  /** @param {ShownRecord} letter */
  const drawerActions = (letter) => [
    isEditable(letter) &&
      button("Edit", () => redriveEdited(topic, letter, { source_topic, source_subscription }), {
        allowed: mayRedrive(topic, group, false),
      }),
    ...actions([letter]),
  ];
  return [
    card("", [
      html`<${StartForm} partitions=${partitions} search="Search dead letters" keep=${["source", "subscription", "reason"]}>
        <div class="row end">${selected.length ? actions(selected, ` ${count(selected.length)} selected`) : html`<span class="muted">Select records to redrive them.</span>`}</div>
      <//>`,
      loaded(query, () =>
        table({
          label: "Dead letters",
          rows,
          id: positionText,
          empty: empty(
            "good",
            "No such dead letters",
            search ? "None matches the search." : "They may have been redriven or discarded.",
          ),
          columns: [
            {
              label: "Select",
              kind: "select",
              heading: html`<input type="checkbox" aria-label="Select all" checked=${selected.length > 0} indeterminate=${selected.length > 0 && selected.length < rows.length} onChange=${toggleAll} />`,
              cell: (it) =>
                html`<input type="checkbox" aria-label="Select ${positionText(it)}" checked=${chosen.has(positionText(it))} onChange=${() => toggle(positionText(it))} />`,
            },
            { label: "Position", cell: recordLink },
            { label: "Given up", cell: (it) => timestamp(it.append_time_ms) },
            numeric("Attempts", (it) => failureOf(it)?.attempts),
            { label: "Key", cell: (it) => previewCell(it.key) },
            { label: "Value", kind: "wide", cell: (it) => previewCell(it.readable ?? it.value) },
          ],
        }),
      ),
      scanFooter(query, `${count(rows.length)} of them are listed.`),
    ]),
    html`<${RecordDrawer} topic=${topic} known=${rows} actions=${drawerActions} />`,
  ];
}
