// Creates, edits and deletes topics.

import { openForm } from "../components/form.js";
import { changesOf } from "../components/settings.js";
import { admin } from "../lib/api.js";
import { plural, shortName } from "../lib/format.js";
import { newTopicName } from "../lib/namespaces.js";
import { href, navigate, topicHref } from "../lib/router.js";
import { alterOrAsk, confirmRemoval } from "./impact.js";

/** @type {import("../components/form.js").Field} */
export const REPLICAS = {
  name: "replication_factor",
  label: "Replicas",
  type: "integer",
  placeholder: "3, or one per node",
  help: "Use an odd number: 2 replicas survive no failure, and 3 survive one.",
};

/** @type {import("../components/form.js").Field[]} */
export const TOPIC_FIELDS = [
  {
    name: "partitions",
    label: "Partitions",
    type: "integer",
    placeholder: "1",
    help: "1 to 1,000. Partitions can be added later, but not removed.",
  },
  REPLICAS,
  {
    name: "retention_ms",
    label: "Retention time",
    type: "duration",
    placeholder: "No limit",
    help: "Older records are deleted, even unprocessed ones. For example, 7 d.",
  },
  {
    name: "retention_bytes",
    label: "Retention size",
    type: "size",
    placeholder: "No limit",
    help: "The limit for each partition. For example, 10 GiB.",
  },
  {
    name: "local_retention_ms",
    label: "Local retention time",
    type: "duration",
    placeholder: "No limit",
    help: "Older records move to the nodes' remote store. For example, 6 h.",
    advanced: true,
  },
  {
    name: "local_retention_bytes",
    label: "Local retention size",
    type: "size",
    placeholder: "No limit",
    help: "Beyond this, a partition's oldest records move to the nodes' remote store.",
    advanced: true,
  },
  {
    name: "protected",
    label: "Protected",
    type: "switch",
    help: "Refuses deletions, purges, forward seeks and settings that would delete records.",
  },
  {
    name: "retention_consumed",
    label: "Delete consumed records",
    type: "switch",
    help: "Records are deleted once every subscription has finished them.",
  },
  {
    name: "retention_keeps_backlog",
    label: "Keep backlogs",
    type: "switch",
    help: "The retention time spares records that a queue subscription has not finished.",
    advanced: true,
  },
  {
    name: "compaction",
    label: "Compact by key",
    type: "switch",
    help: "Only the latest record of each key is kept. Every record needs a key.",
  },
  {
    name: "compaction_lag_ms",
    label: "Compaction lag",
    type: "duration",
    placeholder: "None",
    help: "Compaction keeps every record for at least this long.",
    applies: (inputs) => inputs.compaction === true,
  },
  {
    name: "tombstone_retention_ms",
    label: "Tombstone retention",
    type: "duration",
    placeholder: "1 d",
    help: "How long readers have to see that a key was deleted.",
    applies: (inputs) => inputs.compaction === true,
  },
  {
    name: "key_hash",
    label: "Key hash",
    options: {
      KEY_HASH_UNSPECIFIED: "Not set",
      KEY_HASH_QUORUMQ: "quorumq",
      KEY_HASH_MURMUR2: "murmur2, as Kafka's Java client",
      KEY_HASH_CRC32: "crc32, as librdkafka",
    },
    help: "It chooses the partition of a key. Kafka clients ignore it, so choose theirs.",
    advanced: true,
  },
  {
    name: "record_bytes_max",
    label: "Largest record",
    type: "size",
    placeholder: "1 MiB",
    help: "At most 16 MiB.",
    advanced: true,
  },
  {
    name: "batch_bytes_max",
    label: "Largest batch",
    type: "size",
    placeholder: "1 MiB",
    help: "At least the largest record.",
    advanced: true,
  },
  {
    name: "dedup_window_count",
    label: "Remembered dedup ids",
    type: "integer",
    placeholder: "100000",
    help: "For each partition.",
    advanced: true,
  },
  {
    name: "dedup_window_ms",
    label: "Dedup window",
    type: "duration",
    placeholder: "Until evicted",
    help: "How long a dedup id counts.",
    advanced: true,
  },
  {
    name: "dedup_overflow",
    label: "When the dedup window is full",
    options: {
      DEDUP_OVERFLOW_EVICT_OLDEST: "Forget the oldest id",
      DEDUP_OVERFLOW_REFUSE: "Reject the record",
    },
    advanced: true,
  },
  {
    name: "producer_expiry_ms",
    label: "Producer expiry",
    type: "duration",
    placeholder: "7 d",
    help: "An idle producer without a name is forgotten.",
    advanced: true,
  },
];

export function createTopic() {
  openForm({
    title: "Create topic",
    fields: [
      {
        name: "name",
        label: "Name",
        required: true,
        placeholder: "orders",
        help: "Letters, digits and . _ -, optionally after a namespace/.",
      },
      ...TOPIC_FIELDS,
    ],
    submit: "Create",
    async run({ name, ...config }) {
      const request = { name: await newTopicName(name), config };
      const { topic, already_existed } = await admin("CreateTopic", request);
      navigate(topicHref(topic.name));
      return already_existed ? "The topic already existed." : `Created ${shortName(topic.name)}.`;
    },
  });
}

/** @param {Api.TopicInfo} topic */
export function editTopic({ name, topic_id, config }) {
  openForm({
    title: `Edit ${shortName(name)}`,
    explanation: "An empty field returns to its default.",
    fields: TOPIC_FIELDS.filter((field) => field.name !== "partitions"),
    initial: config,
    submit: "Save",
    run(_, edited) {
      const changes = changesOf(edited);
      return alterOrAsk(
        changes ? [{ topic: { name, topic_id, ...changes } }] : [],
        shortName(name),
      );
    },
  });
}

/** @param {Api.TopicInfo} topic */
export function addPartitions({ name, topic_id, config: { partitions = 1 } }) {
  openForm({
    title: `Add partitions to ${shortName(name)}`,
    explanation:
      "Partitions cannot be removed again. With quorumq's key hash, its libraries keep the order of each key; Kafka clients hash keys themselves and do not.",
    fields: [
      {
        name: "partitions",
        label: "Partitions in total",
        type: "integer",
        required: true,
        help: `The topic has ${plural(partitions, "partition")}, and can have 1,000.`,
      },
    ],
    submit: "Add",
    async run(config) {
      if (config.partitions <= partitions) throw new Error(`Enter more than ${partitions}.`);
      const success = `The topic has ${plural(config.partitions, "partition")}.`;
      const topic = { name, topic_id, config, update_mask: "partitions" };
      return alterOrAsk([{ topic }], shortName(name), success);
    },
  });
}

/** @param {Api.TopicInfo} topic */
export function deleteTopic({ name, topic_id }) {
  const request = { name, topic_id };
  const wording = {
    title: `Delete ${shortName(name)}`,
    explanation:
      "The topic, all its records and all its subscriptions are deleted. This cannot be undone.",
    confirmName: shortName(name),
    submit: "Delete",
  };
  return confirmRemoval({ delete_topic: request }, wording, async (consent) => {
    await admin("DeleteTopic", { ...request, consent });
    navigate(href(["topics"]));
    return `Deleted ${shortName(name)}.`;
  });
}
