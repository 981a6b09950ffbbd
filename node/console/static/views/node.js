import { drainNode, ownRemoteStore, removeNode, resumeNode } from "../actions/nodes.js";
import { clusterCharts } from "../components/cluster-charts.js";
import { overTime } from "../components/history.js";
import { percent, usageOf } from "../components/node-usage.js";
import { badge, button, card, link, Page, tiles } from "../components/page.js";
import { problemList } from "../components/problems.js";
import { denied, empty, loaded, notice } from "../components/states.js";
import { encryptionStatus, nodeStatus, workerStatus } from "../components/status.js";
import { numeric, pager, table } from "../components/table.js";
import { limitText, nodeTransfers } from "../components/transfers.js";
import { admin, listAll, listTopics } from "../lib/api.js";
import { useCluster } from "../lib/cluster.js";
import { count, duration, NONE, protocolLabel, shortName, size } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { NORMAL_MS, SLOW_MS, useQuery } from "../lib/query.js";
import { href, setParams, topicHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { latest, useSamples } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { NEEDS_CLUSTER } from "./nodes.js";

const PAGE_TOPICS = 25;
const PAGE_PARTITIONS = 1000;
const LISTED_PARTITIONS_MAX = 12;
const ADDITION = "OPERATION_KIND_ADD_NODE";
/** @type {Record<string, string>} */
const OPERATION_NAMES = {
  [ADDITION]: "The move of replicas to this node",
  OPERATION_KIND_DRAIN_NODE: "The drain",
  OPERATION_KIND_REMOVE_NODE: "The removal",
};

/** @param {{id: number}} props */
export function NodeView({ id }) {
  const query = useCluster();
  const samples = useSamples().data;
  const sample = samples && latest(samples);
  const operations = useOperationsOf(id);
  const node = query.data?.nodes.find((it) => it.node_id === id);
  const frame = { title: `Node ${id}`, parents: [["Nodes", href(["nodes"])]] };
  if (!node) {
    const missing = () => empty("search", "Not found", "The cluster has no such node.");
    return html`<${Page} ...${frame}>${card("", can("DESCRIBE") ? loaded(query, missing) : denied(NEEDS_CLUSTER))}<//>`;
  }
  const allowed = can("ADMIN");
  // The state of a node that is down does not tell whether it is being drained.
  const isLeaving =
    node.state === "NODE_STATE_DRAINING" ||
    node.state === "NODE_STATE_DRAINED" ||
    operations.some((it) => it.kind !== ADDITION);
  const actions = [
    isLeaving
      ? button("Return to service", () => resumeNode(id), { allowed })
      : button("Drain", () => drainNode(id), { allowed }),
    button("Remove", () => removeNode(id), { kind: "destructive", allowed }),
  ];
  if (node.remote_ownership_problem) {
    actions.unshift(button("Own the remote store", ownRemoteStore, { allowed }));
  }
  const badges = [
    nodeStatus(node),
    query.data?.controller?.node_id === id && badge("info", "Controller"),
    node.leads_last && badge("info", "Leads last"),
    node.encryption && encryptionStatus(node),
  ];
  const summary = [
    `Clients ${node.client_endpoint}`,
    `Peers ${node.peer_endpoint}`,
    ...Object.entries(node.protocol_endpoints).map(([name, at]) => `${protocolLabel(name)} ${at}`),
    node.zone && `Zone ${node.zone}`,
    `Version ${node.version}`,
    node.transfers?.limit_bytes_per_s && `Transfer limit ${limitText(node)}`,
    node.encryption?.key_ids.map((key) => `Key ${key}`).join(", "),
  ];
  const usage = usageOf(samples, id);
  // Running operations have notices of their own.
  const problems =
    query.data?.problems.filter((it) => it.node_id === id && it.kind !== "operation_waits") ?? [];
  /** @type {import("../components/history.js").Draw} */
  const charts = (plot) => {
    const { records, produceLatency, loopDelay } = clusterCharts(plot, id);
    return html`<div class="columns three">${records()}${produceLatency()}${loopDelay()}</div>`;
  };
  return html`<${Page} ...${frame} badges=${badges} actions=${actions} summary=${summary.filter(Boolean).join(" · ")}>
    ${problems.length > 0 && card("", problemList(problems, sample, href(["nodes", id])))}
    ${operations.map(operationNotice)}
    ${tiles([
      { label: "Leaders", value: count(node.leader_count) },
      { label: "Replicas", value: count(node.replica_count) },
      {
        label: "Free disk space",
        value: node.disk_total_bytes ? size(node.disk_free_bytes) : NONE,
      },
      { label: "CPU", value: percent(usage.cpu), note: "of one core" },
      {
        label: "Memory",
        value: size(usage.memory),
        note: node.memory_limit_bytes ? `of ${size(node.memory_limit_bytes)}` : undefined,
        tone: node.memory_alarm && "warning",
      },
      {
        label: "Uptime",
        value: duration(sample?.nodes.find((it) => it.node_id === id)?.uptime_ms),
      },
      { label: "Clock skew", value: duration(node.clock_skew_ms) },
    ])}
    ${nodeTransfers(node)}
    ${samples && overTime({ node_id: id }, samples, charts)}
    ${node.workers.length > 0 && card("Workers", workerTable(node.workers))}
    ${card("Leaders and replicas", html`<${Placement} id=${id} />`)}
  <//>`;
}

/** Returns the running operations that fill or empty a node.
 * @param {number} id */
function useOperationsOf(id) {
  /** @param {AbortSignal} signal
   * @returns {Promise<Api.Operation[]>} */
  const load = (signal) =>
    listAll(
      (paging) => admin("ListOperations", { running_only: true, ...paging }, signal),
      "operations",
    );
  const running = useQuery(can("DESCRIBE") ? [] : null, load, NORMAL_MS).data ?? [];
  return running.filter((it) => it.node_id === id && it.kind in OPERATION_NAMES);
}

/** @param {Api.Operation} operation */
function operationNotice(operation) {
  const name = OPERATION_NAMES[operation.kind];
  const progress = operation.progress.replaceAll("`", "");
  const waits = progress.startsWith("waits");
  const text = waits ? `${name} ${progress}.` : `${name} is running: ${progress || "starting"}.`;
  const target = href(["operations"], { q: operation.operation_id });
  return notice(
    waits ? "warning" : "info",
    html`${readable(text)} ${link(target, "View operation")}`,
  );
}

/** @param {Api.WorkerInfo[]} workers */
function workerTable(workers) {
  return table({
    label: "Workers",
    rows: workers,
    id: (it) => it.member_id,
    columns: [
      { label: "Worker", cell: (it) => `Worker ${it.worker}` },
      { label: "Status", cell: workerStatus },
      numeric("Leaders", (it) => it.leader_count),
      numeric("Replicas", (it) => it.replica_count),
    ],
  });
}

/** Splits topics into pages that are cheap to describe.
 * @param {Api.TopicInfo[]} topics */
function pagesOf(topics) {
  /** @type {string[][]} */
  const pages = [];
  let partitions = Infinity;
  for (const { name, config } of topics) {
    partitions += config.partitions ?? 1;
    if (partitions > PAGE_PARTITIONS || pages[pages.length - 1].length === PAGE_TOPICS) {
      pages.push([]);
      partitions = config.partitions ?? 1;
    }
    pages[pages.length - 1].push(name);
  }
  return pages;
}

/** @param {{id: number}} props */
function Placement({ id }) {
  const all = useQuery([], async (signal) => pagesOf(await listTopics(signal)));
  const pages = all.data ?? [];
  const page = Math.max(
    1,
    Math.min(pages.length, Number.parseInt(useRoute().params.topics, 10) || 1),
  );
  const topics = pages[page - 1];
  const query = useQuery(
    topics ?? null,
    (signal) => admin("GetMetadata", { topics }, signal),
    SLOW_MS,
  );
  if (!topics) return loaded(all, () => empty("topics", "No topics yet"));
  /** @param {Api.PartitionMetadata[]} found */
  const listed = (found) =>
    found.length > LISTED_PARTITIONS_MAX
      ? `${count(found.length)} partitions`
      : found.map((it) => `#${it.partition}`).join(", ") || NONE;
  return loaded(query, (metadata) => [
    table({
      label: "Leaders and replicas",
      rows: metadata.topics,
      id: (topic) => topic.name,
      columns: [
        {
          label: "Topic",
          cell: (topic) => link(topicHref(topic.name, "partitions"), shortName(topic.name)),
        },
        {
          label: "Leads partitions",
          cell: (topic) => listed(topic.partitions.filter((it) => it.leader?.node_id === id)),
        },
        {
          label: "Follows partitions",
          cell: (topic) =>
            listed(
              topic.partitions.filter(
                (it) => it.leader?.node_id !== id && it.replica_node_ids.includes(id),
              ),
            ),
        },
      ],
    }),
    pages.length > 1 &&
      pager(
        `Page ${page} of ${pages.length}`,
        page > 1 && (() => setParams({ topics: page - 1 })),
        page < pages.length && (() => setParams({ topics: page + 1 })),
      ),
  ]);
}
