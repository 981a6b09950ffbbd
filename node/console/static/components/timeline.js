// Shows what each subscription has done with a record, in order of time.

import {
  duration,
  enumLabel,
  plural,
  shortName,
  subscriptionName,
  timestamp,
} from "../lib/format.js";
import { readable } from "../lib/names.js";
import { positionText } from "../lib/records.js";
import { href, subscriptionHref, traceHref, transactionHref } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { causeLabel } from "./account.js";
import { icon } from "./icon.js";
import { badge, card, code, link } from "./page.js";

/** @import { Content } from "../lib/ui.js" */
/** @import { Tone } from "./page.js" */
/** @typedef {{tone: Tone, symbol: import("./icon.js").IconName, title: Content, at?: number, details?: Content}} Step */

/** The tone, label and meaning of each state.
 * @type {Record<Api.TraceState, [Tone, string, string]>} */
const STATES = {
  TRACE_STATE_UNSPECIFIED: ["neutral", "Unknown", ""],
  TRACE_STATE_WAITING: ["warning", "Waiting", ""],
  TRACE_STATE_LEASED: ["info", "Leased", ""],
  TRACE_STATE_DEAD_LETTERING: ["critical", "Given up", "It is still in its queue."],
  TRACE_STATE_DEAD_LETTERED: ["critical", "Dead-lettered", ""],
  TRACE_STATE_REDRIVEN: ["info", "Redriven", ""],
  TRACE_STATE_SETTLED: ["good", "Settled", "The queue has finished with it."],
  TRACE_STATE_PASSED: ["good", "Consumed", "The committed position has passed it."],
  TRACE_STATE_FILTERED_OUT: ["neutral", "Filtered out", "The filter excludes it."],
  TRACE_STATE_NOT_ADDRESSED: ["neutral", "Not addressed", "It was redriven to another queue."],
  TRACE_STATE_BEFORE_START: ["neutral", "Before the start", "Delivery started after it."],
  TRACE_STATE_DELETED: ["neutral", "Deleted", "The record is no longer stored."],
  TRACE_STATE_ABORTED: [
    "neutral",
    "Aborted",
    "Its transaction was aborted, so it was never delivered.",
  ],
  TRACE_STATE_PREPARED: ["info", "Settled in an open transaction", ""],
};

/** @param {Api.DeliveryTrace | undefined} delivery
 * @returns {[Tone, string, string]} */
function stateOf(delivery) {
  const { state = "TRACE_STATE_UNSPECIFIED", removal_cause: cause } = delivery ?? {};
  if (cause === "REMOVAL_CAUSE_REDRIVE") return ["info", "Redriven or moved", ""];
  if (cause && state !== "TRACE_STATE_DEAD_LETTERED") {
    return ["warning", `Removed: ${causeLabel(cause)}`, ""];
  }
  return STATES[state] ?? STATES.TRACE_STATE_UNSPECIFIED;
}

/** @param {Api.SubscriptionTrace} subscription */
export function stateBadge({ deliveries }) {
  const [tone, label] = stateOf(deliveries.at(-1));
  return badge(tone, label);
}

/** @param {Api.RecordTrace} trace
 * @param {Api.SubscriptionTrace} subscription */
export function timeline(trace, subscription) {
  const steps = subscription.deliveries.flatMap((delivery, index) => [
    ...stepsOf(trace, subscription.name, delivery, index > 0),
  ]);
  const items = steps.map(
    ({ tone, symbol, title, at, details }) =>
      html`<li class=${tone}>
        ${icon(symbol)}
        <div>
          <div class="row spread"><strong>${title}</strong>${at ? html`<time>${timestamp(at, true)}</time>` : ""}</div>
          ${details}
        </div>
      </li>`,
  );
  return card(
    subscriptionName(trace.topic, subscription.name),
    html`<ol class="timeline">${items}</ol>`,
    [
      link(
        subscriptionHref(trace.topic, subscription.name),
        `View ${enumLabel(subscription.kind).toLowerCase()}`,
      ),
      stateBadge(subscription),
    ],
  );
}

/** @param {Content} text */
const note = (text) => text && html`<p class="muted">${text}</p>`;

/** @param {Api.RecordTrace} trace
 * @param {string} name
 * @param {Api.DeliveryTrace} delivery
 * @param {boolean} isCopy
 * @returns {Generator<Step>} */
function* stepsOf(trace, name, delivery, isCopy) {
  const [topic, partition] = [trace.topic, delivery.partition ?? trace.partition];
  const { attempts, dead_letter: letter, holder, state, offset } = delivery;
  const stored = `${isCopy ? "Redriven as" : "Stored at"} ${positionText({ partition, offset })}`;
  yield {
    tone: "info",
    symbol: isCopy ? "operations" : "topics",
    title: stored,
    at: delivery.append_time_ms,
  };
  const unlisted = Math.max(0, (delivery.failed_attempts ?? 0) - attempts.length);
  if (unlisted) {
    yield {
      tone: "warning",
      symbol: "warning",
      title: plural(unlisted, "failed attempt"),
      details: note("Their times and reasons were not kept."),
    };
  }
  for (const [index, { at_ms, reason }] of attempts.entries()) {
    yield {
      tone: "warning",
      symbol: "warning",
      title: `Attempt ${unlisted + index + 1} failed`,
      at: at_ms,
      details: reason && html`<pre>${reason}</pre>`,
    };
  }
  const notes = delivery.notes.map(readable).map(note);
  const endsAsLetter =
    letter && (state === "TRACE_STATE_DEAD_LETTERED" || state === "TRACE_STATE_REDRIVEN");
  if (letter) {
    const params = {
      source: topic,
      subscription: name,
      reason: letter.reason,
      record: letter.position && positionText(letter.position),
    };
    const isThere = state === "TRACE_STATE_DEAD_LETTERED" && letter.position;
    const details = [
      letter.reason &&
        letter.reason !== attempts.at(-1)?.reason &&
        html`<pre>${letter.reason}</pre>`,
      isThere &&
        html`<p>${link(href(["dead-letters", letter.topic], params), "Inspect and redrive the dead letter")}</p>`,
      endsAsLetter && notes,
    ];
    yield {
      tone: "critical",
      symbol: "dead-letters",
      title: letter.topic ? `Dead-lettered to ${shortName(letter.topic)}` : "Given up",
      at: letter.at_ms,
      details,
    };
  }
  if (endsAsLetter) return;
  const [tone, title, meaning] = stateOf(delivery);
  const waits = delivery.waits.map(
    ({ message, behind_offset: behind, transaction_id: id }) =>
      html`<p>${readable(message)} ${behind !== undefined && link(traceHref(topic, { partition, offset: behind }), "Trace that record")}${id && link(transactionHref(id), "View transaction")}</p>`,
  );
  const held =
    holder &&
    html`<p>
      Held by ${link(subscriptionHref(topic, name, "consumers"), holder.consumer_name || "an unnamed consumer")} in session ${code(holder.session_id)}${holder.remaining_ms === undefined ? "" : ` for another ${duration(holder.remaining_ms)}`}.
    </p>`;
  const symbol = tone === "good" ? "good" : tone === "neutral" ? "info" : "waiting";
  yield { tone, symbol, title, details: [note(!notes.length && meaning), held, waits, notes] };
}
