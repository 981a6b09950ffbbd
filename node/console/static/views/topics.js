import { createTopic } from "../actions/topics.js";
import { figure, figureColumn, topicColumns } from "../components/figures.js";
import { useListing } from "../components/listing.js";
import { badge, button, card, link, Page } from "../components/page.js";
import { empty } from "../components/states.js";
import { topicStatus } from "../components/status.js";
import { numeric, table, unsortable } from "../components/table.js";
import { admin } from "../lib/api.js";
import { exactQuantity, shortName, size } from "../lib/format.js";
import { useListStatistics } from "../lib/listing.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {Api.TopicConfig} config */
export function retentionText(config) {
  const { retention_ms, retention_bytes, retention_consumed, compaction } = config;
  const { local_retention_ms: localMs, local_retention_bytes: localBytes } = config;
  const local = [
    localMs && exactQuantity(localMs, "duration"),
    localBytes && exactQuantity(localBytes, "size"),
  ].filter(Boolean);
  const limits = [
    retention_ms && exactQuantity(retention_ms, "duration"),
    retention_bytes && exactQuantity(retention_bytes, "size"),
    retention_consumed && "until consumed",
    compaction && "latest of each key",
  ];
  const total = limits.filter(Boolean).join(", ") || "unlimited";
  return local.length ? `${total} (local ${local.join(", ")})` : total;
}

/** @param {Api.TopicConfig} config */
export function placementText({ placement }) {
  return placement === "PLACEMENT_SHARED" ? "Shared" : "Dedicated";
}

/** @param {Api.StatisticsTotals} totals */
function totalsText(totals) {
  const stored = figure(totals, totals.stored_bytes, size);
  return ` · Size of all topics: ${stored} · Their backlog: ${figure(totals, totals.backlog_records)}`;
}

export function Topics() {
  const listing = useListing("topic", async (request, signal) => {
    const page = await admin("ListTopics", request, signal);
    return [page.topics, page.next_page_token];
  });
  /** @param {AbortSignal} signal */
  const loadTotals = (signal) => admin("GetStatistics", { max_items: 1 }, signal);
  const totals = useQuery([], loadTotals, SLOW_MS).data?.totals;
  const summary = listing.summary && html`${listing.summary}${totals && totalsText(totals)}`;
  const { rows, isLong } = listing;
  /** @param {Api.TopicInfo} topic */
  const search = (topic) => shortName(topic.name);
  const statistics = useListStatistics(
    listing,
    rows.map((it) => it.name),
  );
  const byName = new Map(statistics.data?.topics.map((it) => [it.name, it]));
  /** @param {Api.TopicInfo} topic */
  const sums = (topic) => byName.get(topic.name);
  /** @type {Map<string, number>} */
  const backlogs = new Map();
  for (const { topic, backlog_records } of statistics.data?.subscriptions ?? []) {
    backlogs.set(topic, Math.max(backlogs.get(topic) ?? 0, backlog_records));
  }
  /** @type {import("../components/table.js").Column<Api.TopicInfo>[]} */
  const columns = [
    {
      label: "Topic",
      kind: "wide",
      cell: ({ name, read_only_reason, protected_by }) =>
        html`${link(topicHref(name), shortName(name))} ${read_only_reason && badge("info", "Read-only")} ${protected_by && badge("neutral", "Protected")} ${byName.get(name)?.is_dead_letter_topic && badge("neutral", "Dead letters")}`,
      sort: search,
    },
    {
      label: "Status",
      cell: ({ name }) => topicStatus(byName.get(name)),
      sort: ({ name }) =>
        byName.get(name)?.leaderless_partitions
          ? 0
          : byName.get(name)?.under_replicated_partitions
            ? 1
            : 2,
    },
    numeric("Partitions", (it) => it.config.partitions),
    numeric("Replicas", (it) => it.config.replication_factor),
    figureColumn("Records", sums, (it) => it.record_count),
    ...topicColumns(statistics.data?.topics, (/** @type {Api.TopicInfo} */ it) => it.name),
    figureColumn("Backlog", sums, (it) => backlogs.get(it.name)),
    ...(statistics.data?.topics.some((it) => it.remote_bytes)
      ? [figureColumn("Remote", sums, (it) => it.remote_bytes, size)]
      : []),
    { label: "Retention", cell: (it) => retentionText(it.config) },
  ];
  const create = button("Create topic", createTopic, {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="Topics" summary=${summary} actions=${create}>
    ${card(
      "",
      listing.show(statistics.error, () =>
        table({
          label: "Topics",
          rows,
          search: isLong ? undefined : search,
          id: (it) => it.topic_id,
          columns: isLong ? unsortable(columns) : columns,
          empty: empty(
            "topics",
            "No topics to show",
            "A topic stores records in order. Only topics that you may describe are listed.",
          ),
        }),
      ),
    )}
  <//>`;
}
