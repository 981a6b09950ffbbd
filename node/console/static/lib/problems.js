// Decides what is wrong and what to do about it. The rules follow `quorumq cluster health` and
// deploy/alerts.yml.

import {
  count,
  duration,
  enumLabel,
  plural,
  shortName,
  size,
  subscriptionLabel,
} from "./format.js";
import { readable } from "./names.js";
import { href, subscriptionHref, topicHref, transactionHref } from "./router.js";
import { latest, subscriptionIn } from "./statistics.js";

/** @import { Sample } from "./statistics.js" */
/** @typedef {object} Problem
 * @property {"critical" | "warning"} tone
 * @property {string} title
 * @property {string} advice
 * @property {string} action The label of the link.
 * @property {string} link */

const CLOCK_SKEW_MS_MAX = 500;
export const DISK_FREE_SHARE_MIN = 0.1;
const DISK_FILLING_MS_MAX = 6 * 3_600_000;
const LARGEST_TOPICS = 3;
const UNSETTLED_MS_MAX = 30 * 60_000;
const TRANSACTION_MS_MAX = 120_000;
const BLOCKING_TRANSACTION_MS_MIN = 1000; // Most end sooner, and a purge waits that long.
export const MIRROR_LAG_MS_MAX = 60_000;
const GROWTH_WINDOW_MS = 60_000;
const GROWTH_SPAN_MS_MIN = 10_000;
const GROWTH_RECORDS_MIN = 100;
const FAILED_OPERATION_AGE_MS_MAX = 3_600_000;
const WAITS = "waits: "; // begins the progress of an operation that needs the operator

/** Returns all problems, the critical ones first.
 * @param {Sample[]} samples
 * @param {Api.GetClusterResponse | undefined} cluster
 * @param {Api.Operation[]} operations
 * @param {Api.Mirror[]} mirrors */
export function problemsOf(samples, cluster, operations, mirrors) {
  const sample = latest(samples);
  return [
    ...(cluster ? clusterProblems(cluster, sample) : []),
    ...(cluster ? ownershipProblems(cluster) : []),
    ...replicationProblems(sample),
    ...sample.topics.flatMap((topic) => [
      ...transactionProblems(topic),
      ...deadLetterProblems(topic),
    ]),
    ...sample.subscriptions.flatMap((it) => [...subscriptionProblems(it, samples)]),
    ...mirrors.flatMap((it) => [...mirrorProblems(it)]),
    ...waitingOperationProblems(operations),
    ...operationProblems(operations, sample.now_ms),
  ].sort((a, b) => Number(b.tone === "critical") - Number(a.tone === "critical"));
}

/** @param {Api.Mirror} mirror */
function* mirrorProblems({ name, state, problems: [first], notices, lag_ms }) {
  const problem = leadingTo("View mirror", href(["mirrors", name]));
  if (state === "MIRROR_STATE_PAUSED") {
    yield problem("warning", `Mirror ${name} is paused`, "It copies nothing until it is resumed.");
  } else if (state === "MIRROR_STATE_HANDED_OVER" && notices.some((it) => it.subject)) {
    const advice = "The topics that it has copied are read-only here.";
    yield problem("warning", `The standby ${name} has taken over`, advice);
  } else if (first) {
    const cause = first.subject ? `${first.subject}: ${first.message}` : first.message;
    yield problem("critical", `Mirror ${name} has stopped`, cause);
  } else if (lag_ms > MIRROR_LAG_MS_MAX) {
    const advice = "A forced promotion would lose that much.";
    yield problem("warning", `Mirror ${name} is ${duration(lag_ms)} behind`, advice);
  }
}

/** @param {Api.TopicStatistics} topic */
function* transactionProblems({ name, blocking_transaction: blocking }) {
  if (blocking && blocking.age_ms > TRANSACTION_MS_MAX) {
    yield leadingTo("View transaction", transactionHref(blocking.transaction_id))(
      "warning",
      `A transaction has held back ${shortName(name)} for ${duration(blocking.age_ms)}`,
      "Consumers get nothing behind its first record. Abort it if its producer is gone.",
    );
  }
}

/** @param {string} action
 * @param {string} link
 * @returns {(tone: Problem["tone"], title: string, advice: string) => Problem} */
function leadingTo(action, link) {
  return (tone, title, advice) => ({ tone, title, advice, action, link });
}

/** @param {Api.GetClusterResponse} cluster
 * @param {Sample} sample */
