import { createTopic } from "../actions/topics.js";
import { clusterCharts } from "../components/cluster-charts.js";
import { backlogOf, figure, figureColumn, omissionNotice } from "../components/figures.js";
import { overTime } from "../components/history.js";
import { usageColumns } from "../components/node-usage.js";
import { badge, button, card, link, Page, tiles } from "../components/page.js";
import { problemList, worstTone } from "../components/problems.js";
import { empty, loaded, notice } from "../components/states.js";
import { diskBar, nodeStatus, subscriptionStatus } from "../components/status.js";
import { table } from "../components/table.js";
import { reachable } from "../lib/api.js";
import { useCluster, useMirrors, useOperations } from "../lib/cluster.js";
import { duration, plural, rate, size, subscriptionLabel } from "../lib/format.js";
import { SLOW_MS } from "../lib/query.js";
import { href, subscriptionHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import {
  counterRate,
  current,
  isPartial,
  latest,
  quantile,
  recent,
  useSamples,
} from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { RecentLosses } from "./events.js";

/** @import { Sample } from "../lib/statistics.js" */

const BACKLOGS_SHOWN = 5;

export function Overview() {
  const query = useSamples();
  const cluster = useCluster();
  const operations = useOperations(20, SLOW_MS).data ?? [];
  const mirrors = useMirrors(can("DESCRIBE"));
  const sample = query.data && latest(query.data);
  const problems = [
    ...(cluster.data?.problems ?? []),
    ...(mirrors.data ?? []).flatMap((it) => it.verdict ?? []),
    ...(sample?.problems ?? []),
  ];
  const problemCount = problems.length + (sample?.omitted_problems ?? 0);
  const totals = sample?.totals;
  const summary =
    totals &&
    [
      plural(totals.topics, "topic"),
      plural(totals.partitions, "partition"),
      plural(totals.subscriptions, "subscription"),
      isPartial(totals) && !totals.stored_bytes
        ? "size unknown"
        : `${figure(totals, totals.stored_bytes, size)} stored`,
      ...(totals.remote_bytes ? [`${size(totals.remote_bytes)} of it remote`] : []),
    ].join(" · ");
  // Health is claimed only when everything that decides it is current.
  const isKnown =
    query.data &&
    !query.error &&
    (cluster.data || !can("DESCRIBE")) &&
    !cluster.error &&
    !mirrors.error;
  const verdict = problems.length
    ? badge(worstTone(problems), plural(problemCount, "problem"))
    : isKnown && badge("good", "Healthy");
  const running = operations.filter((it) => it.state === "OPERATION_STATE_RUNNING").length;
  const scope = can("DESCRIBE")
    ? "Nodes, partitions and subscriptions"
    : "The topics and subscriptions that you may see";
  return html`<${Page} title="Overview" badges=${verdict} summary=${summary}
    actions=${running > 0 && link(href(["operations"]), `${plural(running, "operation")} running`)}>
    ${cluster.error && reachable.value && notice("warning", `The state of the nodes is unknown: ${cluster.error.message}`)}
    ${omissionNotice(totals)}
    ${loaded(query, (samples) => [
      problems.length
        ? card("Needs attention", problemList(problems, sample))
        : isKnown &&
          notice("good", html`<strong>Nothing needs attention.</strong> ${scope} look healthy.`),
      html`<${RecentLosses} />`,
      latest(samples).totals.topics || isPartial(latest(samples).totals)
        ? [figures(samples), charts(samples)]
        : firstSteps(),
      html`<div class="columns">${totals?.topics ? backlogs(latest(samples)) : undefined}${cluster.data && nodes(cluster.data, samples)}</div>`,
    ])}
  <//>`;
}

/** @param {Sample[]} samples */
function figures(samples) {
  const { totals, nodes } = latest(samples);
  /** @param {string} name */
  const per = (name) => current(samples, counterRate(name));
  /** @param {number} share */
  const latency = (share) => duration(current(samples, quantile("produce_latency", share)));
  /** @param {number} value
   * @param {string} words */
  const noted = (value, words) =>
    isPartial(totals) && !value ? "Partitions are missing" : `${figure(totals, value)} ${words}`;
  const ofNodes = [
    {
      label: "Produced",
      value: rate(per("produce_records")),
      note: `${size(per("produce_bytes"))} per second`,
    },
    {
      label: "Acknowledged",
      value: rate(recent(samples, counterRate("acknowledged_records"))),
      note: `${rate(per("failed_records"))} failed`,
    },
    { label: "Produce latency, p99", value: latency(0.99), note: `p50 ${latency(0.5)}` },
  ];
  return tiles([
    ...(nodes.length ? ofNodes : []),
    {
      label: "Backlog",
      value: figure(totals, totals.backlog_records),
      note: noted(totals.leased_records, "leased"),
    },
    {
      label: "Dead letters",
      value: figure(totals, totals.dead_letter_records),
      note: noted(totals.failing_records, "failing"),
      tone: totals.dead_letter_records > 0 && "warning",
    },
  ]);
}

/** @param {Sample[]} samples */
function charts(samples) {
  return overTime({}, samples, (plot) => {
    const { records, produceLatency, backlog } = clusterCharts(plot);
    const shown = can("DESCRIBE") ? [records, produceLatency, backlog] : [backlog];
    return html`<div class="columns three">${shown.map((draw) => draw())}</div>`;
  });
}

function firstSteps() {
  const create = button("Create topic", createTopic, {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  const advice = "Create a topic, and publish a test record to it.";
  return card("", empty("topics", "No topics yet", advice, create));
}

/** @param {Sample} sample */
function backlogs({ subscriptions }) {
  return card(
    "Largest backlogs",
    table({
      label: "Largest backlogs",
      prefix: "backlog-",
      rows: subscriptions
        .toSorted((a, b) => b.backlog_records - a.backlog_records)
        .slice(0, BACKLOGS_SHOWN),
      id: (it) => `${it.topic} ${it.name}`,
      empty: empty(
        "subscriptions",
        "No subscriptions yet",
        "A subscription delivers a topic's records to consumers.",
      ),
      columns: [
        {
          label: "Queue or subscription",
          kind: "wide",
          cell: (it) =>
            link(subscriptionHref(it.topic, it.name), subscriptionLabel(it.topic, it.name)),
        },
        { label: "Status", cell: subscriptionStatus },
        figureColumn("Backlog", (it) => it, backlogOf),
      ],
    }),
    link(href(["subscriptions"]), "All subscriptions"),
  );
}

/** @param {Api.GetClusterResponse} cluster
 * @param {Sample[]} samples */
function nodes(cluster, samples) {
  return card(
    "Nodes",
    table({
      label: "Nodes",
      rows: cluster.nodes,
      id: (node) => node.node_id,
      columns: [
        {
          label: "Node",
          cell: (node) => link(href(["nodes", node.node_id]), `Node ${node.node_id}`),
        },
        { label: "Status", cell: (node) => nodeStatus(node) },
        ...usageColumns(samples),
        { label: "Disk", cell: diskBar },
      ],
    }),
    link(href(["nodes"]), "All nodes"),
  );
}
