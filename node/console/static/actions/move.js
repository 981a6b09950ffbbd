// Moves the waiting records of a queue to another queue, or replaces the body of one.

import { openForm } from "../components/form.js";
import { subscriptionName } from "../lib/format.js";
import { findSubscription, findTopic } from "../lib/names.js";
import { positionText } from "../lib/records.js";
import { editBody, runRedrive } from "./redrive.js";

/** @typedef {{topic: string, subscription: string}} Queue */
/** @typedef {import("../lib/records.js").Position} Position */

/** @param {Queue} queue
 * @param {Position} [record] Without it, the request is for the whole backlog. */
function moveOf({ topic: dead_letter_topic, subscription }, record) {
  const records = record && [{ partition: record.partition, offset: record.offset }];
  const selected = records ? { selection: { dead_letter_topic, records } } : { dead_letter_topic };
  return { ...selected, subscription, moves_backlog: true };
}

/** @param {Queue} queue
 * @param {Position} [record] Without it, the form asks which records to move.
 * @param {string} [filter] The form then begins with this filter. */
export function moveRecords(queue, record, filter) {
  /** @type {import("../components/form.js").Field[]} */
  const limits = [
    { name: "filter", label: "Filter", placeholder: "All records" },
    { name: "max_records", label: "At most", type: "integer", placeholder: "No limit" },
  ];
  openForm({
    title: record ? `Move record ${positionText(record)}` : "Move records",
    explanation: `Moved records leave only ${subscriptionName(queue.topic, queue.subscription)}, and join the end of the destination. Those that a consumer holds stay.`,
    submit: "Move",
    initial: { filter },
    fields: [
      { name: "topic", label: "Destination queue or topic", required: true },
      { name: "subscription", label: "Its subscription", placeholder: "queue" },
      ...(record ? [] : limits),
    ],
    run: async ({ topic, subscription = "queue", ...chosen }) =>
      runRedrive({
        ...moveOf(queue, record),
        ...chosen,
        destination_topic: await findTopic(topic, new AbortController().signal),
        destination_subscription: await findSubscription(subscription),
      }),
  });
}

/** @param {Queue} queue
 * @param {import("../lib/records.js").ShownRecord} record */
export function replaceBody(queue, record) {
  const { topic: destination_topic, subscription: destination_subscription } = queue;
  editBody(record, "Replace", {
    ...moveOf(queue, record),
    destination_topic,
    destination_subscription,
  });
}
