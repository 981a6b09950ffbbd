import { figureColumn, omissionNotice } from "../components/figures.js";
import { badge, card, link, Page } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { admin, listSubscriptions } from "../lib/api.js";
import { plural, shortName, size, subscriptionLabel } from "../lib/format.js";
import { STATISTICS_MAX } from "../lib/listing.js";
import { NORMAL_MS, SLOW_MS, useQuery } from "../lib/query.js";
import { href, subscriptionHref } from "../lib/router.js";
import { can, fullName } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @typedef {{topic: string, name: string}} Source */

const LISTED_SOURCES_MAX = 3;
const SUMMARIZED_TOPICS_MAX = 20;

/** Returns the queues that the first dead letters of each topic came from. Settings do not tell,
 * because an exchange may route by each message's own key.
 * @param {string[]} topics
 * @param {AbortSignal} signal */
async function routedSources(topics, signal) {
  /** @type {Map<string, Source[]>} */
  const sources = new Map();
  for (const dead_letter_topic of topics) {
    // The row is worth showing without its sources, which the user may lack the right to read.
    const page = await admin("SummarizeDeadLetters", { dead_letter_topic }, signal).catch(() => {});
    /** @type {Map<string, Source>} */
    const distinct = new Map();
    for (const { source_topic: topic, source_subscription: name } of page?.groups ?? []) {
      if (topic && name) distinct.set(`${topic} ${name}`, { topic, name });
    }
    if (distinct.size) sources.set(dead_letter_topic, [...distinct.values()]);
  }
  return sources;
}

/** @param {Source[] | undefined} sources */
function sourcesCell(sources) {
  if (!sources) return "A dead-letter exchange";
  const links = sources
    .slice(0, LISTED_SOURCES_MAX)
    .map((it, index) => [
      index ? ", " : "",
      link(subscriptionHref(it.topic, it.name), subscriptionLabel(it.topic, it.name)),
    ]);
  const more = sources.length - links.length;
  return [links, more > 0 && ` and ${plural(more, "other queue")}`];
}

export function DeadLetterTopics() {
  const query = useQuery([], (signal) => listSubscriptions("", signal), SLOW_MS);
  /** @type {Map<string, Api.SubscriptionInfo[]>} */
  const sources = new Map();
  for (const it of query.data ?? []) {
    const name = it.config.dead_letter_topic && fullName(it.config.dead_letter_topic);
    if (name) sources.set(name, [...(sources.get(name) ?? []), it]);
  }
  const topics = [...sources.keys()].slice(0, STATISTICS_MAX);
  const statistics = useQuery(
    topics.length ? topics : null,
    (signal) => admin("GetStatistics", { topics, max_items: STATISTICS_MAX }, signal),
    NORMAL_MS,
  );
  // Only the broker can follow a dead-letter exchange to its queues.
  const all = useQuery(
    [],
    (signal) => admin("GetStatistics", { max_items: STATISTICS_MAX }, signal),
    NORMAL_MS,
  );
  const routed =
    all.data?.topics.filter((it) => it.is_dead_letter_topic && !sources.has(it.name)) ?? [];
  const byName = new Map(
    [...routed, ...(statistics.data?.topics ?? [])].map((it) => [it.name, it]),
  );
  /** @param {string} name */
  const isMissing = (name) =>
    statistics.data && topics.includes(name) && !byName.has(name) && can("DESCRIBE", name);
  // A summary reads records, so it is repeated only when these topics change.
  const summarized = routed
    .filter((it) => it.dead_letter_records && can("CONSUME", it.name))
    .slice(0, SUMMARIZED_TOPICS_MAX)
    .map((it) => it.name)
    .sort();
  const found = useQuery(summarized, (signal) => routedSources(summarized, signal)).data;
  return html`<${Page} title="Dead letters" summary="Records that a queue gave up on, by the topic that keeps them. The counts are estimates.">
    ${omissionNotice(all.data?.totals)}
    ${card(
      "",
      loaded({ data: query.data, error: query.error ?? statistics.error ?? all.error }, () =>
        table({
          label: "Dead-letter topics",
          rows: [...sources.keys(), ...routed.map((it) => it.name)].sort(
            (a, b) =>
              (byName.get(b)?.dead_letter_records ?? 0) - (byName.get(a)?.dead_letter_records ?? 0),
          ),
          id: (name) => name,
          empty: empty(
            "dead-letters",
            "No queue has a dead-letter topic or exchange",
            "A queue without one keeps its dead letters itself.",
          ),
          columns: [
            {
              label: "Topic",
              kind: "wide",
              cell: (name) =>
                html`${link(href(["dead-letters", name]), shortName(name))} ${isMissing(name) && badge("critical", "Does not exist")}`,
            },
            {
              label: "Receives from",
              kind: "wide",
              cell: (name) => sourcesCell(sources.get(name) ?? found?.get(name)),
            },
            figureColumn(
              "Dead letters",
              (name) => byName.get(name),
              (it) => it.dead_letter_records,
            ),
            figureColumn(
              "Size",
              (name) => byName.get(name),
              (it) => it.stored_bytes,
              size,
            ),
          ],
        }),
      ),
    )}
    ${all.data && keptLetters(all.data)}
    ${all.data && expiredMessages(all.data)}
  <//>`;
}

/** @param {Api.GetStatisticsResponse} statistics */
function keptLetters({ subscriptions }) {
  const rows = subscriptions.filter((it) => it.dead_letter_wait_reason);
  if (!rows.length) return undefined;
  return card(
    "Kept in their queues",
    table({
      label: "Queues that keep dead letters",
      rows,
      id: (it) => JSON.stringify([it.topic, it.name]),
      columns: [
        {
          label: "Queue",
          cell: (it) =>
            link(
              subscriptionHref(it.topic, it.name, "records", { state: "dead" }),
              subscriptionLabel(it.topic, it.name),
            ),
        },
        { label: "They stay because", kind: "wide", cell: (it) => it.dead_letter_wait_reason },
        numeric("Dead letters", (it) => it.dead_lettering_records),
      ],
    }),
  );
}

/** Lists the targets of delay queues that nobody consumes, since those may hold expired messages.
 * @param {Api.GetStatisticsResponse} statistics */
function expiredMessages({ topics, subscriptions }) {
  const busy = new Set(
    subscriptions.filter((it) => it.consumers || it.delayed_records).map((it) => it.topic),
  );
  const rows = topics.filter(
    (it) => it.is_delay_target && it.dead_letter_records && !busy.has(it.name),
  );
  if (!rows.length) return undefined;
  return card(
    "Expired or delayed",
    table({
      label: "Queues with expired or delayed messages",
      rows,
      id: (it) => it.name,
      columns: [
        {
          label: "Topic",
          kind: "wide",
          cell: (it) => link(href(["dead-letters", it.name]), shortName(it.name)),
        },
        numeric("Messages", (it) => it.dead_letter_records),
      ],
    }),
  );
}
