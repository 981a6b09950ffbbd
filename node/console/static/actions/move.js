// Moves the waiting records or kept dead letters of a queue to another queue, or replaces a body.

import { openForm } from "../components/form.js";
import { admin, policies } from "../lib/api.js";
import { plural, subscriptionLabel, subscriptionName } from "../lib/format.js";
import { findDestination, findSubscription, QUEUE_SUBSCRIPTION } from "../lib/names.js";
import { positionText } from "../lib/records.js";
import { editBody, followRedrive, runRedrive } from "./redrive.js";

/** @import { Field, Values } from "../components/form.js" */
/** @import { Sparse } from "../lib/api.js" */
/** @typedef {{topic: string, subscription: string}} Queue */
/** @typedef {Queue & Sparse<Api.BrowseRecordsRequest>} List */
/** @typedef {import("../lib/records.js").Position} Position */
/** @typedef {Sparse<Api.RedriveRequest>} Request */

const SELECTED_MAX = 1000; // in one request
/** @type {Api.RecordState[]} */
const MOVABLE = ["RECORD_STATE_WAITING", "RECORD_STATE_DELAYED"];

/** @type {Field[]} */
const DESTINATION = [
  { name: "topic", label: "Destination queue or topic", required: true },
  { name: "subscription", label: "Its subscription", placeholder: QUEUE_SUBSCRIPTION },
];
/** @type {Field[]} */
const LIMITS = [
  { name: "filter", label: "Filter", placeholder: "All records" },
  { name: "max_records", label: "At most", type: "integer", placeholder: "No limit" },
];

/** @param {List} list */
const hasDeadLetters = ({ states }) => states?.includes("RECORD_STATE_DEAD_LETTERING");

/** @param {List} list
 * @param {Position[]} [positions] Without them, the request is for the whole queue. */
function moveOf(list, positions) {
  const { topic: dead_letter_topic, subscription } = list;
  const records = positions?.map(({ partition, offset }) => ({ partition, offset }));
  const selected = records ? { selection: { dead_letter_topic, records } } : { dead_letter_topic };
  const source = hasDeadLetters(list)
    ? { kept_by: subscription }
    : { subscription, moves_backlog: true };
  return { ...selected, ...source };
}

/** @param {Queue} queue
 * @param {Values} typed */
async function destinationOf(queue, { topic, subscription = QUEUE_SUBSCRIPTION }) {
  return {
    destination_topic: await findDestination(topic, queue.topic),
    destination_subscription: await findSubscription(subscription),
  };
}

/** @param {Queue} queue */
function effectOf({ topic, subscription }) {
  return `Moved records leave only ${subscriptionName(topic, subscription)}, and join the end of the destination.`;
}

/** @param {Queue} queue
 * @param {Position} record */
export function moveRecord(queue, record) {
  openForm({
    title: `Move record ${positionText(record)}`,
    explanation: effectOf(queue),
    submit: "Move",
    fields: DESTINATION,
    run: async (typed) =>
      runRedrive({ ...moveOf(queue, [record]), ...(await destinationOf(queue, typed)) }),
  });
}

/** Moves the records of all pages of a list, once the user has seen their number.
 * @param {List} list
 * @param {boolean} failingOnly
 * @param {string} [filter] The form begins with it. */
export function moveList(list, failingOnly, filter) {
  const spared = hasDeadLetters(list) ? "" : " Dead letters and those that a consumer holds stay.";
  openForm({
    title: "Move records",
    explanation: `This moves the records on all pages of the list. ${effectOf(list)}${spared}`,
    submit: "Move",
    initial: { filter },
    fields: [...DESTINATION, ...LIMITS],
    async run(typed) {
      const destination = await destinationOf(list, typed);
      const requests = await requestsFor(list, failingOnly, typed);
      await confirmMove(requests.map((it) => ({ ...it, ...destination })));
      return undefined;
    },
  });
}

/** A request cannot name a state, a partition or a start, so such a list is moved by positions.
 * @param {List} list
 * @param {boolean} failingOnly
 * @param {Values} limits
 * @returns {Promise<Request[]>} */
async function requestsFor(list, failingOnly, { filter, max_records }) {
  const hasOneState = failingOnly || (list.states && !hasDeadLetters(list));
  if (!hasOneState && list.partition === undefined && !list.start)
    return [{ ...moveOf(list), filter, max_records }];
  const positions = await positionsIn({ ...list, filter }, failingOnly, max_records || Infinity);
  const requests = [];
  while (positions.length) requests.push(moveOf(list, positions.splice(0, SELECTED_MAX)));
  return requests;
}

/** @param {List} list
 * @param {boolean} failingOnly
 * @param {number} countMax */
async function positionsIn(list, failingOnly, countMax) {
  const request = { ...list, states: list.states ?? MOVABLE, page_size: SELECTED_MAX };
  /** @type {Position[]} */
  const positions = [];
  let page_token = "";
  do {
    const page = await admin("BrowseRecords", { ...request, page_token });
    for (const { partition, offset, failed_attempts } of page.search?.matches ?? page.records)
      if (failed_attempts || !failingOnly) positions.push({ partition, offset });
    page_token = page.next_page_token;
  } while (page_token && positions.length < countMax);
  return positions.slice(0, countMax);
}

/** Shows how many records the requests would move. They then move no others.
 * @param {Request[]} requests */
async function confirmMove(requests) {
  /** @type {Request[]} */
  const counted = [];
  let total = 0;
  let bound = "";
  for (const redrive of requests) {
    const { impact } = await policies("PreviewRemoval", { redrive });
    if (impact.deleted_messages) counted.push({ ...redrive, consent: impact.consent });
    if (impact.resources.some((it) => it.is_upper_bound)) bound = "up to ";
    total += impact.deleted_messages;
  }
  if (!total) throw new Error("No record of this list can be moved.");
  const [{ kept_by, destination_topic = "", destination_subscription = "" }] = counted;
  const records = plural(total, kept_by ? "dead letter" : "record");
  openForm({
    isPreview: true,
    title: "Check this move",
    explanation: `It moves ${bound}${records} to ${subscriptionLabel(destination_topic, destination_subscription)}.`,
    submit: "Move",
    run: () => (counted.length === 1 ? runRedrive(counted[0]) : runInTurn(counted)),
  });
}

/** @param {Request[]} requests */
async function runInTurn(requests) {
  let moved = 0;
  try {
    for (const request of requests) moved += (await followRedrive(request, Infinity)).steps_done;
  } catch (error) {
    if (moved && error instanceof Error)
      error.message = `After ${plural(moved, "record")} had moved: ${error.message}`;
    throw error;
  }
  return `Moved ${plural(moved, "record")}.`;
}

/** @param {Queue} queue
 * @param {import("../lib/records.js").ShownRecord} record */
export function replaceBody(queue, record) {
  const { topic: destination_topic, subscription: destination_subscription } = queue;
  editBody(record, "Replace", {
    ...moveOf(queue, [record]),
    destination_topic,
    destination_subscription,
  });
}
