// Redrives or discards dead letters.

import { openForm } from "../components/form.js";
import { admin } from "../lib/api.js";
import { asText, fromText, toBase64 } from "../lib/bytes.js";
import { plural, subscriptionLabel, subscriptionName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { failureOf, positionText } from "../lib/records.js";
import { navigate, setParams, traceHref } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { confirmRemoval } from "./impact.js";
import { withProgress } from "./nodes.js";

const WAIT_MS = 4000;

/** @typedef {{source_topic: string, source_subscription: string, reason: string}} Group */

/** Starts a redrive, and returns its operation once it has ended or the time is up. Throws if it
 * has failed.
 * @param {import("../lib/api.js").Sparse<Api.RedriveRequest>} body
 * @param {number} waitMs */
export async function followRedrive(body, waitMs) {
  let { operation } = await admin("Redrive", body);
  const end = performance.now() + waitMs;
  while (operation.state === "OPERATION_STATE_RUNNING" && performance.now() < end) {
    const { operation_id, version } = operation;
    const news = await admin("GetOperation", {
      operation_id,
      known_version: version,
      wait_ms: 1000,
    }).catch(() => undefined);
    if (!news) break;
    operation = news.operation;
  }
  if (!["OPERATION_STATE_RUNNING", "OPERATION_STATE_SUCCEEDED"].includes(operation.state)) {
    throw new Error(
      readable(operation.error?.message || operation.progress) || "The operation was cancelled.",
    );
  }
  return operation;
}

/** Starts a redrive and waits briefly, because most are small and end at once.
 * @param {import("../lib/api.js").Sparse<Api.RedriveRequest>} body */
export async function runRedrive(body) {
  const operation = await followRedrive(body, WAIT_MS);
  if (operation.state === "OPERATION_STATE_RUNNING")
    return withProgress("The operation is running.", { operation });
  if (body.value) return "Replaced the body.";
  if (body.destination_topic)
    return `Moved ${plural(operation.steps_done, "record")}. ${operation.progress}`;
  return `${body.discard ? "Discarded" : "Redrove"} ${plural(operation.steps_done, "dead letter")}. ${operation.progress}`;
}

/** @param {boolean} discard
 * @param {string} what
 * @param {Group} group */
function wording(discard, what, { source_topic, source_subscription }) {
  const submit = discard ? "Discard" : "Redrive";
  const explanation = discard
    ? "Discarded dead letters are deleted without being processed. This cannot be undone."
    : `Redriven records return to ${subscriptionLabel(source_topic, source_subscription)} with their attempts reset. Other consumers of the topic do not see them again.`;
  return { title: `${submit} ${what}`, submit, explanation, danger: discard };
}

/** @param {string} dead_letter_topic
 * @param {Group} group
 * @param {boolean} discard */
export function redriveGroup(dead_letter_topic, group, discard) {
  const { source_topic, source_subscription, reason } = group;
  const words = wording(discard, "all dead letters with this reason", group);
  const explanation = html`<code>${reason}</code><br /><br />${words.explanation} A search or filter does not limit this.`;
  const selection = { dead_letter_topic, reason };
  const redrive = { source_topic, source_subscription, discard, selection };
  if (discard) {
    const confirmName = subscriptionName(source_topic, source_subscription);
    const remove = (/** @type {string} */ consent) => runRedrive({ ...redrive, consent });
    confirmRemoval({ redrive }, { ...words, explanation, confirmName }, remove);
    return;
  }
  openForm({
    ...words,
    explanation,
    fields: [
      {
        name: "records_per_s_max",
        label: "Records per second",
        type: "integer",
        placeholder: "No limit",
      },
    ],
    run: (values) => runRedrive({ ...values, ...redrive }),
  });
}

/** @param {string} dead_letter_topic
 * @param {Group} group
 * @param {import("../lib/records.js").ShownRecord[]} letters They belong to the group.
 * @param {boolean} discard */
export function redriveRecords(dead_letter_topic, group, letters, discard) {
  const failure = failureOf(letters[0]);
  if (!failure) return;
  const origin = {
    source_topic: group.source_topic,
    source_subscription: group.source_subscription,
  };
  const records = letters.map(({ partition, offset }) => ({ partition, offset }));
  openForm({
    ...wording(discard, plural(letters.length, "dead letter"), { ...origin, reason: "" }),
    async run() {
      const message = await runRedrive({
        ...origin,
        discard,
        selection: { dead_letter_topic, records },
      });
      if (letters.length === 1 && !discard && failure.topic)
        navigate(traceHref(failure.topic, failure));
      else setParams({ record: "" });
      return message;
    },
  });
}

/** Redrives all dead letters that stay in a queue, or redrives or discards one of them.
 * @param {string} dead_letter_topic
 * @param {string} kept_by
 * @param {{partition: number, offset: number}} [letter] */
export function redriveKept(dead_letter_topic, kept_by, letter, discard = false) {
  const origin = { source_topic: dead_letter_topic, source_subscription: kept_by, reason: "" };
  const records = letter && [{ partition: letter.partition, offset: letter.offset }];
  const selected = records ? { selection: { dead_letter_topic, records } } : { dead_letter_topic };
  openForm({
    ...wording(discard, letter ? "1 dead letter" : "all dead letters", origin),
    run: () => runRedrive({ ...selected, kept_by, discard }),
  });
}

/** Returns whether a text field would keep the bytes of the record's body. It changes line ends.
 * @param {import("../lib/records.js").ShownRecord | undefined} record
 * @returns {record is import("../lib/records.js").ShownRecord} */
export function isEditable(record) {
  if (!record?.value || record.readable) return false;
  return asText(record.value)?.includes("\r") === false;
}

/** Asks for a record's new body, and sends it with a request that selects this record.
 * @param {import("../lib/records.js").ShownRecord} record
 * @param {string} submit
 * @param {import("../lib/api.js").Sparse<Api.RedriveRequest>} request */
export function editBody(record, submit, request) {
  openForm({
    title: `Edit the body of ${positionText(record)}`,
    explanation:
      "A copy with this body joins the end of the queue, in place of the record. Its key and headers stay the same. Other subscriptions do not receive it.",
    submit,
    fields: [{ name: "body", label: "Body", type: "lines", required: true }],
    initial: { body: record.value ? asText(record.value) : "" },
    run: ({ body }) => runRedrive({ ...request, value: toBase64(fromText(body)) }),
  });
}

/** @param {string} dead_letter_topic
 * @param {import("../lib/records.js").ShownRecord} letter
 * @param {{kept_by: string} | Omit<Group, "reason">} source */
export function redriveEdited(dead_letter_topic, letter, source) {
  const records = [{ partition: letter.partition, offset: letter.offset }];
  editBody(letter, "Redrive", { ...source, selection: { dead_letter_topic, records } });
}
