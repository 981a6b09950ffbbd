// Polls GetStatistics and keeps recent samples in the browser, from which charts derive rates.

import { admin } from "./api.js";
import { FAST_MS, useQuery } from "./query.js";

/** @typedef {Api.GetStatisticsResponse & {at: number}} Sample */
/** `series` names the same figure in the history that the nodes keep.
 * @typedef {((now: Sample, before: Sample | undefined) => number | null) & {series?: string}} Measure */

/** @typedef {Api.TopicStatistics | Api.SubscriptionStatistics | Api.StatisticsTotals} Sums */

const HISTORY_MS = 15 * 60_000;
export const GAP_MS = 40_000;
const RECENT_MS = 30_000;
const SCOPES_MAX = 4;

/** The samples of the cluster, under the empty name, and of recently viewed topics.
 * @type {Map<string, Sample[]>} */
const histories = new Map();

/** Returns the samples of the cluster or of one topic, oldest first. There is at least one.
 * @param {string} [topic] */
export function useSamples(topic = "") {
  const body = topic ? { topics: [topic], max_items: 1000 } : { max_items: 50 };
  /** @param {AbortSignal} signal */
  async function load(signal) {
    const sample = { ...(await admin("GetStatistics", body, signal)), at: Date.now() };
    const recent = (histories.get(topic) ?? []).filter((it) => sample.at - it.at < HISTORY_MS);
    // Reloads after an action come too close to the previous sample to give a rate.
    if (recent.length && sample.at - latest(recent).at < FAST_MS / 2) recent.pop();
    histories.delete(topic);
    histories.set(topic, [...recent, sample]);
    const oldest = [...histories.keys()].find((scope) => scope !== "");
    if (oldest && histories.size > SCOPES_MAX) histories.delete(oldest);
    return [...recent, sample];
  }
  return useQuery([topic], load, FAST_MS);
}

/** @param {Sample[]} samples */
export function latest(samples) {
  return samples[samples.length - 1];
}

/** Returns whether partitions are missing from the sums.
 * @param {Sums} sums */
export function isPartial(sums) {
  if ("is_partial" in sums) return sums.is_partial;
  if ("reported_partitions" in sums) return sums.reported_partitions < sums.partitions;
  return sums.unreported_partitions > 0;
}

/** @param {string} series
 * @param {Measure} measure
 * @returns {Measure} */
export function recordedAs(series, measure) {
  return Object.assign(measure, { series });
}

/** Measures one of the totals. While partitions are missing, the chart has a gap instead of a dip.
 * @param {keyof Api.StatisticsTotals} name
 * @returns {Measure} */
export function total(name) {
  return recordedAs(name, ({ totals }) => (isPartial(totals) ? null : totals[name]));
}

/** Applies a measure to the latest sample.
 * @param {Sample[]} samples
 * @param {Measure} measure */
export function current(samples, measure) {
  return measure(latest(samples), samples.at(-2));
}

/** Applies a measure to the last half minute. It suits the rate of commits, which come in bursts.
 * @param {Sample[]} samples
 * @param {Measure} measure */
export function recent(samples, measure) {
  const now = latest(samples);
  const before = samples.find((it) => it !== now && now.at - it.at <= RECENT_MS);
  return measure(now, before) ?? current(samples, measure);
}

/** Pairs the two readings of each node that neither restarted nor lost a worker between them.
 * @param {Sample} now
 * @param {Sample | undefined} before
 * @param {number} nodeId 0 for all nodes. */
function pairs(now, before, nodeId) {
  return now.nodes.flatMap((node) => {
    const old = before?.nodes.find((it) => it.node_id === node.node_id);
    const continues =
      old?.started_at_ms === node.started_at_ms &&
      node.uptime_ms > old.uptime_ms &&
      node.workers.join() === old.workers.join();
    return continues && (!nodeId || nodeId === node.node_id) ? [[node, old]] : [];
  });
}

/** @param {number[]} values */
export function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}

/** Measures a counter's increase per second. The name `errors` stands for all failed requests.
 * @param {string} name
 * @returns {Measure} */
export function counterRate(name, nodeId = 0) {
  /** @param {Api.NodeStatistics} node */
  const read = (node) =>
    name === "errors" ? sum(Object.values(node.errors)) : (node.counters[name] ?? 0);
  return recordedAs(`${name}_per_s`, nodeRate(read, nodeId));
}

/** Measures the increase per second of a number that each node counts.
 * @param {(node: Api.NodeStatistics) => number} read
 * @returns {Measure} */
export function nodeRate(read, nodeId = 0) {
  return (now, before) => {
    const rates = pairs(now, before, nodeId).map(
      ([node, old]) => (1000 * (read(node) - read(old))) / (node.uptime_ms - old.uptime_ms),
    );
    return rates.length ? sum(rates) : null;
  };
}

/** Measures a quantile in milliseconds, interpolating within a bucket as Prometheus does.
 * @param {"produce_latency" | "delivery_latency" | "loop_delay"} histogram
 * @param {number} share
 * @returns {Measure} */
export function quantile(histogram, share, nodeId = 0) {
  return recordedAs(`${histogram}_p${100 * share}_ms`, (now, before) => {
    const readings = pairs(now, before, nodeId).map((pair) => pair.map((node) => node[histogram]));
    const counts = (readings[0]?.[0]?.counts ?? []).map((_, bucket) =>
      sum(readings.map(([a, b]) => (a?.counts[bucket] ?? 0) - (b?.counts[bucket] ?? 0))),
    );
    let rank = share * sum(counts);
    if (!rank) return null;
    const bounds = [0, ...readings[0][0].bounds_seconds];
    for (const [bucket, count] of counts.entries()) {
      const width = (bounds[bucket + 1] ?? bounds[bucket]) - bounds[bucket];
      if (rank <= count) return 1000 * (bounds[bucket] + (width * rank) / count);
      rank -= count;
    }
    return null;
  });
}

/** Measures the increase per second of a count from the nodes' sample of the partitions.
 * @param {string} series
 * @param {(sample: Sample) => number | undefined} read
 * @returns {Measure} */
function sampledRate(series, read) {
  return recordedAs(series, (now, before) => {
    const [count, old] = [read(now), before && read(before)];
    if (!before || count === undefined || old === undefined) return null;
    const ms = now.now_ms - now.sample_age_ms - (before.now_ms - before.sample_age_ms);
    return ms > 100 && count >= old ? (1000 * (count - old)) / ms : null;
  });
}

/** Measures the records appended per second to the only topic of the samples. */
export const appendRate = sampledRate("produce_records_per_s", ({ topics: [topic] }) =>
  topic && !isPartial(topic) ? topic.appended_records : undefined,
);

/** @param {Sample} sample
 * @param {string} topic
 * @param {string} name */
export function subscriptionIn(sample, topic, name) {
  return sample.subscriptions.find((it) => it.topic === topic && it.name === name);
}

/** Measures the increase per second of a count in a subscription's account.
 * @param {string} topic
 * @param {string} name
 * @param {`${"received" | "acknowledged" | "dead_lettered" | "removed"}_records`} field */
export function accountRate(topic, name, field) {
  return sampledRate(`${field}_per_s`, (sample) => {
    const it = subscriptionIn(sample, topic, name);
    return it && !it.is_partial ? it[field] : undefined;
  });
}
