// Lists exchanges and bindings.

import {
  createBinding,
  createExchange,
  deleteBinding,
  deleteExchange,
  exchangeLabel,
  publishMessage,
} from "../actions/exchanges.js";
import { badge, button, card, code, knownTab, link, Page, tabs } from "../components/page.js";
import { empty, loaded, notice } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { listAll, listExchanges, routing } from "../lib/api.js";
import { count, enumLabel, NONE, qualifiedName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { protoHeader } from "../lib/records.js";
import { exchangeHref, href, queueHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { VirtualHosts } from "./virtual-hosts.js";

/** @import { Query } from "../lib/query.js" */
/** @import { Column } from "../components/table.js" */
/** @typedef {{namespace: string, name: string}} Named */

const BINDINGS_MAX = 5000;
const LABELS = { exchanges: "Exchanges", bindings: "Bindings", vhosts: "Virtual hosts" };

/** @type {Column<{namespace: string}>} */
const NAMESPACE = {
  label: "Namespace",
  cell: (it) => readable(it.namespace),
  sort: (it) => readable(it.namespace),
};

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
    bindings: button("Create binding", bind, { kind, allowed: can("CONSUME", "*") }),
  }[tab];
  const only = source ? `From ${source}` : queue && `To ${queue}`;
  const showAll = link(href(["routing", "bindings"]), "Show all");
  const tools = only && html`<span class="muted wrapped">${only} · ${showAll}</span>`;
  const content = {
    exchanges: html`<${Exchanges} />`,
    bindings: html`<${Bindings} namespace=${namespace} source=${source} queue=${queue} tools=${tools} />`,
    vhosts: html`<${VirtualHosts} />`,
  }[tab];
  return html`<${Page} title="Routing" actions=${create}>
    ${tabs(LABELS, tab, (id) => href(["routing", id]))}${card("", content)}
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
    (config.arguments_json ?? "{}") !== "{}" && `Arguments: ${config.arguments_json}`,
  ];
  return html`<span class="wrapped">${settings.filter(Boolean).join(" · ") || NONE}</span>`;
}

/** @param {Api.ExchangeInfo} exchange */
function typeCell({ config }) {
  const isTopic = config.arguments_json?.includes('"x-sns-attributes":');
  return badge("neutral", isTopic ? "SNS topic" : enumLabel(config.type));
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

/** @param {Api.ExchangeInfo} exchange */
function unroutableCell({ name, unroutable }) {
  if (!unroutable) return count(0);
  return link(href(["events"], { name, operation: "Unroutable" }), count(unroutable.messages));
}

function Exchanges() {
  const query = useQuery([], listExchanges, SLOW_MS);
  /** @param {Api.ExchangeInfo} it */
  const nameCell = ({ name, namespace }) =>
    name
      ? link(exchangeHref({ namespace, name }), name)
      : html`<span class="muted">${exchangeLabel(name)}</span>`;
  return loaded(query, (rows) =>
    table({
      label: "Exchanges",
      rows: [...rows].sort((a, b) => Number(a.predeclared) - Number(b.predeclared)),
      id: fullName,
      search: (it) => `${qualifiedName(it)} ${readable(it.namespace)}`,
      empty: empty("routing", "No exchanges to show", "Only those that you may use are listed."),
      columns: [
        { label: "Exchange", kind: "wide", cell: nameCell, sort: (it) => it.name },
        NAMESPACE,
        { label: "Type", cell: typeCell, sort: (it) => it.config.type },
        numeric("Bindings", (it) => (it.name ? it.binding_count : undefined)),
        { ...numeric("Unroutable", (it) => it.unroutable?.messages), cell: unroutableCell },
        { label: "Settings", kind: "wide", cell: exchangeSettings },
        { label: "Actions", kind: "actions", cell: exchangeActions },
      ],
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

/** Shows the attributes of an SNS subscription under the names that SNS gives them.
 * @param {Api.Binding} binding */
function argumentsCell(binding) {
  const headers = binding.arguments.map(protoHeader);
  const role = headers.find(({ name }) => name === "x-sns")?.text;
  if (role === undefined) {
    return html`<span class="wrapped">${argumentsText(binding) || NONE}</span>`;
  }
  const attributes = headers
    .filter(({ name }) => name !== "x-sns")
    .map(({ name, text }) => `${name.replace(/^x-sns-/, "")}: ${text}`);
  const label = role === "subscription" ? "SNS subscription" : "SNS redrive policy";
  return html`${badge("neutral", label)} <span class="wrapped">${attributes.join(", ")}</span>`;
}

/** @type {Column<Api.Binding>[]} */
const BINDING_COLUMNS = [
  { label: "From exchange", kind: "wide", cell: (it) => it.source, sort: (it) => it.source },
  {
    label: "To",
    kind: "wide",
    cell: (it) =>
      it.queue
        ? link(queueHref({ namespace: it.namespace, name: it.queue }), it.queue)
        : html`${badge("neutral", "Exchange")} ${it.exchange}`,
    sort: (it) => it.queue ?? it.exchange ?? "",
  },
  NAMESPACE,
  {
    label: "Routing key",
    cell: (it) => (it.routing_key ? code(it.routing_key) : NONE),
    sort: (it) => it.routing_key,
  },
  { label: "Arguments", kind: "wide", cell: argumentsCell },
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

/** @param {{namespace?: string, source?: string, queue?: string, tools?: import("../lib/ui.js").Content}} props */
export function Bindings({ namespace, source, queue, tools }) {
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
        [
          qualifiedName({ namespace: it.namespace, name: it.source }),
          qualifiedName({ namespace: it.namespace, name: it.queue ?? it.exchange ?? "" }),
          readable(it.namespace),
          it.routing_key,
          argumentsText(it),
        ].join(" "),
      tools,
      columns: BINDING_COLUMNS,
      empty: empty("routing", "No bindings", "A binding leads from an exchange to a queue."),
    }),
  ]);
}