function* clusterProblems(cluster, sample) {
  if (!cluster.controller) {
    yield leadingTo("View nodes", href(["nodes"]))(
      "critical",
      "The controller has no leader",
      `Most nodes are down, or node ${cluster.answering_node_id} is cut off from them. Start the missing nodes and check the network. Until then, topics and users cannot be changed. If the nodes are lost for good, preview a recovery with quorumq cluster recover --all --dry-run.`,
    );
  }
  if (cluster.clock_jump_ms) yield clockJumpProblem(cluster);
  for (const node of cluster.nodes) yield* nodeProblems(node, sample);
  if (cluster.fragile_topic_count) yield fragileTopicsProblem(cluster);
}

/** @param {Api.GetClusterResponse} cluster */
function clockJumpProblem({ clock_jump_ms: jumpMs, clock_jump_may_be_downtime: mayBeDowntime }) {
  const problem = leadingTo("View nodes", href(["nodes"]));
  if (jumpMs < 0) {
    const advice = "Correct them if they are wrong. Otherwise the cluster follows within a minute.";
    return problem("warning", `The clocks jumped back by ${duration(-jumpMs)}`, advice);
  }
  const cause = mayBeDowntime ? ", or the cluster was down that long" : "";
  return problem(
    mayBeDowntime ? "warning" : "critical",
    `The clocks jumped forward by ${duration(jumpMs)}${cause}`,
    "Correct them now if they are wrong. After a grace period, 10 minutes by default, retention and expiry delete data by the new time.",
  );
}

/** @param {Api.GetClusterResponse} cluster */
function fragileTopicsProblem({ fragile_topic_count: total, fragile_topics: names, nodes }) {
  const isShared = total === 1 && names[0] === "$internal/shared";
  const only = total === 1 && !isShared ? names[0] : undefined;
  const several = isShared ? "The shared queues and streams" : plural(total, "topic");
  const problem = only
    ? leadingTo("View settings", topicHref(only, "settings"))
    : leadingTo("View topics", href(["topics"], { sort: "Replicas" }));
  const staying = nodes.filter((it) => !it.state.startsWith("NODE_STATE_DRAIN"));
  const remedy = staying.length > 2 ? "Raise the replicas to 3." : "Add a third node.";
  return problem(
    "warning",
    `${only ? shortName(only) : several} cannot survive the failure of a node`,
    `A majority of the replicas must be up, so 1 or 2 replicas tolerate no failure. ${remedy}`,
  );
}

/** @param {Api.WorkerInfo} worker */
export function isWorkerDown(worker) {
  return worker.state === "NODE_STATE_DEAD" || Boolean(worker.connection_trouble);
}

/** Says which queues and topics take most disk space, and what keeps them from freeing it.
 * @param {Sample | undefined} sample */
function largestTopics(sample) {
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
    yield "It keeps the batches of its waiting dead letters, until those leave or are discarded.";
  }
  if (subscriptions.some(isMqttSession)) {
    yield "It is the backlog of an MQTT session, and is deleted with the session.";
  }
  if (name.endsWith("/mqtt.retained")) {
    yield "It has the retained MQTT messages, which the MQTT page can delete.";
  }
}

/** @param {Api.NodeInfo} node
 * @param {Sample | undefined} sample */
function* diskProblems(node, sample) {
  const problem = leadingTo("View node", href(["nodes", node.node_id]));
  const name = `Node ${node.node_id}`;
  const pinned = `It keeps ${size(node.disk_pinned_bytes)} of deleted data until a backup, a mirror or a catch-up has copied it.`;
  const advice = [
    `It has ${size(node.disk_free_bytes)} free.`,
    ...(node.disk_pinned_bytes ? [pinned] : []),
    ...largestTopics(sample),
    "Consume or purge a backlog, lower a retention, or add space. quorumq cluster health names the commands.",
  ].join(" ");
  const fullInMs = node.disk_full_in_ms ?? Infinity;
  if (node.disk_full) {
    yield problem("critical", `${name} rejects records because its disk is full`, advice);
  } else if (fullInMs < DISK_FILLING_MS_MAX) {
    yield problem("warning", `${name}'s disk will be full in ${duration(fullInMs)}`, advice);
  } else if (node.disk_free_bytes < DISK_FREE_SHARE_MIN * node.disk_total_bytes) {
    yield problem("warning", `${name} is low on disk space`, advice);
  }
  const waiting = node.transfers?.awaiting_space;
  if (waiting) {
    yield problem(
      "warning",
      `${name} lacks the disk space to catch up on ${plural(waiting.waiting_partitions, "partition")}`,
      `It has ${size(waiting.total_bytes)} to copy. Free some space, enlarge the disk, or run quorumq cluster move-replica.`,
    );
  }
}

/** @param {Api.NodeInfo} node
 * @param {Sample | undefined} sample */
