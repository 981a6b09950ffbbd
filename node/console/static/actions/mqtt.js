// Creates MQTT mappings, and deletes them, sessions and retained messages.

import { openForm } from "../components/form.js";
import { mqtt } from "../lib/api.js";
import { findTopic, storedName } from "../lib/names.js";
import { findNamespace, locate } from "../lib/namespaces.js";
import { confirmRemoval } from "./impact.js";

/** @param {Api.MqttSession} session */
export function deleteSession({ namespace, client_id }) {
  const request = { namespace, client_id };
  const wording = {
    title: `Delete the session of ${client_id}`,
    explanation: "This discards its subscriptions and its backlog, and disconnects the client.",
    submit: "Delete session",
  };
  return confirmRemoval({ delete_mqtt_session: request }, wording, async (consent) => {
    await mqtt("DeleteMqttSession", { ...request, consent });
    return `Deleted the session of ${client_id}.`;
  });
}

/** @param {string} namespace
 * @param {string} topic */
export function deleteRetained(namespace, topic) {
  const request = { namespace, topic_filter: topic };
  const wording = {
    title: `Delete the retained message of ${topic}`,
    explanation: "New subscribers no longer receive it. The present ones are not told.",
    submit: "Delete message",
  };
  return confirmRemoval({ delete_retained_messages: request }, wording, async (consent) => {
    const { deleted_count } = await mqtt("DeleteRetainedMessages", { ...request, consent });
    return deleted_count
      ? `Deleted the retained message of ${topic}.`
      : `Deleted nothing, because the retained message of ${topic} was replaced or is gone.`;
  });
}

/** @type {import("../components/form.js").Field[]} */
const MAPPING_FIELDS = [
  { name: "topic_filter", label: "Topic filter", placeholder: "devices/#", required: true },
  { name: "kind", label: "Target", options: { topic: "A topic", exchange: "An exchange" } },
  { name: "target", label: "Name of the target", required: true },
  {
    name: "direction",
    label: "Direction",
    options: {
      MQTT_DIRECTION_BOTH: "Both ways",
      MQTT_DIRECTION_IN: "From clients",
      MQTT_DIRECTION_OUT: "To clients",
    },
  },
  {
    name: "swap_dots",
    label: "Swap slashes and dots",
    type: "switch",
    help: "The MQTT topic a/b gets the routing key a.b, as in RabbitMQ.",
  },
  {
    name: "kafka_key_hash",
    label: "Use Kafka's key hash",
    type: "switch",
    help: "Messages go to the partitions that Kafka's Java client chooses.",
    advanced: true,
  },
  { name: "qos", label: "QoS of outgoing messages", type: "integer", advanced: true },
  { name: "namespace", label: "Namespace", placeholder: "default", advanced: true },
];

/** Returns the fields of a mapping that name its target. A topic's name may have the namespace.
 * @param {string} kind
 * @param {string} target
 * @param {string | undefined} namespace */
async function findTarget(kind, target, namespace) {
  if (kind === "exchange") {
    const exchange = await locate(namespace, target);
    return { namespace: exchange.namespace, exchange: exchange.name };
  }
  const topic = namespace && !target.includes("/") ? storedName(target) : await findTopic(target);
  return { namespace: namespace && (await findNamespace(namespace)), topic };
}

export function createMapping() {
  openForm({
    title: "Create mapping",
    fields: MAPPING_FIELDS,
    initial: { kind: "topic", direction: "MQTT_DIRECTION_BOTH", qos: 1 },
    submit: "Create mapping",
    async run({ kind, target, namespace, ...fields }) {
      const mapping = { ...fields, ...(await findTarget(kind, target, namespace)) };
      await mqtt("SetMqttMapping", { mapping, must_be_new: true });
      return `Mapped ${fields.topic_filter} to ${target}.`;
    },
  });
}

/** @param {Api.MqttMapping} mapping */
export function deleteMapping({ namespace, topic_filter, topic, exchange }) {
  const request = { mapping: { namespace, topic_filter, topic, exchange } };
  const wording = {
    title: `Delete the mapping of ${topic_filter}`,
    explanation: "Messages no longer cross it. Those that wait to go out to clients are skipped.",
    submit: "Delete mapping",
  };
  return confirmRemoval({ delete_mqtt_mapping: request }, wording, async (consent) => {
    await mqtt("DeleteMqttMapping", { ...request, consent });
    return `Deleted the mapping of ${topic_filter}.`;
  });
}
