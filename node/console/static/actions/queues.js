// Creates, purges and deletes named queues.

import { openForm } from "../components/form.js";
import { routing } from "../lib/api.js";
import { plural, qualifiedName } from "../lib/format.js";
import { locate } from "../lib/namespaces.js";
import { href, navigate } from "../lib/router.js";
import { DURABLE, NAMESPACE, switchField } from "./exchanges.js";
import { purgeResult } from "./held-space.js";
import { confirmRemoval } from "./impact.js";
import { REPLICAS } from "./topics.js";

/** @type {import("../components/form.js").Field[]} */
export const QUEUE_FIELDS = [
  { name: "message_ttl_ms", label: "Message TTL", type: "duration", placeholder: "Unlimited" },
  { name: "length_max", label: "Maximum length", type: "integer", placeholder: "Unlimited" },
  {
    name: "dead_letter_exchange",
    label: "Dead-letter exchange",
    placeholder: "None",
    help: "Receives rejected, expired and dropped messages.",
  },
  {
    name: "dead_letter_routing_key",
    label: "Dead-letter routing key",
    placeholder: "The message's own",
    help: "Without an exchange, this names a queue.",
  },
  {
    name: "length_bytes_max",
    label: "Maximum size",
    type: "size",
    placeholder: "Unlimited",
    advanced: true,
  },
  {
    name: "overflow",
    label: "When full",
    options: {
      QUEUE_OVERFLOW_UNSPECIFIED: "Default: drop the oldest",
      QUEUE_OVERFLOW_DROP_HEAD: "Drop the oldest",
      QUEUE_OVERFLOW_REJECT_PUBLISH: "Refuse",
      QUEUE_OVERFLOW_REJECT_PUBLISH_DLX: "Refuse and dead-letter",
    },
    advanced: true,
  },
  {
    name: "dead_letter_strategy",
    label: "Dead-letter strategy",
    options: {
      "": "Not set",
      DEAD_LETTER_STRATEGY_AT_MOST_ONCE: "At most once",
      DEAD_LETTER_STRATEGY_AT_LEAST_ONCE: "At least once",
    },
    help: "At least once waits for a route and for room. The queue must refuse when it is full.",
    advanced: true,
  },
  {
    name: "delivery_limit",
    label: "Delivery limit",
    type: "integer",
    placeholder: "Unlimited",
    help: "How often a message may return to the queue.",
    advanced: true,
  },
  {
    name: "priority_max",
    label: "Highest priority",
    type: "integer",
    placeholder: "No priorities",
    advanced: true,
  },
  {
    name: "idle_expiry_ms",
    label: "Delete when unused for",
    type: "duration",
    placeholder: "Never",
    advanced: true,
  },
  {
    name: "ack_timeout_ms",
    label: "Acknowledgement timeout",
    type: "duration",
    placeholder: "Unlimited",
    advanced: true,
  },
  {
    name: "selector",
    label: "Selector",
    placeholder: "All messages",
    help: "An SQL-92 condition, such as region = 'eu'. Other messages are discarded.",
    advanced: true,
  },
  DURABLE,
  switchField("auto_delete", "Auto-delete", "It is deleted when its last consumer has gone."),
  switchField("single_active_consumer", "Single active consumer", "The others stand by."),
  switchField("message_groups", "Message groups", "The messages of a key stay with one consumer."),
];

/** These belong to the queue's topic, and not to its settings.
 * @type {import("../components/form.js").Field[]} */
export const STORAGE_FIELDS = [
  {
    name: "partitions",
    label: "Partitions",
    type: "integer",
    placeholder: "1",
    help: "Order, priorities and limits apply to each partition.",
    advanced: true,
  },
  { ...REPLICAS, advanced: true },
];

/** @type {import("../components/form.js").Field[]} */
const STREAM_FIELDS = [
  {
    name: "stream",
    label: "Stream",
    type: "switch",
    help: "It keeps its messages, and each consumer chooses where to begin.",
  },
  {
    name: "retention_ms",
    label: "Keep messages for",
    type: "duration",
    placeholder: "Unlimited",
    applies: (it) => Boolean(it.stream),
  },
];
const ALSO_FOR_STREAMS = ["replication_factor", "length_bytes_max"];

/** @param {import("../components/form.js").Field} field
 * @returns {import("../components/form.js").Field} */
function hiddenForStreams(field) {
  return { ...field, applies: (it) => !it.stream || ALSO_FOR_STREAMS.includes(field.name) };
}

export function createQueue() {
  openForm({
    title: "Create queue",
    fields: [
      { name: "name", label: "Name", required: true },
      NAMESPACE,
      ...STREAM_FIELDS,
      ...[...STORAGE_FIELDS, ...QUEUE_FIELDS].map(hiddenForStreams),
    ],
    initial: { durable: true },
    submit: "Create",
    async run({ name, namespace, partitions, replication_factor, stream, ...config }) {
      if (stream) Object.assign(config, { stream, durable: true });
      if (config.dead_letter_routing_key) config.dead_letter_exchange ??= "";
      const named = await locate(namespace, name);
      const request = { ...named, config, partitions, replication_factor };
      const { already_existed } = await routing("DeclareQueue", request);
      return already_existed ? "The queue already existed." : `Created ${qualifiedName(named)}.`;
    },
  });
}

/** @param {Api.QueueInfo} queue */
export function purgeQueue({ name, namespace, topic }) {
  const request = { name, namespace, force: !topic };
  const wording = {
    title: `Purge ${qualifiedName({ namespace, name })}`,
    explanation: "This discards the waiting messages for good. Leased ones stay.",
    confirmName: name,
    submit: "Purge",
  };
  return confirmRemoval({ purge_queue: request }, wording, async (consent) => {
    const { purged_messages, warnings } = await routing("PurgeQueue", { ...request, consent });
    return purgeResult(`Discarded ${plural(purged_messages, "message")}.`, warnings);
  });
}

/** @param {Api.QueueInfo} queue */
export function deleteQueue({ name, namespace, topic }) {
  const request = { name, namespace, force: !topic };
  const wording = {
    title: `Delete ${qualifiedName({ namespace, name })}`,
    explanation:
      "The queue, its messages and its bindings are deleted. This cannot be undone. " +
      "Dead letters that wait for it stay in their queues until another is bound.",
    confirmName: name,
    submit: "Delete",
  };
  return confirmRemoval({ delete_queue: request }, wording, async (consent) => {
    await routing("DeleteQueue", { ...request, consent });
    navigate(href(["queues"]));
    return `Deleted ${qualifiedName({ namespace, name })}.`;
  });
}