export function* nodeProblems(node, sample) {
  const problem = leadingTo("View node", href(["nodes", node.node_id]));
  const name = `Node ${node.node_id}`;
  const silent = sample?.unreachable_nodes.find((it) => it.node_id === node.node_id);
  if (typeof node.foreign_cluster_id === "string") {
    const which = node.foreign_cluster_id
      ? `cluster ${node.foreign_cluster_id}`
      : "another cluster";
    const advice = `The node at ${node.peer_endpoint} belongs to ${which}, and records sent there do not reach this one. Stop it, and start it with its own or an empty data directory.`;
    yield problem("critical", `Another cluster answers in place of node ${node.node_id}`, advice);
    return;
  }
  if (node.has_empty_successor) {
    const advice = "It waits to rejoin the cluster. Its log says what it waits for.";
    yield problem("critical", `${name} has an empty data directory`, advice);
    return;
  }
  if (node.state === "NODE_STATE_DEAD") {
    const silence = `It has been silent for ${duration(node.silent_ms)}.`;
    const advice = node.warnings.length
      ? `${name}: ${node.warnings.join("; ")}.`
      : `${silence} Start it again. If its disk is lost and most nodes are running, remove it.`;
    yield problem("critical", `${name} is down`, advice);
    return;
  }
  for (const text of node.warnings) {
    yield problem("warning", `${name} reports a warning`, `${name}: ${text}.`);
  }
  if (node.lists_no_peers) {
    const advice =
      "If it loses its disk while the others are down, it founds a second cluster. List all nodes in its peers setting and restart it.";
    yield problem("warning", `${name} has no other node in its peers`, advice);
  }
  if (node.salvaged_replicas) {
    const advice = "If they have no leader, see quorumq cluster recover --all --dry-run.";
    yield problem("critical", `${name} has replicas from a damaged or restored disk`, advice);
  }
  for (const aside of node.set_aside) {
    const heading = aside.is_salvaged ? "The salvage found" : "Findings";
    const found = aside.findings.length ? ` ${heading}: ${aside.findings.join("; ")}.` : "";
    const advice = `${aside.path} holds ${size(aside.size_bytes)} (${aside.reason}).${found} Delete it with quorumq cluster delete-set-aside ${node.node_id}.`;
    yield problem("warning", `${name} has set damaged data aside`, advice);
  }
  if (node.connection_trouble || silent) {
    const cause = node.connection_trouble || silent?.message;
    const advice = `Check that it runs and can be reached at ${node.peer_endpoint} (${cause}).`;
    yield problem("critical", `${name} does not answer`, advice);
  } else {
    for (const worker of node.workers.filter(isWorkerDown)) {
      const cause = worker.connection_trouble || `silent for ${duration(worker.silent_ms)}`;
      const advice = `The node's other workers keep serving, and it restarts this one (${cause}). Its log has the cause.`;
      yield problem("critical", `Worker ${worker.worker} of node ${node.node_id} is down`, advice);
    }
  }
  yield* storageProblems(node);
  if (node.memory_full) {
    const advice = `It uses ${size(node.memory_used_bytes)} of ${size(node.memory_limit_bytes)}. Consume or purge a backlog, or raise memory_limit.`;
    yield problem("critical", `${name} blocks publishers at its memory limit`, advice);
  } else if (node.memory_alarm) {
    const advice = `It uses ${size(node.memory_used_bytes)} of ${size(node.memory_limit_bytes)}, slows publishers and does not read ahead. Raise memory_limit, or move clients to other nodes.`;
    yield problem("warning", `${name} is near its memory limit`, advice);
  }
  yield* diskProblems(node, sample);
  if (node.state === "NODE_STATE_ACTIVE" && Math.abs(node.clock_skew_ms) > CLOCK_SKEW_MS_MAX) {
    const title = `${name}'s clock is ${duration(Math.abs(node.clock_skew_ms))} off`;
    yield problem(
      "warning",
      title,
      "Delays and expiry depend on it. Check its time synchronization.",
    );
  }
}

/** @param {Api.GetClusterResponse} cluster */
function* ownershipProblems({ nodes }) {
  const node = nodes.find((it) => it.remote_ownership_problem);
  if (node) {
    const problem = leadingTo("View node", href(["nodes", node.node_id]));
    const advice = `It offloads and deletes nothing, because ${node.remote_ownership_problem}.`;
    yield problem("critical", "The cluster does not own its remote store", advice);
  }
}

