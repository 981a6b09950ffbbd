// Changes nodes and the placement of partitions.

import { openForm } from "../components/form.js";
import { link } from "../components/page.js";
import { admin } from "../lib/api.js";
import { shortName } from "../lib/format.js";
import { href } from "../lib/router.js";
import { html } from "../lib/ui.js";

/** @param {string} message
 * @param {{operation: Api.Operation}} response */
export function withProgress(message, { operation }) {
  return html`${message} ${link(href(["operations"], { q: operation.operation_id }), "View progress")}`;
}

/** @param {number} node_id */
export function drainNode(node_id) {
  openForm({
    title: `Drain node ${node_id}`,
    explanation:
      "Its leaders and replicas move to other nodes. This copies all of its data. If the others already hold those partitions, the drain waits until you add a node, or lower the replication factors with quorumq cluster drain --lower-replication.",
    submit: "Drain",
    danger: true,
    run: async () => withProgress("The drain has started.", await admin("DrainNode", { node_id })),
  });
}

/** @param {Api.GetClusterResponse} cluster */
export function limitTransfers({ transfer_bytes_per_s }) {
  openForm({
    title: "Limit transfers",
    explanation: "This applies to the catch-ups and uploads of each node, also to running ones.",
    fields: [
      {
        name: "bytes_per_s",
        label: "Size per second",
        type: "size",
        placeholder: "The nodes' setting",
        help: "At least 64 KiB, or 0 for no limit.",
      },
    ],
    initial: { bytes_per_s: transfer_bytes_per_s },
    submit: "Save",
    async run(values, edited) {
      if (!("bytes_per_s" in edited)) return "Nothing was changed.";
      await admin("SetTransferLimit", values);
      return "Saved the limit.";
    },
  });
}

export function ownRemoteStore() {
  openForm({
    title: "Own the remote store",
    explanation:
      "Do this only if this cluster replaces all other copies of it. After the grace period, it deletes the objects that only they need.",
    confirmName: "remote store",
    submit: "Take ownership",
    danger: true,
    run: () => admin("OwnRemoteStore", {}).then(() => "The cluster owns the remote store."),
  });
}

/** @param {number} node_id */
export function resumeNode(node_id) {
  openForm({
    title: `Return node ${node_id} to service`,
    explanation:
      "The drain ends. Once the node is running, it gets its share of leaders and replicas again, which copies their data.",
    submit: "Return to service",
    async run() {
      await admin("DrainNode", { node_id, cancel: true });
      const node = (await admin("GetCluster", {})).nodes.find((it) => it.node_id === node_id);
      if (!node) return `Node ${node_id} has been removed already.`;
      return node.state === "NODE_STATE_DEAD" || node.connection_trouble
        ? `The drain has ended, but node ${node_id} is down. Start it to return it to service.`
        : `Node ${node_id} is in service, and gets its share of the replicas.`;
    },
  });
}

/** @param {number} node_id */
export function removeNode(node_id) {
  openForm({
    title: `Remove node ${node_id}`,
    explanation:
      "The node must be drained or down. It leaves the cluster for good, and its replicas are rebuilt on other nodes.",
    confirmName: `node ${node_id}`,
    submit: "Remove",
    danger: true,
    run: async () =>
      withProgress("The removal has started.", await admin("RemoveNode", { node_id })),
  });
}

/** @param {string} topic
 * @param {Api.PartitionDescription} description */
export function transferLeader(topic, { partition, leader, replicas }) {
  const candidates = replicas.filter((it) => it.in_sync && it.node_id !== leader?.node_id);
  openForm({
    title: `Move the leader of ${shortName(topic)}, partition ${partition}`,
    explanation: "Requests for the partition wait while the leadership moves.",
    fields: [
      {
        name: "node",
        label: "New leader",
        required: true,
        options: Object.fromEntries(candidates.map((it) => [it.node_id, `Node ${it.node_id}`])),
      },
    ],
    submit: "Move leader",
    async run({ node }) {
      const moved = await admin("TransferLeader", { topic, partition, to_node_id: Number(node) });
      return `Node ${moved.leader.node_id} leads partition ${partition}.`;
    },
  });
}
