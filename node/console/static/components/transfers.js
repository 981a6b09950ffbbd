// Shows the progress of catch-ups and uploads, and their rate limit.

import { limitTransfers } from "../actions/nodes.js";
import { count, duration, enumLabel, NONE, shortName, size } from "../lib/format.js";
import { href, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { badge, bar, button, card, link } from "./page.js";
import { numeric, table } from "./table.js";

/** @typedef {{progress: Api.TransferProgress}} Row */

/** @param {number | null} [bytes] */
const perSecond = (bytes) => `${size(bytes)}/s`;

/** @param {Api.NodeInfo} node */
export function limitText({ transfers }) {
  if (!transfers) return NONE;
  return transfers.limit_bytes_per_s ? perSecond(transfers.limit_bytes_per_s) : "No limit";
}

/** @type {import("./table.js").Column<Row>[]} */
const PROGRESS = [
  {
    label: "Progress",
    kind: "wide",
    cell: ({ progress: { done_bytes: done, total_bytes: total } }) =>
      bar("Progress", total ? done / total : undefined, `${size(done)} of ${size(total)}`),
  },
  numeric("Rate", (it) => it.progress.bytes_per_s, perSecond),
  numeric("Time left", (it) => it.progress.remaining_ms, duration),
];

/** @param {Api.GetClusterResponse} cluster */
export function limitButton(cluster) {
  return button("Limit transfers", () => limitTransfers(cluster), { allowed: can("ADMIN") });
}

/** Returns nothing while no node transfers anything.
 * @param {Api.GetClusterResponse} cluster */
export function clusterTransfers({ nodes, catch_ups }) {
  const rows = [
    { kind: "All catch-ups and moves", node: undefined, progress: catch_ups },
    ...nodes.flatMap((node) => [
      { kind: "Catch-ups", node, progress: node.transfers?.catch_ups },
      { kind: "Uploads", node, progress: node.transfers?.uploads },
    ]),
  ].flatMap(({ progress, ...row }) => (progress ? [{ ...row, progress }] : []));
  if (rows.length === 0) return undefined;
  return card(
    "Transfers",
    table({
      label: "Transfers",
      rows,
      id: (it) => `${it.kind} ${it.node?.node_id}`,
      columns: [
        { label: "Kind", cell: (it) => it.kind },
        {
          label: "Node",
          cell: ({ node }) =>
            node ? link(href(["nodes", node.node_id]), `Node ${node.node_id}`) : NONE,
        },
        {
          label: "Partitions",
          cell: ({ progress }) =>
            `${count(progress.running_partitions)} running, ${count(progress.waiting_partitions)} waiting`,
        },
        ...PROGRESS,
        { label: "Limit", cell: ({ node }) => (node ? limitText(node) : NONE) },
      ],
    }),
  );
}

/** @param {Api.NodeInfo} node */
export function nodeTransfers({ transfers }) {
  if (!transfers?.running.length) return undefined;
  return card(
    "Transfers",
    table({
      label: "Transfers",
      rows: transfers.running,
      id: (it) => `${it.kind} ${it.topic} ${it.partition}`,
      columns: [
        {
          label: "Kind",
          cell: (it) => [enumLabel(it.kind), " ", it.is_urgent && badge("info", "Not limited")],
        },
        {
          label: "Partition",
          cell: ({ topic, partition }) =>
            topic
              ? link(topicHref(topic, "partitions"), `${shortName(topic)} #${partition}`)
              : "Controller",
        },
        ...PROGRESS,
      ],
    }),
  );
}
