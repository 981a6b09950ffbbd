import { transferLeader } from "../actions/nodes.js";
import { badge, button, card, link, when } from "../components/page.js";
import { usePartitionPage } from "../components/partition-pages.js";
import { loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { transactionLink } from "../components/withheld.js";
import { admin } from "../lib/api.js";
import { count, NONE, size } from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { href, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {Api.ReplicaInfo} replica */
function replicaBadge({ node_id, alive, in_sync, role }) {
  if (!alive) return badge("critical", `${node_id} down`);
  if (role === "REPLICA_ROLE_LEARNER") return badge("info", `${node_id} joining`);
  return in_sync ? badge("good", node_id) : badge("warning", `${node_id} behind`);
}

/** @param {Api.PartitionDescription} partition */
function blockingOf({ open_transactions, stable_offset }) {
  return open_transactions.find((it) => it.withheld_records && it.first_offset === stable_offset);
}

/** @type {import("../components/table.js").Column<Api.PartitionDescription>} */
const HELD_BACK = {
  label: "Held back",
  cell(it) {
    const blocking = blockingOf(it);
    if (!blocking) return NONE;
    return html`From ${count(it.stable_offset)} by ${transactionLink(blocking.transaction_id)}`;
  },
};

/** @type {import("../components/table.js").Column<Api.PartitionDescription>} */
const KEY_EXPIRES = {
  label: "Key expires",
  cell: (it) => (it.expires_at_ms ? when(it.expires_at_ms) : NONE),
};

/** @param {(it: Api.PartitionDescription) => number} figure
 * @returns {(it: Api.PartitionDescription) => number | undefined} */
const known = (figure) => (it) => (it.error ? undefined : figure(it));

const TIERS = [
  numeric(
    "First local offset",
    known((it) => it.local_offset ?? it.earliest_offset),
  ),
  numeric(
    "Local",
    known((it) => it.stored_bytes - it.remote_bytes),
    size,
  ),
  numeric(
    "Remote",
    known((it) => it.remote_bytes),
    size,
  ),
];

/** @param {{topic: string, partitions: number}} props */
export function TopicPartitions({ topic, partitions: total }) {
  const { partitions, controls } = usePartitionPage(total);
  const query = useQuery(
    [topic, partitions],
    (signal) => admin("DescribeTopic", { name: topic, partitions }, signal),
    NORMAL_MS,
  );
  return card("", [
    loaded(query, (described) =>
      table({
        label: "Partitions",
        rows: described.partitions.filter((it) => partitions.includes(it.partition)),
        id: (it) => it.partition,
        columns: [
          {
            label: "Partition",
            cell: ({ partition }) =>
              link(topicHref(topic, "records", { partition }), `Partition ${partition}`),
          },
          {
            label: "Leader",
            cell: ({ leader }) =>
              leader
                ? link(href(["nodes", leader.node_id]), `Node ${leader.node_id}`)
                : badge("critical", "No leader"),
          },
          {
            label: "Replicas by node",
            cell: (it) =>
              it.error
                ? html`<span class="muted wrapped">${it.error.message}</span>`
                : it.replicas.map(replicaBadge),
          },
          numeric(
            "First offset",
            known((it) => it.earliest_offset),
          ),
          numeric(
            "Next offset",
            known((it) => it.latest_offset),
          ),
          ...(described.partitions.some(blockingOf) ? [HELD_BACK] : []),
          numeric(
            "Size",
            known((it) => it.stored_bytes),
            size,
          ),
          ...(described.partitions.some((it) => it.local_offset) ? TIERS : []),
          {
            label: "Last record",
            cell: (it) => (it.last_append_time_ms ? when(it.last_append_time_ms) : NONE),
          },
          ...(described.partitions.some((it) => it.expires_at_ms) ? [KEY_EXPIRES] : []),
          {
            label: "Actions",
            kind: "actions",
            cell: (it) =>
              it.replicas.filter((replica) => replica.in_sync).length > 1 &&
              button("Move leader", () => transferLeader(topic, it), {
                kind: "small",
                allowed: can("ADMIN"),
              }),
          },
        ],
      }),
    ),
    controls,
  ]);
}
