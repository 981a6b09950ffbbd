// Shows the listeners for other brokers' protocols, with their connections, requests and errors.

import { chart } from "../components/chart.js";
import { overTime } from "../components/history.js";
import { card, code, knownTab, link, Page, tabs, tiles } from "../components/page.js";
import { denied, empty, loaded } from "../components/states.js";
import { nodeStatus } from "../components/status.js";
import { numeric, table } from "../components/table.js";
import { useCluster } from "../lib/cluster.js";
import { compact, count, protocolLabel, rate } from "../lib/format.js";
import { href } from "../lib/router.js";
import { can } from "../lib/session.js";
import { current, latest, nodeRate, recordedAs, sum, useSamples } from "../lib/statistics.js";
import { html } from "../lib/ui.js";

/** @import { Sample } from "../lib/statistics.js" */
/** @typedef {"requests" | "errors"} Counted */

/** @param {{name?: string}} props */
export function Protocols({ name }) {
  const cluster = useCluster();
  const statistics = useSamples();
  if (!can("DESCRIBE")) {
    const reason = "Viewing protocols needs the right to describe the cluster.";
    return html`<${Page} title="Protocols">${card("", denied(reason))}<//>`;
  }
  return html`<${Page} title="Protocols">
    ${loaded(cluster, ({ nodes }) => {
      const listeners = nodes.flatMap((it) => Object.keys(it.protocol_endpoints));
      const names = [...new Set(listeners.filter((it) => !it.includes(":")))].sort();
      if (!names.length) {
        const hint =
          "Set amqp_listen, kafka_listen, mqtt_listen, openwire_listen, redis_listen, sqs_listen or stomp_listen on the nodes to serve those clients.";
        return card("", empty("protocols", "No protocol listeners", hint));
      }
      const labels = Object.fromEntries(names.map((it) => [it, protocolLabel(it)]));
      const shown = knownTab(labels, name);
      const serving = nodes.filter((it) => shown in it.protocol_endpoints);
      return [
        tabs(labels, shown, (id) => href(["protocols", id])),
        loaded(statistics, (samples) => activity(shown, serving, samples)),
      ];
    })}
  <//>`;
}

/** @param {Api.NodeStatistics | undefined} node
 * @param {string} protocol */
function statisticsOf(node, protocol) {
  return node?.protocols.find((it) => it.protocol === protocol);
}

/** Measures requests or errors per second, optionally of one node or of one operation or code.
 * @param {string} protocol
 * @param {Counted} counted */
function protocolRate(protocol, counted, { nodeId = 0, key = "" } = {}) {
  return nodeRate((node) => {
    const counts = statisticsOf(node, protocol)?.[counted] ?? {};
    return key ? (counts[key] ?? 0) : sum(Object.values(counts));
  }, nodeId);
}

/** @param {string} protocol
 * @param {Api.NodeInfo[]} nodes
 * @param {Sample[]} samples */
function activity(protocol, nodes, samples) {
  const Requests = recordedAs(`${protocol}_requests_per_s`, protocolRate(protocol, "requests"));
  const Errors = recordedAs(`${protocol}_errors_per_s`, protocolRate(protocol, "errors"));
  const Connections = recordedAs(`${protocol}_connections`, (now) =>
    sum(now.nodes.map((it) => statisticsOf(it, protocol)?.connections ?? 0)),
  );
  return [
    tiles([
      { label: "Listeners", value: count(nodes.length) },
      { label: "Connections", value: count(current(samples, Connections)) },
      { label: "Requests", value: rate(current(samples, Requests)) },
      { label: "Errors", value: rate(current(samples, Errors)) },
    ]),
    card("Listeners", listenerTable(protocol, nodes, samples)),
    overTime(
      {},
      samples,
      (plot) => html`<div class="columns">
      ${chart({ title: "Requests", ...plot({ Requests, Errors }), format: rate })}
      ${chart({ title: "Connections", ...plot({ Connections }), format: compact })}
    </div>`,
    ),
    html`<div class="columns">
      ${card("Requests by operation", countTable(protocol, "requests", "Operation", samples))}
      ${card("Errors by code", countTable(protocol, "errors", "Code", samples))}
    </div>`,
  ];
}

/** @param {string} protocol
 * @param {Api.NodeInfo[]} nodes
 * @param {Sample[]} samples */
function listenerTable(protocol, nodes, samples) {
  const sample = latest(samples);
  const byId = new Map(sample.nodes.map((it) => [it.node_id, statisticsOf(it, protocol)]));
  /** @param {Counted} counted
   * @returns {(node: Api.NodeInfo) => number | null} */
  const per = (counted) => (node) =>
    current(samples, protocolRate(protocol, counted, { nodeId: node.node_id }));
  const listeners = new Set(nodes.flatMap((it) => Object.keys(it.protocol_endpoints)));
  const extra = [...listeners].filter((it) => it.startsWith(`${protocol}:`)).sort();
  return table({
    label: "Listeners",
    rows: nodes,
    id: (node) => node.node_id,
    columns: [
      { label: "Node", cell: (it) => link(href(["nodes", it.node_id]), `Node ${it.node_id}`) },
      { label: "Status", cell: nodeStatus },
      { label: "Address", cell: (it) => code(it.protocol_endpoints[protocol]) },
      ...extra.map((name) => ({
        label: `Address (${name.slice(protocol.length + 1)})`,
        cell: (/** @type {Api.NodeInfo} */ it) => code(it.protocol_endpoints[name] ?? "none"),
      })),
      numeric("Connections", (it) => byId.get(it.node_id)?.connections),
      numeric("Requests", per("requests"), rate),
      numeric("Errors", per("errors"), rate),
    ],
  });
}

/** @param {string} protocol
 * @param {Counted} counted
 * @param {string} label
 * @param {Sample[]} samples */
function countTable(protocol, counted, label, samples) {
  /** @type {Map<string, number>} */
  const totals = new Map();
  for (const node of latest(samples).nodes) {
    for (const [key, value] of Object.entries(statisticsOf(node, protocol)?.[counted] ?? {}))
      totals.set(key, (totals.get(key) ?? 0) + value);
  }
  return table({
    label: `${label}s`,
    prefix: `${counted}-`,
    rows: [...totals].sort((a, b) => b[1] - a[1]),
    id: ([key]) => key,
    empty: empty("good", `No ${counted} since the nodes started`),
    columns: [
      { label, cell: ([key]) => code(key), sort: ([key]) => key },
      numeric("Rate", ([key]) => current(samples, protocolRate(protocol, counted, { key })), rate),
      numeric("Since start", ([, total]) => total),
    ],
  });
}
