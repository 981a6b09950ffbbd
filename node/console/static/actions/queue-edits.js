// Edits a named queue, whose settings are spread over its declaration, subscription and topic.

import { openForm } from "../components/form.js";
import { changesOf } from "../components/settings.js";
import { toast } from "../components/toasts.js";
import { ApiError, admin } from "../lib/api.js";
import { readable } from "../lib/names.js";
import { alterOrAsk } from "./impact.js";
import { QUEUE_FIELDS, STORAGE_FIELDS } from "./queues.js";
import { alterableFields, withStoredNames } from "./subscriptions.js";
import { REPLICAS } from "./topics.js";

/** @import { Field, Values } from "../components/form.js" */

const FIXED = ["priority_max", "auto_delete", "message_groups"];
const DECLARED_FIELDS = QUEUE_FIELDS.filter((it) => !FIXED.includes(it.name));
const OWN_SUBSCRIPTION = "queue"; // A queue with another one shares its topic.

/** @type {Field[]} */
const STREAM_FIELDS = [
  { name: "retention_ms", label: "Keep messages for", type: "duration", placeholder: "Unlimited" },
  { name: "retention_bytes", label: "Maximum size", type: "size", placeholder: "Unlimited" },
  REPLICAS,
];

/** @param {Api.QueueInfo} queue
 * @param {Api.SubscriptionInfo} subscription */
export async function editQueue(queue, { topic, name, subscription_id, config }) {
  const storage = name === OWN_SUBSCRIPTION ? await storageOf(queue) : undefined;
  const storageFields = storage ? STORAGE_FIELDS : [];
  // A queue that an SQS client has created has no declaration.
  const declaredFields = config.declared ? DECLARED_FIELDS : [];
  const deliveryFields = alterableFields(config)
    .filter((field) => !declaredFields.some((it) => it.name === field.name))
    .map((field) => (config.declared ? { ...field, advanced: true } : field));
  const caution =
    " AMQP clients must then declare the queue with its new arguments. Priorities, auto-delete and message groups are fixed at creation.";
  openForm({
    title: `Edit ${queue.name}`,
    explanation: `An empty field returns to its default.${config.declared ? caution : ""}`,
    fields: [...storageFields, ...declaredFields, ...deliveryFields],
    initial: {
      ...only(storageFields, storage?.config ?? {}),
      ...only(deliveryFields, config),
      ...only(declaredFields, config.declared ?? {}),
      dead_letter_topic: readable(config.dead_letter_topic ?? ""),
    },
    submit: "Save",
    async run(values, edited) {
      const delivery = await withStoredNames(only(deliveryFields, edited), topic);
      const declared = withWholeRoute(only(declaredFields, edited), values);
      const paths = [
        ...Object.keys(delivery),
        ...Object.keys(declared).map((it) => `declared.${it}`),
      ];
      const changes = { config: { ...delivery, declared }, update_mask: paths.join() };
      const subscription = { topic, name, subscription_id, ...changes };
      const requests = [
        ...(paths.length ? [{ subscription }] : []),
        ...(storage ? topicRequests(storage, only(storageFields, edited)) : []),
      ];
      return alterOrAsk(requests, queue.name);
    },
  });
}

/** @param {Api.QueueInfo} queue */
export async function editStream(queue) {
  const storage = await storageOf(queue);
  if (!storage) return;
  const { retention_ms, retention_bytes, replication_factor } = storage.config;
  openForm({
    title: `Edit ${queue.name}`,
    explanation: "An empty field returns to its default.",
    fields: STREAM_FIELDS,
    initial: {
      retention_ms: retention_ms || undefined,
      retention_bytes: retention_bytes || undefined,
      replication_factor,
    },
    submit: "Save",
    run: (_, edited) => alterOrAsk(topicRequests(storage, edited), queue.name),
  });
}

/** Returns a queue's topic, or reports why it cannot.
 * @param {Api.QueueInfo} queue */
async function storageOf({ name, topic }) {
  try {
    return (await admin("DescribeTopic", { name: topic })).topic;
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    toast(`The topic of ${name} cannot be edited: ${error.message}`, "warning");
    return undefined;
  }
}

/** @param {Api.TopicInfo} topic
 * @param {Values} edited */
function topicRequests({ name, topic_id }, edited) {
  const changes = changesOf(edited);
  return changes ? [{ topic: { name, topic_id, ...changes } }] : [];
}

/** @param {Field[]} fields
 * @param {Values} values
 * @returns {Values} */
function only(fields, values) {
  const entries = Object.entries(values);
  return Object.fromEntries(entries.filter(([name]) => fields.some((it) => it.name === name)));
}

/** A dead-letter exchange and its routing key change together.
 * @param {Values} edited
 * @param {Values} values
 * @returns {Values} */
function withWholeRoute(edited, { dead_letter_exchange, dead_letter_routing_key }) {
  if (!("dead_letter_exchange" in edited || "dead_letter_routing_key" in edited)) return edited;
  if (dead_letter_routing_key) dead_letter_exchange ??= "";
  return { ...edited, dead_letter_exchange, dead_letter_routing_key };
}
