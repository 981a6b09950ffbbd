import { openForm } from "../components/form.js";
import { bar, button, card, link, Page, when } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { operationStatus } from "../components/status.js";
import { table } from "../components/table.js";
import { clusterTransfers } from "../components/transfers.js";
import { admin } from "../lib/api.js";
import { useCluster, useOperations } from "../lib/cluster.js";
import { count, duration, enumLabel, NONE, shortName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { FAST_MS } from "../lib/query.js";
import { href, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

const NEWEST = 200;
const WORKER_ID_STEP = 1_000_000;
const CANCELLABLE = [
  "OPERATION_KIND_REDRIVE",
  "OPERATION_KIND_DRAIN_NODE",
  "OPERATION_KIND_REMOVE_NODE",
];

/** @param {Api.Operation} operation */
function nameOf({ kind, discard, dry_run, moves_backlog }) {
  if (moves_backlog) return dry_run ? "Count records" : "Move records";
  return dry_run ? "Count dead letters" : discard ? "Discard dead letters" : enumLabel(kind);
}

/** @param {Api.Operation} operation */
function progressOf({ kind, state, steps_done: done, steps_total: total }) {
  if (state === "OPERATION_STATE_SUCCEEDED")
    return bar("Progress", 1, `${count(done)} done`, "good");
  const tone = state === "OPERATION_STATE_RUNNING" ? "info" : "neutral";
  // A redrive does not know its total in advance, and reports what it has done instead.
  if (kind === "OPERATION_KIND_REDRIVE" && total <= done)
    return bar("Progress", tone === "info" ? undefined : 0, `${count(done)} done`, tone);
  return bar("Progress", total ? done / total : 0, `${count(done)} of ${count(total)}`, tone);
}

/** @param {Api.Operation} operation */
function cancel(operation) {
  openForm({
    title: `Stop operation: ${nameOf(operation).toLowerCase()}`,
    explanation: "The steps that it has completed are not undone.",
    submit: "Stop operation",
    danger: true,
    async run() {
      const { state } = (await admin("CancelOperation", { operation_id: operation.operation_id }))
        .operation;
      return state === "OPERATION_STATE_CANCELLED"
        ? "Stopped the operation."
        : "The operation had already ended.";
    },
  });
}

/** A single worker is the target of its forced removal. Only nodes have pages.
 * @param {number} id
 * @param {Api.NodeInfo[]} nodes */
function memberLink(id, nodes) {
  const parent = nodes.find((it) => it.node_id === id % WORKER_ID_STEP && it.workers.length > 0);
  if (!parent || nodes.some((it) => it.node_id === id))
    return link(href(["nodes", id]), `Node ${id}`);
  const name = `Worker ${Math.floor(id / WORKER_ID_STEP)} of node ${parent.node_id}`;
  return link(href(["nodes", parent.node_id]), name);
}

export function Operations() {
  const cluster = useCluster().data;
  const nodes = cluster?.nodes ?? [];
  const query = useOperations(NEWEST, FAST_MS);
  return html`<${Page} title="Operations" summary="The latest ${NEWEST} redrives, replica moves and changes of membership.">
    ${cluster && clusterTransfers(cluster)}
    ${card(
      "",
      loaded(query, (rows) =>
        table({
          label: "Operations",
          rows,
          id: (it) => it.operation_id,
          search: (it) =>
            `${it.operation_id} ${nameOf(it)} ${enumLabel(it.state)} ${shortName(it.topic)}`,
          empty: empty(
            "operations",
            "No recent operations",
            "Work that takes time, such as a redrive or the drain of a node, shows its progress here.",
          ),
          columns: [
            {
              label: "Operation",
              cell: (it) => html`<strong title=${it.operation_id}>${nameOf(it)}</strong>`,
            },
            {
              label: "Target",
              cell: (it) =>
                it.topic
                  ? link(topicHref(it.topic), shortName(it.topic))
                  : it.node_id
                    ? memberLink(it.node_id, nodes)
                    : NONE,
            },
            { label: "State", cell: operationStatus },
            { label: "Progress", cell: progressOf },
            {
              label: "Details",
              kind: "wide",
              cell: (it) =>
                html`<span class="muted wrapped">${readable(it.error?.message || it.progress)}</span>`,
            },
            { label: "Started", cell: (it) => when(it.started_at_ms) },
            {
              label: "Took",
              kind: "number",
              cell: (it) => duration(it.ended_at_ms && it.ended_at_ms - it.started_at_ms),
            },
            {
              label: "Actions",
              kind: "actions",
              cell: (it) =>
                it.state === "OPERATION_STATE_RUNNING" &&
                CANCELLABLE.includes(it.kind) &&
                button("Stop", () => cancel(it), {
                  kind: "small destructive",
                  allowed: can("ADMIN", it.topic || undefined),
                }),
            },
          ],
        }),
      ),
    )}
  <//>`;
}