/** @param {Api.NodeInfo} node */
function* storageProblems(node) {
  const { node_id, has_remote_store, remote_store_problem, damaged_remote_objects, encryption } =
    node;
  const problem = leadingTo("View node", href(["nodes", node_id]));
  const name = `Node ${node_id}`;
  if (remote_store_problem && !has_remote_store) {
    yield problem("warning", `${name} has no remote store`, `On it, ${remote_store_problem}.`);
  } else if (remote_store_problem) {
    const advice = `Tiered topics grow on disk, and their remote records may be unreadable (${remote_store_problem}).`;
    yield problem("critical", `${name} cannot use the remote store`, advice);
  }
  if (damaged_remote_objects.length > 0) {
    const advice = `Their records cannot be read until they are put back: ${damaged_remote_objects.join(", ")}.`;
    yield problem("critical", `${name} found remote objects missing or damaged`, advice);
  }
  if (encryption?.problems.length) {
    yield problem(
      "warning",
      `${name}'s encryption needs attention`,
      encryption.problems.join("; "),
    );
  }
}

/** @param {Sample} sample */
function* replicationProblems({ topics, totals }) {
  /** @param {"leaderless_partitions" | "under_replicated_partitions"} figure */
  const affected = (figure) => {
    const found = topics.filter((topic) => topic[figure]);
    return found.length === 1
      ? leadingTo("View partitions", topicHref(found[0].name, "partitions"))
      : leadingTo("View topics", href(["topics"], { sort: "Status" }));
  };
  if (totals.leaderless_partitions) {
    yield affected("leaderless_partitions")(
      "critical",
      `${plural(totals.leaderless_partitions, "partition")} without a leader`,
      "They accept no records until a majority of their replicas runs. Start the missing nodes.",
    );
  }
  if (totals.under_replicated_partitions) {
    yield affected("under_replicated_partitions")(
      "warning",
      plural(totals.under_replicated_partitions, "under-replicated partition"),
      "A replica is down or catching up. Do not stop another node until it is in sync.",
    );
  }
}

// The broker itself reads the subscription of this name.
export const MQTT_MAPPING = "mqtt-mapping";

/** @param {Api.SubscriptionStatistics} it */
export function isMqttSession({ topic }) {
  return topic.includes("/mqtt-session-");
}

/** @param {Api.TopicStatistics} topic */
function* deadLetterProblems({ name, is_dead_letter_topic, dead_letter_records }) {
  if (!is_dead_letter_topic || !dead_letter_records) return;
  yield leadingTo("Review dead letters", href(["dead-letters", name]))(
    "warning",
    `${plural(dead_letter_records, "dead letter")} in ${shortName(name)}`,
    "Read why these records failed, fix the cause and redrive them.",
  );
}

/** @param {Api.SubscriptionStatistics} it
 * @param {Sample[]} samples */
