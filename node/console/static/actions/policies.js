// Creates, edits and deletes policies. A change that would delete data shows its impact first.

import { openForm } from "../components/form.js";
import { listAll, policies } from "../lib/api.js";
import { count, exactQuantity, timestamp } from "../lib/format.js";
import { locate } from "../lib/namespaces.js";
import { RATE_FIELDS } from "./delivery-controls.js";
import { NAMESPACE } from "./exchanges.js";
import { applyOrAsk } from "./impact.js";
import { QUEUE_FIELDS } from "./queues.js";
import { SUBSCRIPTION_FIELDS } from "./subscriptions.js";
import { TOPIC_FIELDS } from "./topics.js";

/** @import { Field, Values } from "../components/form.js" */

/** @type {Record<string, string>} */
export const TARGETS = {
  POLICY_TARGET_ALL: "Everything",
  POLICY_TARGET_QUEUES: "Queues",
  POLICY_TARGET_TOPICS: "Topics",
  POLICY_TARGET_EXCHANGES: "Exchanges",
  POLICY_TARGET_CLASSIC_QUEUES: "Classic queues",
  POLICY_TARGET_QUORUM_QUEUES: "Quorum queues",
};
/** @type {Record<string, string>} */
export const MATCHINGS = { POLICY_MATCHING_NATIVE: "Native", POLICY_MATCHING_RABBITMQ: "RabbitMQ" };
/** @type {Record<string, string>} */
const SETTINGS_BY_KEY = {
  "max-age": "retention_ms",
  "max-length-bytes": "retention_bytes",
  "consumer-timeout": "ack_timeout_ms",
  "target-group-size": "replication_factor",
};
const NO_OVERFLOW = "QUEUE_OVERFLOW_UNSPECIFIED";
const NO_PLACEMENT = "PLACEMENT_UNSPECIFIED";

/** @type {Field[]} */
const KNOWN_FIELDS = [
  {
    name: "placement",
    label: "Placement of new ones",
    options: {
      [NO_PLACEMENT]: "Not set",
      PLACEMENT_SHARED: "Shared",
      PLACEMENT_DEDICATED: "Dedicated",
    },
  },
  ...QUEUE_FIELDS,
  ...SUBSCRIPTION_FIELDS,
  ...TOPIC_FIELDS,
  ...RATE_FIELDS,
  { name: "paused", label: "Paused", type: "switch" },
  { name: "paused_until_ms", label: "Paused until", type: "datetime-local" },
  { name: "replication_factor", label: "Replicas", type: "integer" },
  { name: "alternate_exchange", label: "Alternate exchange" },
];

/** @type {Field[]} */
export const POLICY_SETTINGS = [
  "message_ttl_ms length_max length_bytes_max overflow dead_letter_exchange",
  "dead_letter_routing_key dead_letter_strategy",
  "delivery_limit retry_delay_ms retry_delay_ms_max ack_timeout_ms",
  "paused paused_until_ms rate_limit rate_period_ms",
  "idle_expiry_ms retention_ms retention_bytes local_retention_ms local_retention_bytes",
  "replication_factor alternate_exchange placement protected",
]
  .flatMap((names) => names.split(" "))
  .map((name) => {
    const { label = name, type, options } = KNOWN_FIELDS.find((it) => it.name === name) ?? {};
    /** @type {Record<string, string>} */
    const unset = name === "overflow" ? { [NO_OVERFLOW]: "Not set" } : {};
    return { name, label, type, options: options && { ...options, ...unset } };
  });

/** @type {Field[]} */
const IDENTITY_FIELDS = [
  { name: "name", label: "Name", required: true },
  NAMESPACE,
  {
    name: "is_operator",
    label: "Operator policy",
    type: "switch",
    help: "No queue or policy can exceed its limits.",
  },
];

/** @type {Field[]} */
const FIELDS = [
  {
    name: "pattern",
    label: "Pattern",
    placeholder: "All names",
    help: "A regular expression, which may match any part of a name.",
  },
  { name: "target", label: "Applies to", options: TARGETS },
  {
    name: "matching",
    label: "Matching",
    options: MATCHINGS,
    help: "RabbitMQ skips the types of queues that lack one of the settings.",
  },
  {
    name: "priority",
    label: "Priority",
    placeholder: "0",
    help: "Only the matching policy with the highest priority applies.",
  },
  ...POLICY_SETTINGS,
  {
    name: "dead_letter_queue",
    label: "Dead-letter queue",
    help: "In place of a dead-letter exchange and routing key.",
  },
];

/** @param {Field} field
 * @param {Values} settings */
export function settingText({ name, type, options }, settings) {
  const value = settings[name];
  if (value === "") return name.endsWith("exchange") ? "The default exchange" : "Empty";
  if (value === 0 && name.includes("retention")) return "No limit";
  if (type === "switch") return value ? "Yes" : "No";
  if (type === "datetime-local") return timestamp(value);
  if (type === "size" || type === "duration") return exactQuantity(value, type);
  return type === "integer" ? count(value) : (options?.[value] ?? value);
}

