// Creates and deletes exchanges and bindings, and publishes through an exchange.

import { closeDialog, Dialog, openDialog } from "../components/dialog.js";
import { openForm } from "../components/form.js";
import { button, link } from "../components/page.js";
import { notice } from "../components/states.js";
import { request, routing } from "../lib/api.js";
import { fromText, toBase64 } from "../lib/bytes.js";
import { plural, qualifiedName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { locate } from "../lib/namespaces.js";
import { queueHref } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { bytesOf, parseHeaders } from "./publish.js";

/** @import { Field } from "../components/form.js" */

/** @type {Field} */
export const NAMESPACE = {
  name: "namespace",
  label: "Namespace",
  placeholder: "default",
  help: "AMQP clients call it a virtual host, and know default as /.",
};
export const DURABLE = switchField(
  "durable",
  "Durable",
  "AMQP clients must declare the same. Both kinds survive a restart.",
);

/** @param {string} name
 * @param {string} label
 * @param {string} help
 * @returns {Field} */
export function switchField(name, label, help) {
  return { name, label, help, type: "switch", advanced: true };
}

/** @param {string} name */
export function exchangeLabel(name) {
  return name || "(default exchange)";
}

/** @param {string} text
 * @returns {Api.Header[]} */
function textHeaders(text = "") {
  return parseHeaders(text).map(({ name, value }) => ({
    name,
    value: toBase64(fromText(value)),
    type: "HEADER_TYPE_STRING",
  }));
}

export function createExchange() {
  openForm({
    title: "Create exchange",
    fields: [
      { name: "name", label: "Name", required: true },
      NAMESPACE,
      {
        name: "type",
        label: "Type",
        options: {
          EXCHANGE_TYPE_DIRECT: "Direct: by equal routing key",
          EXCHANGE_TYPE_TOPIC: "Topic: by pattern",
          EXCHANGE_TYPE_FANOUT: "Fanout: to every binding",
          EXCHANGE_TYPE_HEADERS: "Headers: by header values",
          EXCHANGE_TYPE_CONSISTENT_HASH: "Consistent hash: to one binding, by weight",
        },
      },
      {
        name: "hash_header",
        label: "Hash header",
        placeholder: "The routing key",
        help: "What a consistent-hash exchange hashes. The routing keys of its bindings are weights.",
      },
      {
        name: "alternate_exchange",
        label: "Alternate exchange",
        placeholder: "None",
        help: "Receives the messages that match no binding.",
      },
      DURABLE,
      switchField("auto_delete", "Auto-delete", "It is deleted with its last binding."),
      switchField("internal", "Internal", "It accepts messages only from other exchanges."),
      switchField("delayed", "Delayed", "It delays messages by their header x-delay."),
    ],
    initial: { durable: true },
    submit: "Create",
    async run({ name, namespace, ...config }) {
      const named = await locate(namespace, name);
      const { already_existed } = await routing("DeclareExchange", { ...named, config });
      return already_existed ? "The exchange already existed." : `Created ${qualifiedName(named)}.`;
    },
  });
}

/** @param {Api.ExchangeInfo} exchange */
export function deleteExchange({ name, namespace }) {
  openForm({
    title: `Delete ${qualifiedName({ namespace, name })}`,
    explanation: "The exchange and its bindings are deleted. Queues keep their messages.",
    confirmName: name.trim(),
    submit: "Delete",
    danger: true,
    async run() {
      await routing("DeleteExchange", { name, namespace });
      return `Deleted ${qualifiedName({ namespace, name })}.`;
    },
  });
}

/** @param {{namespace?: string, source?: string, destination?: string}} initial */
export function createBinding(initial) {
  openForm({
    title: "Create binding",
    fields: [
      { name: "source", label: "From exchange", required: true },
      NAMESPACE,
      { name: "kind", label: "To", options: { queue: "A queue", exchange: "Another exchange" } },
      { name: "destination", label: "Destination", required: true },
      {
        name: "routing_key",
        type: "verbatim",
        label: "Routing key",
        help: "In a topic exchange, * stands for one word and # for any number.",
      },
      {
        name: "pairs",
        label: "Arguments",
        type: "lines",
        help: "For a headers exchange: one name: value pair on each line, and x-match: all or any.",
      },
    ],
    initial: { ...initial, namespace: initial.namespace && readable(initial.namespace) },
    submit: "Create",
    async run({ source, namespace, kind, destination, routing_key, pairs }) {
      const [from, to] = await Promise.all([
        locate(namespace, source),
        locate(namespace, destination),
      ]);
      if (from.namespace !== to.namespace)
        throw new Error(`${source} and ${destination} are in different namespaces.`);
      const ends = { source: from.name, [kind]: to.name };
      const binding = { ...ends, routing_key, arguments: textHeaders(pairs) };
      const { added } = await routing("Bind", { namespace: from.namespace, bindings: [binding] });
      return added ? `Bound ${destination} to ${source}.` : "The binding already existed.";
    },
  });
}

/** @param {Api.Binding} binding */
export function deleteBinding(binding) {
  const { namespace, source, queue, exchange } = binding;
  openForm({
    title: "Delete binding",
    explanation: `This binding will no longer route messages from ${source} to ${queue ?? exchange}.`,
    submit: "Delete",
    danger: true,
    async run() {
      await routing("Unbind", { namespace, bindings: [binding] });
      return "Deleted the binding.";
    },
  });
}

/** @type {Field[]} */
const PROPERTIES = [
  { name: "content_type", label: "Content type", placeholder: "Such as application/json" },
  { name: "content_encoding", label: "Content encoding" },
  {
    name: "delivery_mode",
    label: "Delivery mode",
    options: { persistent: "Persistent", transient: "Transient" },
    help: "Consumers see it. Both kinds are stored alike.",
  },
  { name: "priority", label: "Priority", type: "integer", placeholder: "0 to 255" },
  { name: "correlation_id", label: "Correlation id", type: "verbatim" },
  { name: "reply_to", label: "Reply to", type: "verbatim" },
  { name: "expiration", label: "Time to live", type: "duration", placeholder: "Unlimited" },
  { name: "message_id", label: "Message id", type: "verbatim" },
  { name: "timestamp", label: "Timestamp", type: "datetime-local" },
  { name: "type", label: "Message type", type: "verbatim" },
  { name: "user_id", label: "User id", help: "It must be the name that you are signed in with." },
  { name: "app_id", label: "App id", type: "verbatim" },
];

/** Converts the form's values to properties as RabbitMQ's management API spells them.
 * @param {import("../components/form.js").Values} values */
function propertiesOf({ headers = "", delivery_mode, expiration, timestamp, ...others }) {
  const pairs = parseHeaders(headers).map(({ name, value }) => [name, value]);
  const names = pairs.map(([name]) => name);
  const repeated = names.find((name, index) => names.indexOf(name) < index);
  if (repeated !== undefined)
    throw new Error(`The header "${repeated}" is given twice. AMQP allows each name only once.`);
  return {
    ...others,
    headers: pairs.length ? Object.fromEntries(pairs) : undefined,
    delivery_mode: delivery_mode === "transient" ? 1 : 2,
    expiration: expiration?.toString(),
    timestamp: timestamp && Math.floor(timestamp / 1000),
  };
}

/** @param {{name: string, namespace: string}} exchange
 * @param {string} [routingKey] */
export function publishMessage({ name, namespace }, routingKey) {
  openForm({
    title: `Publish through ${exchangeLabel(name)}`,
    explanation: "This is a real message: the consumers of every matching queue receive it.",
    fields: [
      {
        name: "routing_key",
        type: "verbatim",
        label: "Routing key",
        help: name ? undefined : "The name of a queue.",
      },
      {
        name: "format",
        label: "Format",
        options: { text: "Text", json: "JSON, checked before sending", hex: "Hex bytes" },
      },
      { name: "value", label: "Body", type: "lines" },
      {
        name: "headers",
        label: "Headers",
        type: "lines",
        help: "One name: value pair on each line.",
      },
      ...PROPERTIES.map((field) => ({ ...field, advanced: true })),
    ],
    initial: { routing_key: routingKey },
    submit: "Publish",
    async run({ value = "", format, routing_key = "", ...properties }) {
      const { results } = await request("POST", "console/publish", {
        namespace,
        exchange: name,
        routing_key,
        properties: propertiesOf(properties),
        payload_base64: toBase64(bytesOf(value, format)),
      });
      openDialog(html`<${Destinations} namespace=${namespace} result=${results[0]} />`);
      return undefined;
    },
  });
}

/** @param {{namespace: string, result: Api.PublishResult}} props */
function Destinations({ namespace, result }) {
  const { queue_count, queues, refused_count, refusals, error } = result;
  const unnamed = queue_count - refused_count - queues.length;
  const refused = refusals.map((it) => `${it.queue} (${it.reason.replace("REASON_", "")})`);
  /** @param {string} name */
  const item = (name) => html`<li>${link(queueHref({ namespace, name }), name)}</li>`;
  return html`<${Dialog} title=${queue_count ? `Routed to ${plural(queue_count, "queue")}` : "Not routed"}>
    <div class="dialog-body">
      ${!queue_count && html`<p>No binding led to a queue, so the message was discarded.</p>`}
      ${queue_count > 0 && html`<ul>${queues.map(item)}${unnamed > 0 && html`<li>${plural(unnamed, "other queue")}</li>`}</ul>`}
    </div>
    ${refused_count > 0 && notice("warning", `Not stored by ${plural(refused_count, "queue")}. ${refused.join(", ")}`)}
    ${error && notice("critical", `Not every queue confirmed its copy: ${error.message}`)}
    <footer>${button("Done", closeDialog, { kind: "primary" })}</footer>
  <//>`;
}
