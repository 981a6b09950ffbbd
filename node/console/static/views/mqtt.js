// Lists the persistent sessions, retained messages and mappings of MQTT, and deletes them.

import { createMapping, deleteMapping, deleteRetained, deleteSession } from "../actions/mqtt.js";
import { Dialog, openDialog } from "../components/dialog.js";
import { badge, button, card, code, knownTab, link, Page, tabs, when } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { previewCell, Value } from "../components/record.js";
import { denied, empty, loaded } from "../components/states.js";
import { numeric, table, unsortable } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { listAll, mqtt } from "../lib/api.js";
import { fromBase64 } from "../lib/bytes.js";
import { count, NONE, plural, qualifiedName, shortName, size } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { storedNamespace } from "../lib/namespaces.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { href, queueHref, subscriptionHref, topicHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { eventsOf } from "./events.js";

// The broker itself reads the subscription of this name.
const MQTT_MAPPING = "mqtt-mapping";

/** @template T
 * @typedef {import("../components/table.js").Column<T>} Column */

const TABS = {
  sessions: "Sessions",
  retained: "Retained messages",
  mappings: "Mappings",
  unroutable: "Unroutable",
};
const FILTERS_SHOWN = 3;
const PREVIEW_BYTES = 256;

/** @param {{tab?: string}} props */
export function Mqtt({ tab }) {
  const shown = knownTab(TABS, tab);
  const { namespace = "" } = useRoute().params;
  const View = {
    sessions: Sessions,
    retained: Retained,
    mappings: Mappings,
    unroutable: Unroutable,
  }[shown];
  const create = button("Create mapping", createMapping, {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="MQTT" actions=${shown === "mappings" && create}
    summary="What the cluster keeps for MQTT clients. Those that are online are under Connections.">
    ${tabs(TABS, shown, (id) => href(["mqtt", id], { namespace }))}
    <${View} namespace=${storedNamespace(namespace.trim() || "default")} />
  <//>`;
}

function Unroutable() {
  return eventsOf({ all_namespaces: true, scope: "EVENT_SCOPE_MQTT" });
}

/** @param {string} name The URL parameter.
 * @param {string} label */
function searchForm(name, label) {
  const { params } = useRoute();
  return html`<${QueryForm}>
    <input type="search" name=${name} aria-label=${label} placeholder=${label} defaultValue=${params[name] ?? ""} />
    <input type="text" name="namespace" aria-label="Namespace" placeholder="Namespace: default" defaultValue=${params.namespace ?? ""} />
    <button type="submit">Filter</button>
  <//>`;
}

/** Skips the empty pages of a search, which the node returns to bound its work.
 * @template {{next_page_token: string}} P
 * @param {string} token
 * @param {(token: string) => Promise<P>} fetchPage
 * @param {(page: P) => unknown[]} items */
async function filledPage(token, fetchPage, items) {
  let page = await fetchPage(token);
  while (page.next_page_token && !items(page).length) page = await fetchPage(page.next_page_token);
  return page;
}

/** @param {Api.MqttSession} it */
function sessionState({ error, node_id }) {
  if (error) return html`<span title=${error.message}>${badge("warning", "Unknown")}</span>`;
  return node_id ? badge("good", `On node ${node_id}`) : badge("neutral", "Offline");
}

/** @param {Api.MqttSession} it */
function filtersCell(it) {
  if (!it.subscription_count) return NONE;
  const open = () => openDialog(html`<${SessionFilters} session=${it} />`);
  const lines = it.subscriptions
    .slice(0, FILTERS_SHOWN)
    .map((one) => html`<div class="wrapped">${code(one.topic_filter)} QoS ${one.qos}</div>`);
  const hasMore = it.subscription_count > FILTERS_SHOWN;
  return [lines, hasMore && button(`All ${count(it.subscription_count)}`, open, { kind: "small" })];
}

/** @type {Column<Api.MqttSubscription>[]} */
const FILTER_COLUMNS = [
  { label: "Filter", kind: "wide", cell: (it) => code(it.topic_filter) },
  numeric("QoS", (it) => it.qos),
  { label: "No local", cell: (it) => (it.no_local ? "Yes" : "No") },
  { label: "Retain as published", cell: (it) => (it.retain_as_published ? "Yes" : "No") },
  numeric("Identifier", (it) => it.subscription_identifier || null),
];

/** @param {{session: Api.MqttSession}} props */
function SessionFilters({ session: { namespace, client_id } }) {
  const request = { namespace, client_id };
  const query = useQuery(
    [request],
    (signal) => mqtt("DescribeMqttSession", request, signal),
    SLOW_MS,
  );
  // The pager of a table changes the URL, which would close the dialog.
  return html`<${Dialog} title=${`Subscriptions of ${client_id}`} kind="drawer">
    ${loaded(query, ({ session }) =>
      table({
        label: "Subscriptions",
        rows: session?.subscriptions ?? [],
        id: (it) => it.topic_filter,
        columns: unsortable(FILTER_COLUMNS),
        pageRows: session?.subscription_count || 1,
      }),
    )}
  <//>`;
}

/** @param {string} label
 * @param {(session: Api.MqttSession) => number} value
 * @returns {Column<Api.MqttSession>} */
const figure = (label, value) => numeric(label, (it) => (it.error ? null : value(it)));

/** @type {Column<Api.MqttSession>[]} */
const SESSION_COLUMNS = [
  {
    label: "Client id",
    kind: "wide",
    cell: (it) => link(queueHref({ namespace: it.namespace, name: it.queue }), it.client_id),
  },
  { label: "State", cell: sessionState },
  { label: "User", cell: (it) => it.user || NONE },
  figure("Backlog", (it) => it.ready_messages),
  figure("Leased", (it) => it.unacknowledged_messages),
  figure("Dropped", (it) => it.dropped_messages),
  figure("Expired", (it) => it.expired_messages),
  { label: "Expires", cell: (it) => (it.expires_at_ms ? when(it.expires_at_ms) : NONE) },
  { label: "Subscriptions", kind: "wide", cell: filtersCell },
  {
    label: "Actions",
    kind: "actions",
    cell: (it) =>
      button("Delete", () => deleteSession(it), {
        kind: "small destructive",
        allowed: can("ADMIN", "*"),
      }),
  },
];

/** @param {{namespace: string}} props */
function Sessions({ namespace }) {
  const { prefix = "" } = useRoute().params;
  const { paging, controls } = useTokenPage();
  const request = { namespace, prefix, ...paging };
  /** @param {AbortSignal} signal */
  const load = (signal) =>
    filledPage(
      paging.page_token,
      (page_token) => mqtt("ListMqttSessions", { ...request, page_token }, signal),
      (page) => page.sessions,
    );
  const query = useQuery([request], load, SLOW_MS);
  const nothing = prefix
    ? empty("search", "Nothing matches the filter")
    : empty("mqtt", "No persistent sessions", "Clients ask for one when they connect.");
  return card("", [
    searchForm("prefix", "Start of the client id"),
    loaded(query, (page) => [
      table({
        label: "Sessions",
        rows: page.sessions,
        id: (it) => it.queue,
        columns: unsortable(SESSION_COLUMNS),
        empty: nothing,
      }),
      controls(page),
    ]),
  ]);
}

/** @param {string} namespace
 * @returns {Column<Api.RetainedMessage>[]} */
const retainedColumns = (namespace) => [
  { label: "Topic", kind: "wide", cell: (it) => it.topic },
  { label: "Payload", kind: "wide", cell: (it) => previewCell(fromBase64(it.payload)) },
  numeric("Size", (it) => it.payload_bytes, size),
  numeric("QoS", (it) => it.qos),
  { label: "Client id", cell: (it) => it.client_id || NONE },
  { label: "Expires", cell: (it) => (it.expires_at_ms ? when(it.expires_at_ms) : NONE) },
  {
    label: "Actions",
    kind: "actions",
    cell: (it) => [
      button(
        "Show",
        () => openDialog(html`<${Payload} namespace=${namespace} topic=${it.topic} />`),
        {
          kind: "small",
        },
      ),
      button("Delete", () => deleteRetained(namespace, it.topic), {
        kind: "small destructive",
        allowed: can("ADMIN", `${namespace}/mqtt.retained`),
      }),
    ],
  },
];

/** Shows the whole payload of a retained message, of which the list has only the beginning.
 * @param {{namespace: string, topic: string}} props */
function Payload({ namespace, topic }) {
  const request = { namespace, topic_filter: topic };
  const query = useQuery([request], async (signal) => {
    const { messages } = await filledPage(
      "",
      (page_token) => mqtt("ListRetainedMessages", { ...request, page_token }, signal),
      (page) => page.messages,
    );
    if (!messages.length) throw new Error("The message is no longer retained.");
    return fromBase64(messages[0].payload);
  });
  return html`<${Dialog} kind="drawer" title=${topic}>
    <div class="dialog-body">
      ${loaded(query, (bytes) => html`<div class="record"><${Value} bytes=${bytes} file="payload.bin" /></div>`)}
    </div>
  <//>`;
}

/** @param {{namespace: string}} props */
function Retained({ namespace }) {
  const { filter: topic_filter = "" } = useRoute().params;
  const { paging, controls } = useTokenPage();
  const request = { namespace, topic_filter, payload_bytes_max: PREVIEW_BYTES, ...paging };
  const isAllowed = can("CONSUME", `${namespace}/mqtt.retained`);
  /** @param {AbortSignal} signal */
  const load = (signal) =>
    filledPage(
      paging.page_token,
      (page_token) => mqtt("ListRetainedMessages", { ...request, page_token }, signal),
      (page) => page.messages,
    );
  const query = useQuery(isAllowed ? [request] : null, load, SLOW_MS);
  const nothing = topic_filter
    ? empty("search", "Nothing matches the filter")
    : empty("mqtt", "No retained messages");
  const content = isAllowed
    ? loaded(query, (page) => [
        table({
          label: "Retained messages",
          rows: page.messages,
          id: (it) => it.topic,
          columns: unsortable(retainedColumns(namespace)),
          empty: nothing,
        }),
        controls(page),
      ])
    : denied("Viewing retained messages needs the right to consume the topic mqtt.retained.");
  const title = query.data ? plural(query.data.total_count, "retained message") : "";
  return card(title, [searchForm("filter", "Topic filter, such as a/+/b"), content]);
}

/** @param {Api.MqttMapping} it */
function directionCell({ direction, kafka_key_hash }) {
  return `${DIRECTIONS[direction]}${kafka_key_hash ? ", with Kafka's key hash" : ""}`;
}

/** @param {Api.MqttMapping} mapping */
function targetCell({ topic, exchange, is_target_missing }) {
  if (topic) return ["Topic ", link(topicHref(topic), shortName(topic))];
  return [`Exchange ${exchange} `, is_target_missing && badge("warning", "Deleted")];
}

/** @type {Record<string, string>} */
const DIRECTIONS = {
  MQTT_DIRECTION_BOTH: "Both ways",
  MQTT_DIRECTION_IN: "From clients",
  MQTT_DIRECTION_OUT: "To clients",
};

/** @type {Column<Api.MqttMapping>[]} */
const MAPPING_COLUMNS = [
  {
    label: "Namespace",
    cell: (it) => readable(it.namespace),
    sort: (it) => readable(it.namespace),
  },
  { label: "Filter", kind: "wide", cell: (it) => code(it.topic_filter) },
  { label: "Target", kind: "wide", cell: targetCell },
  { label: "Direction", cell: directionCell },
  { label: "Subject", cell: (it) => (it.swap_dots ? "a.b" : "a/b") },
  numeric("QoS out", (it) => it.qos),
  {
    label: "Outgoing",
    cell: ({ outbound_topic: topic }) =>
      topic ? link(subscriptionHref(topic, MQTT_MAPPING), "Backlog") : NONE,
  },
  {
    label: "Actions",
    kind: "actions",
    cell: (it) =>
      button("Delete", () => deleteMapping(it), {
        kind: "small destructive",
        allowed: can("ADMIN", `${it.namespace}/*`),
      }),
  },
];

function Mappings() {
  /** @param {AbortSignal} signal
   * @returns {Promise<Api.MqttMapping[]>} */
  const load = (signal) =>
    listAll(
      (paging) => mqtt("ListMqttMappings", { all_namespaces: true, ...paging }, signal),
      "mappings",
    );
  const query = useQuery([], load, SLOW_MS);
  const hint = "A mapping connects MQTT topics to a topic or an exchange.";
  return card(
    "",
    loaded(query, (rows) =>
      table({
        label: "Mappings",
        rows,
        id: (it) => JSON.stringify([it.namespace, it.topic_filter, it.topic, it.exchange]),
        search: (it) =>
          `${readable(it.namespace)} ${it.topic_filter} ${it.topic ? shortName(it.topic) : qualifiedName({ ...it, name: it.exchange ?? "" })}`,
        columns: MAPPING_COLUMNS,
        empty: empty("mqtt", "No mappings", hint),
      }),
    ),
  );
}
