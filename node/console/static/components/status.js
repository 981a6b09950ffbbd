// Summarizes the state of a node, topic, subscription or operation in a badge.

import { count, enumLabel, NONE, size } from "../lib/format.js";
import { DISK_FREE_SHARE_MIN, isMqttSession, isWorkerDown, MQTT_MAPPING } from "../lib/problems.js";
import { badge, bar } from "./page.js";

const RECENT_REMOVAL_MS = 24 * 3_600_000;

/** @param {Api.NodeInfo} node
 * @param {import("../lib/statistics.js").Sample} [sample] */
export function nodeStatus(node, sample) {
  const silent = sample?.unreachable_nodes.some((it) => it.node_id === node.node_id);
  if (node.state === "NODE_STATE_DEAD") return badge("critical", "Down");
  if (node.connection_trouble || silent) return badge("critical", "Unreachable");
  if (node.disk_full) return badge("critical", "Disk full");
  if (node.workers.some(isWorkerDown)) return badge("critical", "Worker down");
  if (node.memory_alarm) return badge("warning", "Low memory");
  return badge(node.state === "NODE_STATE_ACTIVE" ? "good" : "info", enumLabel(node.state));
}

/** @param {Api.WorkerInfo} worker */
export function workerStatus(worker) {
  if (isWorkerDown(worker)) return badge("critical", "Down");
  if (worker.is_retiring) return badge("info", "Retiring");
  return badge(worker.state === "NODE_STATE_ACTIVE" ? "good" : "info", enumLabel(worker.state));
}

/** @param {Api.NodeInfo} node */
export function encryptionStatus({ encryption, disk_total_bytes: hasAnswered }) {
  if (!encryption) return hasAnswered ? badge("neutral", "Not encrypted") : NONE;
  if (encryption.is_complete) return badge("good", "Encrypted");
  if (encryption.converted_percent < 100) {
    return badge("info", `Encrypting, ${encryption.converted_percent}%`);
  }
  return badge("warning", "Clear text remains");
}

/** @param {Api.NodeInfo} node */
export function diskBar({ disk_free_bytes: free, disk_total_bytes: total, disk_full }) {
  if (!total) return NONE;
  const tone = disk_full ? "critical" : free < DISK_FREE_SHARE_MIN * total ? "warning" : "info";
  return bar("Disk space used", 1 - free / total, `${size(free)} free`, tone);
}

/** @param {Api.TopicStatistics | undefined} topic */
export function topicStatus(topic) {
  if (!topic) return NONE;
  const { leaderless_partitions: leaderless, under_replicated_partitions: lagging } = topic;
  if (leaderless) return badge("critical", `${count(leaderless)} without a leader`);
  if (lagging) return badge("warning", `${count(lagging)} under-replicated`);
  if (topic.reported_partitions < topic.partitions) return badge("neutral", "Partly reported");
  return badge("good", "Healthy");
}

/** @param {Api.SubscriptionStatistics | undefined} it */
export function subscriptionStatus(it) {
  if (!it) return NONE;
  if (!it.removed_records) return activityStatus(it);
  const tone = Date.now() - it.last_removed_at_ms < RECENT_REMOVAL_MS ? "warning" : "neutral";
  return [activityStatus(it), " ", badge(tone, `${count(it.removed_records)} removed`)];
}

/** @param {Api.SubscriptionStatistics} it */
function activityStatus(it) {
  if (it.is_unknown) return badge("neutral", "Not reported");
  if (it.is_partial) return badge("neutral", "Partly reported");
  if (it.is_read_only) return badge("neutral", "Copy");
  if (it.dead_letter_wait_reason) return badge("warning", "Dead letters wait");
  if (it.failing_records) return badge("warning", `${count(it.failing_records)} failing`);
  if (it.consumers || it.name === MQTT_MAPPING) return badge("good", "Active");
  const isNeeded = it.backlog_records > it.delayed_records;
  if (isMqttSession(it)) return badge(isNeeded ? "warning" : "neutral", "Offline");
  if (it.polled_partitions) return badge("good", "Polled");
  if (isNeeded && it.is_dead_letter_queue) return badge("warning", "Dead letters");
  return isNeeded ? badge("warning", "No consumers") : badge("neutral", "Idle");
}

/** @param {Api.ConsumerGroupInfo} group */
export function groupStatus({ state }) {
  if (state === "Stable") return badge("good", state);
  return state === "Empty" ? badge("neutral", state) : badge("info", "Rebalancing");
}

/** @param {Api.Operation} operation */
export function operationStatus({ state }) {
  /** @type {Record<string, import("./page.js").Tone>} */
  const tones = { Running: "info", Succeeded: "good", Failed: "critical" };
  return badge(tones[enumLabel(state)] ?? "neutral", enumLabel(state));
}
