// Defines the charts of the cluster and of one node.

import { compact, duration, NONE, rate, size } from "../lib/format.js";
import { counterRate, quantile, total } from "../lib/statistics.js";
import { chart } from "./chart.js";

/** @import { Measure } from "../lib/statistics.js" */

/** @param {import("./history.js").Plot} plot
 * @param {number} nodeId 0 for all nodes. */
export function clusterCharts(plot, nodeId = 0) {
  /** @param {string} name */
  const per = (name) => counterRate(name, nodeId);
  /** @param {Parameters<typeof quantile>[0]} name */
  const quantiles = (name) => ({
    p50: quantile(name, 0.5, nodeId),
    p99: quantile(name, 0.99, nodeId),
  });
  /** @param {string} title
   * @param {Record<string, Measure>} measures
   * @param {(value: number | null | undefined) => string} format */
  const of = (title, measures, format) => () => chart({ title, ...plot(measures), format });
  return {
    records: of(
      "Records",
      {
        Produced: per("produce_records"),
        Delivered: per("delivered_records"),
        Acknowledged: per("acknowledged_records"),
        Read: per("read_records"),
      },
      rate,
    ),
    produceLatency: of("Produce latency", quantiles("produce_latency"), duration),
    backlog: of(
      "Backlog of all subscriptions",
      { Backlog: total("backlog_records"), Leased: total("leased_records") },
      compact,
    ),
    deliveryLatency: of("Time to first delivery", quantiles("delivery_latency"), duration),
    bytes: of("Bytes produced", { Produced: per("produce_bytes") }, (it) =>
      it == null ? NONE : `${size(it)}/s`,
    ),
    failures: of(
      "Failures",
      {
        "Failed attempts": per("failed_records"),
        "Dead letters": per("dead_lettered_records"),
        "Removed records": per("removed_records"),
        "Failed requests": per("errors"),
      },
      rate,
    ),
    loopDelay: of("Event loop delay", quantiles("loop_delay"), duration),
    stored: of("Stored data, one replica", { Stored: total("stored_bytes") }, size),
  };
}
