// Moves a subscription or a consumer group to an offset, a time or either end.

import { openForm } from "../components/form.js";
import { admin } from "../lib/api.js";
import { count, plural, shortName, subscriptionName } from "../lib/format.js";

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

/** @param {{topic: string, subscription: string, subscription_id?: string}} target
 * @param {Values} values */
async function seek(target, values) {
  const partitions = values.partition === undefined ? [] : [{ partition: values.partition }];
  return (await admin("Seek", { ...target, start: startOf(values), partitions })).positions;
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
    run: async (values) =>
      moved(label, await seek({ topic, subscription: name, subscription_id }, values)),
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
      const positions = [];
      for (const topic of values.topic ? [values.topic] : topics)
        positions.push(...(await seek({ topic, subscription }, values)));
      return moved(name, positions);
    },
  });
}