export function* subscriptionProblems(it, samples) {
  // A copy has the backlog and failures of its source, and nothing can be done about them here.
  if (it.is_read_only) return;
  const name = subscriptionLabel(it.topic, it.name);
  /** @param {string} action
   * @param {string} tab
   * @param {Record<string, string>} [params] */
  const to = (action, tab, params) =>
    leadingTo(action, subscriptionHref(it.topic, it.name, tab, params));
  const noun = it.known_as ?? "subscription";
  const isKafkaGroup = noun === "consumer group" || noun === "share group";
  const toSummary = isKafkaGroup
    ? leadingTo(`View ${noun}`, href(["groups", readable(it.name)]))
    : to(`View ${noun}`, "");
  const due = it.backlog_records - it.delayed_records;
  /** @param {(it: Api.SubscriptionStatistics) => number} figure */
  const history = (figure) => recentValues(samples, it, figure);
  if (it.failing_records) {
    yield to("View failing records", "records", { state: "failing" })(
      "warning",
      `${plural(it.failing_records, "failing record")} in ${name}`,
      "They are being retried. Trace one to read why its attempts failed.",
    );
  }
  const pending = history((old) => old.dead_lettering_records);
  if (it.lacks_dead_letter_target) {
    yield to("View settings", "settings")(
      "warning",
      `The dead-letter ${it.dead_letter_topic ? "topic" : "exchange"} of ${name} does not exist`,
      it.dead_letter_topic
        ? `Create the topic ${shortName(it.dead_letter_topic)}. Until then, its dead letters wait.`
        : "Create the exchange and bind a queue. Until then, its dead letters wait, " +
            "unless its strategy is at-most-once.",
    );
  } else if (it.dead_letter_wait_reason) {
    yield to("View settings", "settings")(
      "warning",
      `${plural(it.dead_lettering_records, "dead letter")} of ${name} not stored yet`,
      `They wait because ${it.dead_letter_wait_reason}. Repair their destination, or redrive or discard them in the queue's summary.`,
    );
  } else if (pending.length && pending.every(Boolean)) {
    yield to("View settings", "settings")(
      "warning",
      `${plural(it.dead_lettering_records, "dead letter")} of ${name} not stored yet`,
      it.dead_letter_topic
        ? `Check that the topic ${shortName(it.dead_letter_topic)} exists and accepts records.`
        : "Check that the queues behind its dead-letter exchange accept messages.",
    );
  }
  const backlog = history((old) => old.backlog_records - old.delayed_records);
  const middle = backlog[backlog.length >> 1];
  // Leases prove nothing, because the pending entries of a Redis consumer outlive it.
  const isConsumed = it.consumers || it.polled_partitions || it.name === MQTT_MAPPING;
  if (it.is_dead_letter_queue && !isConsumed) {
    // Its dead letters are a problem of their own, and wait for an operator, not for a consumer.
    const topic = latest(samples).topics.find(({ name }) => name === it.topic);
    if (due > (topic?.dead_letter_records ?? 0) && !it.is_partial) {
      yield to("View records", "records")(
        "warning",
        `${name} has no consumers`,
        `It receives dead letters, and has a backlog of ${plural(due, "record")}. Review them, or start a consumer.`,
      );
    }
  } else if (due > 0 && !isConsumed && !it.is_partial) {
    const advice = isMqttSession(it)
      ? "Its MQTT client is offline. Delete the session if the client will not return, or limit it with a policy."
      : `Start a consumer, or delete the ${noun} if it is no longer needed.`;
    yield toSummary(
      "warning",
      `${name} has no consumers`,
      `It has a backlog of ${plural(due, "record")}. ${advice}`,
    );
  } else if (due - backlog[0] >= GROWTH_RECORDS_MIN && backlog[0] < middle && middle < due) {
    yield toSummary(
      "warning",
      `The backlog of ${name} is growing`,
      `It rose from ${count(backlog[0])} to ${plural(due, "record")}. Add consumers or make them faster.`,
    );
  } else if (it.oldest_unsettled_ms > UNSETTLED_MS_MAX && !it.delayed_records) {
    yield to("View consumers", "consumers")(
      "warning",
      `A record has been unsettled in ${name} for ${duration(it.oldest_unsettled_ms)}`,
      "A consumer may be stuck. Disconnecting it gives its records to the others.",
    );
  }
  const dropped = it.retention_dropped_records - history((old) => old.retention_dropped_records)[0];
  if (dropped > 0) {
    yield leadingTo("View retention", topicHref(it.topic, "settings"))(
      "critical",
      `Retention removed ${plural(dropped, "unprocessed record")} from ${name}`,
      "Raise the topic's retention or add consumers.",
    );
  }
}

/** Returns a figure's complete readings of the last minute, or none if they span too little time.
 * @param {Sample[]} samples
 * @param {Api.SubscriptionStatistics} subscription
 * @param {(it: Api.SubscriptionStatistics) => number} figure */
function recentValues(samples, { topic, name }, figure) {
  const now = latest(samples).at;
  const readings = samples
    .filter((sample) => now - sample.at <= GROWTH_WINDOW_MS)
    .flatMap((sample) => {
      const found = subscriptionIn(sample, topic, name);
      return found && !found.is_partial ? [{ at: sample.at, value: figure(found) }] : [];
    });
  return now - readings[0]?.at >= GROWTH_SPAN_MS_MIN ? readings.map((it) => it.value) : [];
}

/** @param {Api.Operation[]} operations */
function* waitingOperationProblems(operations) {
  for (const { state, kind, node_id, operation_id, progress } of operations) {
    if (state !== "OPERATION_STATE_RUNNING" || !progress.startsWith(WAITS)) continue;
    const noun = kind === "OPERATION_KIND_DRAIN_NODE" ? "drain" : "removal";
    yield leadingTo("View operation", href(["operations"], { q: operation_id }))(
      "warning",
      `The ${noun} of node ${node_id} waits`,
      `${progress.slice(WAITS.length).replaceAll("`", "")}.`,
    );
  }
}

/** @param {Api.Operation[]} operations
 * @param {number} nowMs */
function* operationProblems(operations, nowMs) {
  for (const { state, kind, ended_at_ms = 0, operation_id, error, progress } of operations) {
    if (state !== "OPERATION_STATE_FAILED" || nowMs - ended_at_ms > FAILED_OPERATION_AGE_MS_MAX)
      continue;
    yield leadingTo("View operation", href(["operations"], { q: operation_id }))(
      "warning",
      `Operation failed: ${enumLabel(kind).toLowerCase()}`,
      error?.message ?? progress,
    );
  }
}
