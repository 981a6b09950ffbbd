// Shows what has become of the messages of a queue or a subscription.

import { redriveKept } from "../actions/redrive.js";
import { discardDeadLetters } from "../actions/subscriptions.js";
import { count, enumLabel, plural, relative, timestamp } from "../lib/format.js";
import { subscriptionHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { badge, button, card, facts } from "./page.js";
import { notice } from "./states.js";
import { numeric, table } from "./table.js";

/** The label and meaning of each cause.
 * @type {Record<Api.RemovalCause, [string, string]>} */
const CAUSES = {
  REMOVAL_CAUSE_UNSPECIFIED: ["Given up", "They were given up before the counting began."],
  REMOVAL_CAUSE_TTL: ["TTL", "Their time to live passed."],
  REMOVAL_CAUSE_LENGTH_LIMIT: ["Length limit", "Newer messages displaced them."],
  REMOVAL_CAUSE_DELIVERY_LIMIT: ["Delivery limit", "They used up their attempts."],
  REMOVAL_CAUSE_REJECTION: ["Rejection", "A consumer rejected them."],
  REMOVAL_CAUSE_RETENTION: ["Retention", "The topic deleted them before they were processed."],
  REMOVAL_CAUSE_PURGE: ["Purge", "The queue or its topic was purged."],
  REMOVAL_CAUSE_SEEK: ["Seek", "A seek skipped them."],
  REMOVAL_CAUSE_CANCELLATION: ["Cancellation", "A client cancelled or deleted them."],
  REMOVAL_CAUSE_DAMAGE: ["Damage", "They could not be read from a damaged disk."],
  REMOVAL_CAUSE_COMPACTION: ["Compaction", "Newer records of their keys replaced them."],
  REMOVAL_CAUSE_REDRIVE: ["Redrive or move", "An operator has sent them to a queue."],
};

/** @param {Api.RemovalCause} cause */
export const causeLabel = (cause) => CAUSES[cause]?.[0] ?? enumLabel(String(cause));

/** @param {Api.MessageAccount | undefined} account
 * @param {string} topic
 * @param {string} subscription It is empty for an exclusive queue. */
export function accountCard(account, topic, subscription) {
  if (!account) return undefined;
  const letters = account.waiting_dead_letters ?? 0;
  const terms = [
    `${count(account.acknowledged)} acknowledged`,
    `${count(account.waiting)} backlog`,
    `${count(account.in_flight - letters)} leased`,
    ...(letters ? [plural(letters, "waiting dead letter")] : []),
    `${count(account.dead_lettered)} dead-lettered`,
    `${count(account.removed)} removed`,
  ];
  const notes = [
    `${timestamp(account.since_ms)}.`,
    account.began_late &&
      "That was an upgrade or a salvage, so messages that left earlier are not included.",
    account.replayed && `Seeks have replayed ${plural(account.replayed, "message")}.`,
    account.filtered && `It has filtered out ${plural(account.filtered, "other record")}.`,
  ];
  return card("Where the messages went", [
    account.unaccounted !== 0 &&
      notice(
        "critical",
        `The counts are off by ${account.unaccounted}. Please report this defect.`,
      ),
    waitingLetters(account, topic, subscription),
    facts({
      Received: html`<strong>${count(account.received)}</strong> = ${terms.join(" + ")}`,
      "Counted since": notes.filter(Boolean).join(" "),
    }),
    account.removed + account.dead_lettered > 0 && causeTable(account),
  ]);
}

/** @param {Api.MessageAccount} account
 * @param {string} topic
 * @param {string} subscription */
function waitingLetters(account, topic, subscription) {
  const { waiting_dead_letters: waiting, dead_letter_wait_reason: reason } = account;
  if (waiting === undefined) return undefined;
  return notice("warning", [
    `${plural(waiting, "dead letter")} cannot leave, because ${reason}. `,
    subscription && [
      html`<a class="button" href=${subscriptionHref(topic, subscription, "records", { state: "dead" })}>Show dead letters</a> `,
      button("Redrive dead letters", () => redriveKept(topic, subscription), {
        allowed: can("ADMIN", topic, subscription),
      }),
      " ",
      button("Discard dead letters", () => discardDeadLetters(topic, subscription, waiting), {
        kind: "destructive",
        allowed: can("ADMIN", topic, subscription),
      }),
    ],
  ]);
}

/** @param {Api.MessageAccount} account */
function causeTable({ removals, dead_letters }) {
  return table({
    label: "Causes",
    prefix: "cause-",
    rows: [
      ...removals.map((it) => ({ ...it, isKept: false })),
      ...dead_letters.map((it) => ({ ...it, isKept: true })),
    ],
    id: (it) => `${it.cause} ${it.isKept}`,
    columns: [
      { label: "Cause", cell: (it) => causeLabel(it.cause) },
      numeric("Messages", (it) => it.messages),
      {
        label: "Outcome",
        cell: (it) => (it.isKept ? badge("info", "Dead-lettered") : badge("warning", "Removed")),
      },
      {
        label: "Last",
        cell: ({ last_at_ms: at }) => html`<time title=${timestamp(at)}>${relative(at)}</time>`,
      },
      { label: "Meaning", kind: "wide", cell: (it) => CAUSES[it.cause]?.[1] },
    ],
  });
}
