// Creates, edits, moves and deletes subscriptions.

import { openForm } from "../components/form.js";
import { changesOf } from "../components/settings.js";
import { admin } from "../lib/api.js";
import { plural, shortName, subscriptionName } from "../lib/format.js";
import { findDestination, findTopic, readable } from "../lib/names.js";
import { navigate, subscriptionHref, topicHref } from "../lib/router.js";
import { purgeResult } from "./held-space.js";
import { alterOrAsk, confirmRemoval } from "./impact.js";
import { startFields, startOf } from "./seek.js";

/** @import { Field, Values } from "../components/form.js" */

export const QUEUE = "SUBSCRIPTION_KIND_QUEUE";

/** @param {Values} inputs */
const isQueue = (inputs) => inputs.kind === QUEUE;

/** @type {Field[]} */
const FAILURE_FIELDS = [
  {
    name: "dead_letter_topic",
    label: "Dead-letter topic",
    placeholder: "None",
    help: "Without one, a queue keeps the records that fail for good, and a stream retries them.",
  },
  {
    name: "failed_attempts_max",
    label: "Attempt limit",
    type: "integer",
    placeholder: "20 with a dead-letter topic",
    zero: "No limit",
    help: "Failures before a record is given up. 0 retries forever.",
  },
  {
    name: "retry_delay_ms",
    label: "First retry delay",
    type: "duration",
    placeholder: "1 s",
    help: "It doubles with each retry.",
  },
  {
    name: "retry_delay_ms_max",
    label: "Longest retry delay",
    type: "duration",
    placeholder: "1 min",
    help: "The doubling stops here. In a stream without a dead-letter topic, it defaults to the first delay.",
  },
];

/** @type {Field[]} */
const QUEUE_FIELDS = [
  {
    name: "ordered_by_key",
    label: "Order by key",
    type: "switch",
    help: "One record of a key at a time. It cannot be changed later.",
  },
  {
    name: "lease_ms",
    label: "Lease time",
    type: "duration",
    placeholder: "As long as the session",
    help: "A record that is held longer is delivered again.",
    advanced: true,
  },
  {
    name: "leased_records_max",
    label: "Lease limit",
    type: "integer",
    placeholder: "100000",
    help: "Leased records in each partition.",
    advanced: true,
  },
  {
    name: "filter",
    label: "Filter",
    placeholder: "All records",
    help: 'A CEL expression, such as headers.type == "order".',
    advanced: true,
  },
  {
    name: "selector",
    label: "Selector",
    placeholder: "All records",
    help: "An SQL-92 condition, such as region = 'eu'. Other records are discarded.",
    advanced: true,
  },
  {
    name: "message_groups",
    label: "Message groups",
    type: "switch",
    help: "The records of a key stay with one consumer. It cannot be changed later.",
    advanced: true,
  },
  {
    name: "tenant_header",
    label: "Tenant header",
    placeholder: "None",
    help: "Tenants named by this header take turns.",
    advanced: true,
  },
  {
    name: "single_active_consumer",
    label: "Single active consumer",
    type: "switch",
    help: "The oldest consumer gets all records.",
    advanced: true,
  },
  {
    name: "dead_letter_expired",
    label: "Dead-letter expired records",
    type: "switch",
    help: "Otherwise they are dropped.",
    advanced: true,
  },
  {
    name: "count_every_delivery",
    label: "Count every delivery",
    type: "switch",
    help: "A release counts as a failed attempt too.",
    advanced: true,
  },
  {
    name: "accept_late_acks",
    label: "Accept late acknowledgements",
    type: "switch",
    help: "They settle a record after its lease has ended.",
    advanced: true,
  },
  {
    name: "lease_total_ms_max",
    label: "Longest extension",
    type: "duration",
    placeholder: "No limit",
    help: "Counted from the delivery.",
    advanced: true,
  },
];

/** @type {Field[]} */
export const SUBSCRIPTION_FIELDS = [
  {
    name: "kind",
    label: "Kind",
    options: { [QUEUE]: "Queue", SUBSCRIPTION_KIND_STREAM: "Stream" },
    help: "A queue leases and retries each record. A stream reads in order.",
  },
  ...FAILURE_FIELDS,
  ...QUEUE_FIELDS.map((field) => ({ ...field, applies: isQueue })),
  {
    name: "revoke_timeout_ms",
    label: "Revocation timeout",
    type: "duration",
    placeholder: "10 s",
    help: "How long a consumer may finish a partition that it loses.",
    applies: (it) => !isQueue(it),
  },
  {
    name: "subject_filter",
    label: "Subject filter",
    placeholder: "All subjects",
    help: "* matches one word and # any number.",
    advanced: true,
  },
  {
    name: "idle_expiry_ms",
    label: "Idle expiry",
    type: "duration",
    placeholder: "Never",
    help: "It is deleted after this time without use.",
    advanced: true,
  },
];

/** @param {Values} config
 * @param {string} topic */
export async function withStoredNames(config, topic) {
  const name = config.dead_letter_topic;
  return name ? { ...config, dead_letter_topic: await findDestination(name, topic) } : config;
}

