// Explains what holds the space of a disk that is short of it.

import { plural, shortName, size } from "./format.js";

/** @import { Sample } from "./statistics.js" */

const LARGEST_TOPICS = 3;
const BLOCKING_TRANSACTION_MS_MIN = 1000; // Most end sooner, and a purge waits that long.

/** Says which queues and topics take most disk space, and what keeps them from freeing it.
 * @param {Sample | undefined} sample */
export function largestTopics(sample) {
  return (sample?.topics ?? [])
    .map((topic) => ({ topic, bytes: topic.stored_bytes - topic.remote_bytes }))
    .filter((it) => it.bytes > 0)
    .sort((a, b) => b.bytes - a.bytes)
    .slice(0, LARGEST_TOPICS)
    .flatMap(({ topic, bytes }) => [
      `${shortName(topic.name)} holds ${size(bytes)}.`,
      ...spaceHolders(topic, sample?.subscriptions.filter((it) => it.topic === topic.name) ?? []),
    ]);
}

/** @param {Api.TopicStatistics} topic
 * @param {Api.SubscriptionStatistics[]} subscriptions */
function* spaceHolders({ name, blocking_transaction: blocking, withheld_records }, subscriptions) {
  if (subscriptions.some((it) => it.is_read_only)) {
    yield "It is a read-only copy, to which retention and purges do not apply.";
    return;
  }
  if (blocking && blocking.age_ms >= BLOCKING_TRANSACTION_MS_MIN) {
    yield `It keeps ${plural(withheld_records, "record")} until transaction ${blocking.transaction_id} ends or is aborted.`;
  }
  if (subscriptions.some((it) => it.dead_letter_wait_reason)) {
    yield "It keeps its waiting dead letters, until those leave or are discarded.";
  }
  if (subscriptions.some((it) => it.known_as === "MQTT session")) {
    yield "It is the backlog of an MQTT session, and is deleted with the session.";
  }
  if (name.endsWith("/mqtt.retained")) {
    yield "It has the retained MQTT messages, which the MQTT page can delete.";
  }
}
