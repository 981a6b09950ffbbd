// Lists exchanges, queues and bindings.

import {
  createBinding,
  createExchange,
  deleteBinding,
  deleteExchange,
  exchangeLabel,
  publishMessage,
} from "../actions/exchanges.js";
import { createQueue, deleteQueue, purgeQueue, QUEUE_FIELDS } from "../actions/queues.js";
import { badge, button, card, code, knownTab, link, Page, tabs } from "../components/page.js";
import { empty, loaded, notice } from "../components/states.js";
import { numeric, pageOf, table, unsortable } from "../components/table.js";
import { listAll, routing } from "../lib/api.js";
import { count, enumLabel, exactQuantity, NONE } from "../lib/format.js";
import { STATISTICS_MAX, useListStatistics } from "../lib/listing.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { protoHeader } from "../lib/records.js";
import { href, subscriptionHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @import { Query } from "../lib/query.js" */
/** @import { Column } from "../components/table.js" */
/** @typedef {{namespace: string, name: string}} Named */

const BINDINGS_MAX = 5000;
const LABELS = { exchanges: "Exchanges", queues: "Queues", bindings: "Bindings" };

/** @type {Column<{namespace: string}>} */
const NAMESPACE = { label: "Namespace", cell: (it) => it.namespace, sort: (it) => it.namespace };

/** @param {Named} it */
const fullName = (it) => `${it.namespace}/${it.name}`;

/** @param {{tab?: string}} props */
export function Routing({ tab: wanted }) {
  const { namespace, source, queue } = useRoute().params;
  const tab = knownTab(LABELS, wanted);
  const kind = "primary";
  const bind = () => createBinding({ namespace, source, destination: queue });
  const create = {
    exchanges: button("Create exchange", createExchange, { kind, allowed: can("ADMIN", "*") }),
    queues: button("Create queue", createQueue, { kind, allowed: can("ADMIN", "*") }),
    bindings: button("Create binding", bind, { kind, allowed: can("CONSUME", "*") }),
  }[tab];
  const View = { queues: Queues, bindings: Bindings }[tab] ?? Exchanges;
  return html`<${Page} title="Routing" actions=${create}>
    ${tabs(LABELS, tab, (id) => href(["routing", id]))}${card("", html`<${View} />`)}
  <//>`;
}

/** ACL entries have the escaped form of unusual names, so the node decides about those.
 * @param {"PRODUCE" | "CONSUME" | "ADMIN"} action
 * @param {Named} exchange */
function canUse(action, exchange) {
  return can(action, /^[a-z\d][\w.-]*$/i.test(exchange.name) ? fullName(exchange) : "*");
}

/** @param {Api.ExchangeInfo} exchange */
function exchangeSettings({ config }) {
  const alternate = config.alternate_exchange ?? config.default_alternate_exchange;
  const settings = [
    !config.durable && "Transient",
    config.auto_delete && "Auto-delete",
    config.internal && "Internal",
    config.delayed && "Delayed",
    config.hash_header && `Hashes header ${config.hash_header}`,
    config.hash_property && `Hashes ${config.hash_property}`,
    alternate !== undefined && `Alternate: ${exchangeLabel(alternate)}`,
  ];
  return html`<span class="wrapped">${settings.filter(Boolean).join(" · ") || NONE}</span>`;
}

/** @param {Api.ExchangeInfo} exchange */
function exchangeActions(exchange) {
  const publish = button("Publish", () => publishMessage(exchange), {
    kind: "small",
    allowed: canUse("PRODUCE", exchange),
  });
  const remove = button("Delete", () => deleteExchange(exchange), {
    kind: "small",
    allowed: canUse("ADMIN", exchange),
  });
  return [!exchange.predeclared && remove, !exchange.config.internal && publish];
}

function Exchanges() {
  /** @type {Query<Api.ExchangeInfo[]>} */
  const query = useQuery(
    [],
    (signal) =>
      listAll(
        (paging) => routing("ListExchanges", { all_namespaces: true, ...paging }, signal),
        "exchanges",
      ),
    SLOW_MS,
  );
  /** @param {Api.ExchangeInfo} it */
  const nameCell = ({ name, namespace }) =>
    name
      ? link(href(["routing", "bindings"], { namespace, source: name }), name)
      : html`<span class="muted">${exchangeLabel(name)}</span>`;
  return loaded(query, (rows) =>
    table({
      label: "Exchanges",
      rows: [...rows].sort((a, b) => Number(a.predeclared) - Number(b.predeclared)),
      id: fullName,
      search: fullName,
      empty: empty("routing", "No exchanges to show", "Only those that you may use are listed."),
      columns: [
        { label: "Exchange", kind: "wide", cell: nameCell, sort: (it) => it.name },
        NAMESPACE,
        {
          label: "Type",
          cell: (it) => badge("neutral", enumLabel(it.config.type)),
          sort: (it) => it.config.type,
        },
        numeric("Bindings", (it) => (it.name ? it.binding_count : undefined)),
        { label: "Settings", kind: "wide", cell: exchangeSettings },
        { label: "Actions", kind: "actions", cell: exchangeActions },
      ],
    }),
  );
}

/** Lists the settings in effect that differ from the defaults.
 * @param {Api.QueueInfo} queue */
function queueSettings({ config, policy }) {
  /** @param {any} value */
  const isSet = (value) => ![undefined, false, "QUEUE_OVERFLOW_UNSPECIFIED"].includes(value);
  const settings = QUEUE_FIELDS.map(({ name, label, type, options }) => {
    const key = /** @type {keyof Api.QueueConfig} */ (name);
    const origin = isSet(policy?.[key]) ? " (policy)" : "";
    /** @type {any} */
    const value = (origin ? policy : config)?.[key];
    if (key === "durable") return !value && "Transient";
    if (!isSet(value) || type === "switch") return value === true && label;
    if (type === "size" || type === "duration")
      return `${label}: ${exactQuantity(value, type)}${origin}`;
    const text = key === "dead_letter_exchange" ? exchangeLabel(value) : options?.[value];
    return `${label}: ${text ?? value}${origin}`;
  });
  return html`<span class="wrapped">${settings.filter(Boolean).join(" · ") || NONE}</span>`;
}

/** @param {Api.QueueInfo} queue */
function lastRefusal({ last_refusal: reason }) {
  return reason && html`<div class="wrapped muted">Last refusal: ${reason}</div>`;
}

/** @param {Api.QueueInfo} queue */
function queueActions(queue) {
  const resource = queue.topic || `${queue.namespace}/${queue.name}`;
  const options = { kind: "small", allowed: can("ADMIN", resource) };
  return [
    button("Purge", () => purgeQueue(queue), options),
    button("Delete", () => deleteQueue(queue), options),
  ];
}

/** Counts the ready and the unacknowledged messages of an exclusive queue.
 * @param {Api.QueueInfo} queue */
function heldMessages({ ready_messages: ready, unacknowledged_messages: unacknowledged }) {
  return ready === undefined ? undefined : Number(ready) + Number(unacknowledged);
}

function Queues() {
  const { params } = useRoute();
  /** @type {Query<Api.QueueInfo[]>} */
  const query = useQuery(
    [],
    (signal) =>
      listAll(
        (paging) => routing("ListQueues", { all_namespaces: true, ...paging }, signal),
        "queues",
      ),
    SLOW_MS,
  );
  const rows = query.data ?? [];
  const statistics = useListStatistics(rows.length, () =>
    pageOf({ rows, columns: [], search: fullName }, params).shown.flatMap((it) => it.topic || []),
  );
  const byName = new Map(
    statistics.data?.subscriptions.map((it) => [`${it.topic} ${it.name}`, it]),
  );
  /** @param {Api.QueueInfo} it */
  const figures = (it) => byName.get(`${it.topic} ${it.subscription}`);
  /** @type {Column<Api.QueueInfo>[]} */
  const columns = [
    {
      label: "Queue",
      kind: "wide",
      cell: (it) =>
        it.topic
          ? link(subscriptionHref(it.topic, it.subscription), it.name)
          : html`${it.name} ${badge("neutral", `Exclusive, node ${it.exclusive_node_id}`)}`,
      sort: (it) => it.name,
    },
    NAMESPACE,
    numeric("Messages", (it) => figures(it)?.backlog_records ?? heldMessages(it)),
    numeric("Unacknowledged", (it) => figures(it)?.leased_records ?? it.unacknowledged_messages),
    numeric("Delayed", (it) => figures(it)?.delayed_records),
    numeric("Refused", (it) => Number(it.refused_messages ?? 0)),
    { label: "Settings", kind: "wide", cell: (it) => [queueSettings(it), lastRefusal(it)] },
    {
      label: "Bindings",
      cell: ({ namespace, name }) =>
        link(href(["routing", "bindings"], { namespace, queue: name }), "Show"),
    },
    { label: "Actions", kind: "actions", cell: queueActions },
  ];
  return loaded({ data: query.data, error: query.error ?? statistics.error }, () =>
    table({
      label: "Queues",
      rows,
      id: fullName,
      search: fullName,
      columns: rows.length > STATISTICS_MAX ? unsortable(columns) : columns,
      empty: empty("routing", "No queues to show", "A queue receives messages from exchanges."),
    }),
  );
}

/** @param {Api.Binding} binding */
function argumentsText(binding) {
  return binding.arguments
    .map(protoHeader)
    .map(({ name, text }) => `${name}: ${text}`)
    .join(", ");
}

/** @type {Column<Api.Binding>[]} */
const BINDING_COLUMNS = [
  { label: "From exchange", kind: "wide", cell: (it) => it.source, sort: (it) => it.source },
  {
    label: "To",
    kind: "wide",
    cell: (it) => it.queue ?? html`${it.exchange} ${badge("neutral", "Exchange")}`,
    sort: (it) => it.queue ?? it.exchange ?? "",
  },
  NAMESPACE,
  {
    label: "Routing key",
    cell: (it) => (it.routing_key ? code(it.routing_key) : NONE),
    sort: (it) => it.routing_key,
  },
  {
    label: "Arguments",
    kind: "wide",
    cell: (it) => html`<span class="wrapped">${argumentsText(it) || NONE}</span>`,
  },
  {
    label: "Actions",
    kind: "actions",
    cell: (it) =>
      button("Delete", () => deleteBinding(it), {
        kind: "small",
        allowed: canUse("CONSUME", { namespace: it.namespace, name: it.source }),
      }),
  },
];

function Bindings() {
  const { namespace, source, queue } = useRoute().params;
  const selection = { all_namespaces: !namespace, namespace, source, queue };
  /** @type {Query<Api.Binding[]>} */
  const query = useQuery(
    [selection],
    (signal) =>
      listAll(
        (paging) => routing("ListBindings", { ...selection, ...paging }, signal),
        "bindings",
        BINDINGS_MAX,
      ),
    SLOW_MS,
  );
  const only = source ? `From ${source}` : queue && `To ${queue}`;
  const showAll = link(href(["routing", "bindings"]), "Show all");
  return loaded(query, (rows) => [
    rows.length >= BINDINGS_MAX &&
      notice(
        "info",
        `Only the oldest ${count(rows.length)} bindings are loaded. Choose an exchange or a queue to see its own.`,
      ),
    table({
      label: "Bindings",
      rows,
      id: (it) => JSON.stringify(it),
      search: (it) =>
        [it.namespace, it.source, it.queue, it.exchange, it.routing_key, argumentsText(it)].join(
          " ",
        ),
      tools: only && html`<span class="muted">${only} · ${showAll}</span>`,
      columns: BINDING_COLUMNS,
      empty: empty("routing", "No bindings", "A binding leads from an exchange to a queue."),
    }),
  ]);
}
