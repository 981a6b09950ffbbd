// Summarizes the state of a node, topic, subscription or operation in a badge.

import { limitBadge } from "../actions/delivery-controls.js";
import { count, enumLabel, NONE, size } from "../lib/format.js";
import { badge, bar } from "./page.js";

const RECENT_REMOVAL_MS = 24 * 3_600_000;

/** The badges for kinds of problem, the most important first.
 * @type {[kind: string, tone: import("./page.js").Tone, label: string][]} */
const NODE_BADGES = [
  ["node_down", "critical", "Down"],
  ["node_unreachable", "critical", "Unreachable"],
  ["foreign_node", "critical", "Unreachable"],
  ["empty_node", "critical", "Unreachable"],
  ["disk_full", "critical", "Disk full"],
  ["worker_down", "critical", "Worker down"],
  ["memory_alarm", "warning", "Low memory"],
];

/** @param {Api.NodeInfo} node */
export function nodeStatus(node) {
  const found = NODE_BADGES.find(([kind]) => node.problem_kinds.includes(kind));
  if (found) return badge(found[1], found[2]);
  return badge(node.state === "NODE_STATE_ACTIVE" ? "good" : "info", enumLabel(node.state));
}

/** @param {Api.WorkerInfo} worker */
export function workerStatus(worker) {
  if (worker.state === "NODE_STATE_DEAD" || worker.connection_trouble)
    return badge("critical", "Down");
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
export function diskBar({ disk_free_bytes: free, disk_total_bytes: total, problem_kinds }) {
  if (!total) return NONE;
  const isShort = problem_kinds.includes("disk_low") || problem_kinds.includes("disk_filling");
  const tone = problem_kinds.includes("disk_full") ? "critical" : isShort ? "warning" : "info";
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
  const limit = limitBadge(it.controls);
  const status = limit ? [activityStatus(it), " ", limit] : activityStatus(it);
  if (!it.removed_records) return status;
  const tone = Date.now() - it.last_removed_at_ms < RECENT_REMOVAL_MS ? "warning" : "neutral";
  return [status, " ", badge(tone, `${count(it.removed_records)} removed`)];
}

/** @param {Api.SubscriptionStatistics} it */
function activityStatus(it) {
  if (it.controls?.paused) return badge("warning", "Paused");
  if (it.is_unknown) return badge("neutral", "Not reported");
  if (it.is_partial) return badge("neutral", "Partly reported");
  if (it.is_read_only) return badge("neutral", "Copy");
  /** @param {string} kind */
  const has = (kind) => it.problem_kinds.includes(kind);
  if (has("dead_letters_wait") || it.dead_letter_wait_reason)
    return badge("warning", "Dead letters wait");
  if (has("stream_blocked")) return badge("warning", "Blocked");
  if (has("failing_records")) return badge("warning", `${count(it.failing_records)} failing`);
  if (has("consumers_behind") || has("backlog_grows")) return badge("warning", "Behind");
  if (it.consumers || it.known_as === "MQTT mapping") return badge("good", "Active");
  if (it.known_as === "MQTT session")
    return badge(has("no_consumers") ? "warning" : "neutral", "Offline");
  if (it.polled_partitions) return badge("good", "Polled");
  if (it.is_dead_letter_queue && it.backlog_records) return badge("warning", "Dead letters");
  return has("no_consumers") ? badge("warning", "No consumers") : badge("neutral", "Idle");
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
