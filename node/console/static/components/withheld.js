// Names the open transaction that holds back a topic.

import { duration, plural } from "../lib/format.js";
import { transactionHref } from "../lib/router.js";
import { latest } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { link } from "./page.js";
import { notice } from "./states.js";

// Shorter transactions are normal, and have ended before anybody could follow the link.
const SHOWN_FROM_MS = 2000;

/** @param {string} id */
export function transactionLink(id) {
  return link(transactionHref(id), id);
}

/** @param {import("../lib/statistics.js").Sample[] | undefined} samples Those of one topic. */
export function withheldNotice(samples) {
  const topic = samples && latest(samples).topics[0];
  const blocking = topic?.blocking_transaction;
  if (!topic || !blocking || blocking.age_ms < SHOWN_FROM_MS) return null;
  return notice(
    "warning",
    html`Transaction ${transactionLink(blocking.transaction_id)} has held back partition ${blocking.partition} for ${duration(blocking.age_ms)}. Open transactions keep ${plural(topic.withheld_records, "record")} from consumers.`,
  );
}