export function createPolicy() {
  openForm({
    title: "Create policy",
    fields: [...IDENTITY_FIELDS, ...FIELDS],
    submit: "Create",
    async run({ name, namespace, is_operator, ...values }) {
      const named = await locate(namespace, name);
      const policy = { ...named, is_operator, ...policyOf(values) };
      return save(name, async (how) => {
        const response = await policies("SetPolicy", { policy, must_be_new: true, ...how });
        if (how.validate_only && response.existed)
          throw new Error(`There is already a policy ${name}.`);
        return response;
      });
    },
  });
}

/** @param {Api.Policy} policy */
export function editPolicy(policy) {
  openForm({
    title: `Edit ${policy.name}`,
    fields: FIELDS,
    initial: formValues(policy),
    submit: "Save",
    async run(_, edited) {
      if (!Object.keys(edited).length) return "Nothing was changed.";
      // Others may change the policy while the form or its preview is open.
      return save(policy.name, async (how) => {
        const expected = await current(policy);
        return policies("SetPolicy", { policy: withEdits(expected, edited), expected, ...how });
      });
    },
  });
}

/** @param {Api.Policy} policy */
async function current({ namespace, name, is_operator }) {
  /** @type {Api.Policy[]} */
  const all = await listAll(
    (paging) => policies("ListPolicies", { namespace, ...paging }),
    "policies",
  );
  const found = all.find((it) => it.name === name && it.is_operator === is_operator);
  if (!found) throw new Error(`The policy ${name} has been deleted, so nothing was saved.`);
  return found;
}

/** @param {Api.Policy} policy */
function formValues({ pattern, target, matching, priority, settings }) {
  /** @type {Values} */
  const values = { pattern, target, matching, priority, ...settings };
  if (!(matching in MATCHINGS)) values.matching = "POLICY_MATCHING_NATIVE";
  if (values.dead_letter_exchange === "" && values.dead_letter_routing_key) {
    values.dead_letter_queue = values.dead_letter_routing_key;
    values.dead_letter_exchange = undefined;
    values.dead_letter_routing_key = undefined;
  }
  return values;
}

/** @param {Api.Policy} policy
 * @param {Values} edited */
function withEdits(policy, edited) {
  const changed = policyOf({ ...formValues(policy), ...edited });
  return { ...policy, ...changed, ignored_keys_json: remainingKeys(policy, changed.settings) };
}

/** Drops the value that a RabbitMQ client gave for a setting, once that setting is edited.
 * @param {Api.Policy} policy
 * @param {Values} settings */
function remainingKeys(policy, settings) {
  /** @type {Values} */
  const before = policy.settings ?? {};
  const kept = Object.entries(JSON.parse(policy.ignored_keys_json || "{}")).filter(([key]) => {
    const name = SETTINGS_BY_KEY[key] ?? key.replaceAll("-", "_");
    return before[name] === settings[name];
  });
  return kept.length ? JSON.stringify(Object.fromEntries(kept)) : "";
}

/** @param {Api.Policy} policy */
export function deletePolicy({ name, namespace, is_operator }) {
  /** @type {Change} */
  const change = (how) => policies("DeletePolicy", { name, namespace, is_operator, ...how });
  openForm({
    title: `Delete ${name}`,
    explanation: "Its queues, topics and exchanges get the next matching policy, if there is one.",
    submit: "Delete",
    danger: true,
    async run() {
      const { impact } = await change({ validate_only: true });
      return applyOrAsk(previewed(change), impact, name, `Deleted ${name}.`);
    },
  });
}

/** @param {Values} values */
function policyOf(values) {
  const { pattern = "", target, matching, priority = "0", dead_letter_queue, ...settings } = values;
  if (!/^-?\d+$/.test(priority)) throw new Error("Priority must be a whole number.");
  if (settings.overflow === NO_OVERFLOW) settings.overflow = undefined;
  if (settings.placement === NO_PLACEMENT) settings.placement = undefined;
  settings.paused ||= undefined; // An explicit false would contradict an end time.
  if (dead_letter_queue) {
    if (settings.dead_letter_exchange || settings.dead_letter_routing_key) {
      throw new Error("Give either a dead-letter queue, or an exchange and a routing key.");
    }
    settings.dead_letter_exchange = "";
    settings.dead_letter_routing_key = dead_letter_queue;
  }
  return { pattern, target, matching, priority: Number(priority), settings };
}

/** @param {string} name
 * @param {Change} change */
async function save(name, change) {
  const { impact } = await change({ validate_only: true });
  return applyOrAsk(previewed(change), impact, name, `Saved ${name}.`);
}

/** @param {Change} change */
function previewed(change) {
  return {
    preview: async () => (await change({ validate_only: true })).impact,
    change: (/** @type {string} */ consent) => change({ consent }),
  };
}

/** @typedef {(how: {validate_only?: boolean, consent?: string}) =>
 *   Promise<{existed: boolean, impact?: Api.PolicyImpact}>} Change */
