// Moves a subscription or a consumer group to an offset, a time or either end.

import { openForm } from "../components/form.js";
import { admin, policies } from "../lib/api.js";
import { count, plural, shortName, subscriptionName } from "../lib/format.js";
import { askForConsent } from "./impact.js";

/** @import { Field, Values } from "../components/form.js" */

/** @param {string} label
 * @param {Record<string, string>} others The choices besides a time.
 * @returns {Field[]} */
export function startFields(label, others) {
  return [
    { name: "start", label, options: { ...others, time: "A point in time" } },
    {
      name: "time",
      label: "Local time",
      type: "datetime-local",
      required: true,
      applies: (it) => it.start === "time",
    },
  ];
}

/** @param {Values} values */
export function startOf({ start, time, offset }) {
  return { time: { time_ms: time }, offset: { offset } }[String(start)] ?? { [start]: {} };
}

/** @type {Field[]} */
const FIELDS = [
  ...startFields("Move to", {
    earliest: "The oldest record",
    latest: "The end",
    offset: "An offset",
  }),
  {
    name: "offset",
    label: "Offset",
    type: "integer",
    required: true,
    help: "Each partition has offsets of its own.",
    applies: (it) => it.start === "offset",
  },
  { name: "partition", label: "Partition", type: "integer", placeholder: "All" },
];

/** Moves subscriptions, and asks first if that would skip records.
 * @param {string} name
 * @param {{topic: string, subscription: string, subscription_id?: string}[]} targets
 * @param {Values} values */
async function seekOrAsk(name, targets, values) {
  const partitions = values.partition === undefined ? [] : [{ partition: values.partition }];
  const seeks = targets.map((target) => ({ ...target, start: startOf(values), partitions }));
  /** @type {import("./impact.js").Action} */
  const action = {
    preview: () =>
      Promise.all(seeks.map(async (seek) => (await policies("PreviewRemoval", { seek })).impact)),
    async run(consents) {
      const positions = [];
      for (const [index, seek] of seeks.entries())
        positions.push(...(await admin("Seek", { ...seek, consent: consents[index] })).positions);
      return moved(name, positions);
    },
  };
  const impacts = await action.preview();
  if (!impacts.some((it) => it.may_delete_data)) return action.run(impacts.map((it) => it.consent));
  const wording = {
    title: "This seek skips records",
    explanation: `${name} does not receive them. They stay in the topic for others.`,
    submit: "Skip",
    danger: true,
  };
  askForConsent(wording, action, impacts);
  return undefined;
}

/** @param {string} name
 * @param {Api.PartitionPosition[]} positions */
function moved(name, positions) {
  return positions.length === 1
    ? `Moved ${name} to offset ${count(positions[0].position)}.`
    : `Moved ${name} in ${plural(positions.length, "partition")}.`;
}

/** @param {Api.SubscriptionInfo} subscription */
export function seekSubscription({ topic, name, subscription_id }) {
  const label = subscriptionName(topic, name);
  openForm({
    title: `Seek ${label}`,
    explanation:
      "Records before the new position are skipped, and those after it are delivered again if they are still stored. Consumers lose what they hold.",
    fields: FIELDS,
    confirmName: label,
    submit: "Seek",
    danger: true,
    run: (values) => seekOrAsk(label, [{ topic, subscription: name, subscription_id }], values),
  });
}

/** @param {Api.ConsumerGroupInfo} group */
export function seekGroup({ name, subscription, topics, state }) {
  const options = {
    ...(topics.length > 1 && { "": "All topics" }),
    ...Object.fromEntries(topics.map((it) => [it, shortName(it)])),
  };
  openForm({
    title: `Seek ${name}`,
    explanation:
      "This replaces the committed offsets. Stop the members that read the topic first. They continue from the new position.",
    fields: [{ name: "topic", label: "Topic", options }, ...FIELDS],
    confirmName: name,
    submit: "Seek",
    danger: true,
    async run(values) {
      if (!values.topic && state !== "Empty") throw new Error("Stop the group's members first.");
      if (!values.topic && (values.start === "offset" || values.partition !== undefined))
        throw new Error("Choose a topic for an offset or a partition.");
      const chosen = values.topic ? [values.topic] : topics;
      const targets = chosen.map((topic) => ({ topic, subscription }));
      return seekOrAsk(name, targets, values);
    },
  });
}
