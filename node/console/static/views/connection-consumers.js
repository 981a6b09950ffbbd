// Lists consumers, either those of a connection or those of a queue with their connections.

import { closeButton } from "../actions/connections.js";
import { badge, link } from "../components/page.js";
import { loaded, notice } from "../components/states.js";
import { numeric, pager, table, unsortable } from "../components/table.js";
import { admin } from "../lib/api.js";
import { addressOf, connectionHref, protocolName } from "../lib/connections.js";
import { count, NONE, plural, qualifiedName, shortName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import {
  groupHref,
  queueHref,
  setParams,
  subscriptionHref,
  topicHref,
  useRoute,
} from "../lib/router.js";
import { html } from "../lib/ui.js";

/** @import { Content } from "../lib/ui.js" */
/** @typedef {import("../components/table.js").Column<Api.ConsumerInfo>} Column */

const PAGE_ROWS = 50;
/** @type {Record<string, string>} */
const KINDS = {
  CONSUMER_KIND_PUSH: "Consumer",
  CONSUMER_KIND_POLL: "Poller",
  CONSUMER_KIND_GROUP_MEMBER: "Group member",
  CONSUMER_KIND_READ: "Reader",
};
/** @type {Record<string, [import("../components/page.js").Tone, string]>} */
const STATES = {
  starting: ["neutral", "Starting"],
  running: ["good", "Running"],
  blocked: ["warning", "Blocked"],
  unread: ["warning", "Not reading"],
  closing: ["neutral", "Closing"],
};

/** @param {Content} main
 * @param {Content[]} details */
function twoLines(main, details) {
  return html`<div class="wrapped">${main}</div>
    <div class="muted wrapped">${details.filter(Boolean).join(" · ")}</div>`;
}

/** @param {Api.ConnectionInfo} it */
export function stateBadge({ state, wait_reason }) {
  if (wait_reason && state === "running") return badge("info", "Waiting");
  return badge(...(STATES[state] ?? ["neutral", state]));
}

/** @param {Api.ConnectionInfo} it */
export function connectionCell(it) {
  return html`<div>${link(connectionHref(it), addressOf(it))}</div>
    <div class="muted">${protocolName(it)} · Node ${it.node_id}</div>`;
}

/** @param {Api.ConnectionInfo} it */
export function clientCell({ client_name, client_library, user }) {
  // A browser's user agent would fill the row.
  const library = client_library.split(" (")[0];
  return twoLines(client_name || library || NONE, [user && `User ${user}`, client_name && library]);
}

/** @param {{unlisted_nodes: Api.UnlistedNode[]}} page */
export function unlistedNodes({ unlisted_nodes }) {
  return unlisted_nodes.map(({ node_id, message }) =>
    notice("warning", `The clients of node ${node_id} are missing: ${message}.`),
  );
}

/** @param {Api.ConsumerInfo} it */
function sourceCell({ namespace, queue, group, topic, subscription }) {
  if (queue) {
    const named = { namespace, name: queue };
    const kind = topic ? "Queue" : "Exclusive queue";
    return twoLines(link(queueHref(named), qualifiedName(named)), [kind]);
  }
  if (group) return twoLines(link(groupHref(group), group), [shortName(topic) || "Consumer group"]);
  if (!topic) return NONE;
  if (!subscription) return twoLines(link(topicHref(topic), shortName(topic)), ["Topic"]);
  const target = subscriptionHref(topic, subscription, "consumers");
  return twoLines(link(target, readable(subscription)), [shortName(topic)]);
}

/** @param {Api.ConsumerInfo} it */
function kindText({ kind, group }) {
  return kind === "CONSUMER_KIND_POLL" && group ? "Share consumer" : KINDS[kind];
}

/** @type {Column} */
const NAME = {
  label: "Consumer",
  cell: (it) =>
    twoLines(it.name || KINDS[it.kind], [
      it.name && it.kind !== "CONSUMER_KIND_PUSH" && kindText(it),
      it.channel && `Channel ${it.channel}`,
      it.is_exclusive && "Exclusive",
      it.priority && `Priority ${it.priority}`,
      it.selector && `Selector ${it.selector}`,
    ]),
};
/** @type {Column[]} */
const FIGURES = [
  {
    label: "Prefetch",
    kind: "number",
    cell: ({ prefetch, kind, held_messages }) =>
      prefetch === undefined && kind === "CONSUMER_KIND_PUSH" && held_messages !== undefined
        ? "No limit"
        : count(prefetch),
  },
  numeric("Leased", (it) => it.held_messages),
];
/** @type {Column[]} */
const OF_CONNECTION = [NAME, { label: "Consumes", cell: sourceCell }, ...FIGURES];
/** @type {Column[]} */
const OF_SOURCE = [
  NAME,
  { label: "Connection", cell: (it) => connectionCell(it.connection) },
  { label: "Client", cell: (it) => clientCell(it.connection) },
  ...FIGURES,
  {
    label: "Actions",
    kind: "actions",
    cell: (it) => closeButton(it.connection, { label: "Close connection" }),
  },
];

/** Has a URL parameter of its own, so that another paged list can stand beside it.
 * @param {{filter: Partial<Api.ConnectionFilter>, empty: Content}} props */
export function ConsumerTable({ filter, empty }) {
  const page_token = useRoute().params.consumers ?? "";
  const body = { filter, page_token, page_size: PAGE_ROWS };
  const query = useQuery([body], (signal) => admin("ListConsumers", body, signal), NORMAL_MS);
  return loaded(query, (page) => [
    unlistedNodes(page),
    table({
      label: "Consumers",
      rows: page.consumers,
      id: (it) => `${it.connection.connection_id} ${page.consumers.indexOf(it)}`,
      columns: unsortable(filter.connection_id ? OF_CONNECTION : OF_SOURCE),
      empty,
    }),
    (page_token || page.next_page_token) &&
      pager(
        plural(page.total, "consumer"),
        page_token !== "" && (() => setParams({ consumers: "" })),
        page.next_page_token !== "" && (() => setParams({ consumers: page.next_page_token })),
        ["First", "Next"],
      ),
  ]);
}