/** @param {string} [topic] */
export function createSubscription(topic) {
  const [kind, ...settings] = SUBSCRIPTION_FIELDS;
  openForm({
    title: "Create subscription",
    fields: [
      { name: "name", label: "Name", required: true, placeholder: "workers" },
      { name: "topic", label: "Topic", required: true },
      kind,
      ...startFields("Start at", {
        default: "New records, and those that would otherwise be deleted",
        latest: "New records",
        earliest: "The oldest record",
      }),
      ...settings,
    ],
    initial: { topic: topic && shortName(topic) },
    submit: "Create",
    async run({ topic: typed, name, start, time, ...config }) {
      // A queue such as a/b is shown like the topic b of the namespace a.
      const isUnchanged = topic && typed === shortName(topic);
      const stored = isUnchanged ? topic : await findTopic(typed);
      const created = await admin("CreateSubscription", {
        topic: stored,
        name,
        config: await withStoredNames(config, stored),
        start: start === "default" ? undefined : startOf({ start, time }),
      });
      navigate(subscriptionHref(created.subscription.topic, name));
      return created.already_existed ? "The subscription already existed." : `Created ${name}.`;
    },
  });
}

/** Returns the settings that can be changed in a subscription of this kind.
 * @param {Api.SubscriptionConfig} config
 * @returns {Field[]} */
export function alterableFields(config) {
  const fixed = ["kind", "ordered_by_key", "message_groups"];
  return SUBSCRIPTION_FIELDS.filter((it) => !fixed.includes(it.name))
    .filter((it) => it.applies?.(config) ?? true)
    .map((it) => ({ ...it, applies: undefined }));
}

/** @param {Api.SubscriptionInfo} subscription */
export function editSubscription({ topic, name, subscription_id, config }) {
  openForm({
    title: `Edit ${subscriptionName(topic, name)}`,
    explanation: "An empty field returns to its default.",
    fields: alterableFields(config),
    initial: { ...config, dead_letter_topic: readable(config.dead_letter_topic ?? "") },
    submit: "Save",
    async run(_, edited) {
      const changes = changesOf(await withStoredNames(edited, topic));
      const subscription = { topic, name, subscription_id, ...changes };
      return alterOrAsk(changes ? [{ subscription }] : [], subscriptionName(topic, name));
    },
  });
}

/** @param {Api.SubscriptionInfo} subscription */
export function purgeSubscription({ topic, name, subscription_id }) {
  const request = { topic, subscription: name, subscription_id };
  const wording = {
    title: `Purge ${subscriptionName(topic, name)}`,
    explanation:
      "All unprocessed records are skipped, including those that consumers hold. Other subscriptions are not affected.",
    confirmName: subscriptionName(topic, name),
    submit: "Purge",
  };
  return confirmRemoval({ purge: request }, wording, async (consent) => {
    const { purged_records, warnings } = await admin("Purge", { ...request, consent });
    return purgeResult(`Purged ${plural(purged_records, "record")}.`, warnings);
  });
}

/** @param {Api.SubscriptionInfo} subscription */
export function deleteSubscription({ topic, name, subscription_id }) {
  const request = { topic, name, subscription_id };
  const wording = {
    title: `Delete ${subscriptionName(topic, name)}`,
    explanation:
      "Its position, leases and retries are deleted, and its dead letters can no longer be redriven. This cannot be undone.",
    confirmName: subscriptionName(topic, name),
    submit: "Delete",
  };
  return confirmRemoval({ delete_subscription: request }, wording, async (consent) => {
    await admin("DeleteSubscription", { ...request, consent });
    navigate(topicHref(topic));
    return `Deleted ${subscriptionName(topic, name)}.`;
  });
}

/** @param {Pick<Api.SubscriptionInfo, "topic" | "name" | "subscription_id">} subscription
 * @param {{partition: number, offset: number}} record */
export function cancelRecord({ topic, name, subscription_id }, { partition, offset }) {
  const request = { topic, subscription: name, subscription_id, records: [{ partition, offset }] };
  openForm({
    title: `Cancel record ${partition}:${offset}`,
    explanation: `It counts as settled in ${subscriptionName(topic, name)} without being processed. This cannot be undone.`,
    submit: "Cancel record",
    danger: true,
    async run() {
      const [{ outcome }] = (await admin("CancelRecords", request)).results;
      return outcome === "SETTLEMENT_OUTCOME_SETTLED"
        ? "Cancelled the record."
        : "The record was already settled.";
    },
  });
}

/** @param {string} topic
 * @param {string} subscription
 * @param {number} waiting */
export function discardDeadLetters(topic, subscription, waiting) {
  const request = { topic, subscription, waiting_dead_letters: true };
  const wording = {
    title: `Discard ${plural(waiting, "dead letter")}`,
    explanation: "All dead letters that wait are discarded for good. Other messages stay.",
    confirmName: "discard",
    submit: "Discard",
  };
  return confirmRemoval({ cancel_records: request }, wording, async (consent) => {
    const response = await admin("CancelRecords", { ...request, consent });
    const discarded = plural(response.discarded_dead_letters, "dead letter");
    return purgeResult(`Discarded ${discarded}.`, response.warnings);
  });
}
