import { usageColumns } from "../components/node-usage.js";
import { badge, card, code, link, Page, tiles } from "../components/page.js";
import { denied, loaded } from "../components/states.js";
import { diskBar, encryptionStatus, nodeStatus } from "../components/status.js";
import { numeric, table } from "../components/table.js";
import { clusterTransfers, limitButton } from "../components/transfers.js";
import { useCluster } from "../lib/cluster.js";
import { count, NONE, rate } from "../lib/format.js";
import { href } from "../lib/router.js";
import { can } from "../lib/session.js";
import { counterRate, current, useSamples } from "../lib/statistics.js";
import { html } from "../lib/ui.js";

export const NEEDS_CLUSTER = "Viewing nodes needs the right to describe the cluster.";

const WORKERS = numeric("Workers", (/** @type {Api.NodeInfo} */ node) => node.workers.length || 1);
const ENCRYPTION = { label: "Encryption", cell: encryptionStatus };

/** The leaders and replicas of the nodes include the internal partitions, and the overview does not.
 * @param {Api.ClusterCounts} counts */
function partitionsTile({ partitions, internal_partitions: internal = 0 }) {
  const note = internal ? `and ${count(internal)} internal` : undefined;
  return { label: "Partitions", value: count(partitions - internal), note };
}

export function Nodes() {
  const query = useCluster();
  const samples = useSamples().data;
  if (!can("DESCRIBE")) return html`<${Page} title="Nodes">${card("", denied(NEEDS_CLUSTER))}<//>`;
  return html`<${Page} title="Nodes" summary=${query.data && `Cluster ${query.data.cluster_id}`}
    actions=${query.data && limitButton(query.data)}>
    ${query.data && clusterTransfers(query.data)}
    ${loaded(query, ({ nodes, counts, controller }) => [
      tiles([
        {
          label: "Controller",
          value: controller ? `Node ${controller.node_id}` : "No leader",
          tone: !controller && "critical",
        },
        partitionsTile(counts),
        {
          label: "Under-replicated",
          value: count(counts.under_replicated_partitions),
          note: counts.internal_partitions ? "including internal ones" : undefined,
          tone: counts.under_replicated_partitions > 0 && "critical",
        },
        {
          label: "Without a leader",
          value: count(counts.leaderless_partitions),
          tone: counts.leaderless_partitions > 0 && "critical",
        },
      ]),
      card(
        "",
        table({
          label: "Nodes",
          rows: nodes,
          id: (node) => node.node_id,
          columns: [
            {
              label: "Node",
              cell: (node) => link(href(["nodes", node.node_id]), `Node ${node.node_id}`),
              sort: (node) => String(node.node_id),
            },
            {
              label: "Status",
              cell: (node) => [
                nodeStatus(node),
                node.node_id === controller?.node_id && badge("info", "Controller"),
                node.leads_last && badge("info", "Leads last"),
              ],
            },
            { label: "Address", cell: (node) => code(node.client_endpoint) },
            { label: "Zone", cell: (node) => node.zone || NONE, sort: (node) => node.zone },
            ...(nodes.some((node) => node.workers.length) ? [WORKERS] : []),
            numeric("Leaders", (node) => node.leader_count),
            numeric("Replicas", (node) => node.replica_count),
            numeric(
              "Produced",
              (node) => samples && current(samples, counterRate("produce_records", node.node_id)),
              rate,
            ),
            ...usageColumns(samples),
            { label: "Disk", cell: diskBar, sort: (node) => node.disk_free_bytes },
            ...(nodes.some((node) => node.encryption) ? [ENCRYPTION] : []),
            { label: "Version", cell: (node) => node.version },
          ],
        }),
      ),
    ])}
  <//>`;
}
