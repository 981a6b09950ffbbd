// Shows sums over partitions. Without some partitions, a sum is a lower bound, and 0 says nothing.

import { count, NONE, rate, size } from "../lib/format.js";
import { isPartial } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { notice } from "./states.js";

/** @import { Sums } from "../lib/statistics.js" */
/** @typedef {(value: number | null | undefined) => string} Format */

export const UNKNOWN = "Unknown";
export const NO_OFFSET = "No committed offset";

/** @param {Sums | undefined} sums Where the value comes from.
 * @param {number | undefined} value
 * @param {Format} [format] */
export function figure(sums, value, format = count) {
  if (!sums) return NONE;
  if (!isPartial(sums)) return format(value);
  return value ? `≥ ${format(value)}` : UNKNOWN;
}

/** Returns nothing for a Kafka group that has not committed yet.
 * @param {Api.SubscriptionStatistics} it */
export function backlogOf(it) {
  return it.has_no_offsets ? undefined : it.backlog_records;
}

/** Shows the backlog of a Kafka group.
 * @param {Api.ConsumerGroupInfo} group */
export function groupBacklog(group) {
  return group.has_no_offsets ? NO_OFFSET : countOrUnknown(group.lag_records);
}

/** Returns a notice if the statistics leave out partitions although they have a leader.
 * @param {Api.StatisticsTotals | undefined} totals */
export function omissionNotice(totals) {
  if (!totals || totals.unreported_partitions <= totals.leaderless_partitions) return undefined;
  return notice(
    "info",
    "This page does not cover all topics. After a restart, the nodes need a moment to read them. Above 10,000 shared queues and streams, look one up by name to see its figures.",
  );
}

/** Returns a sortable column of sums.
 * @template T
 * @template {Sums} S
 * @param {string} label
 * @param {(row: T) => S | undefined} sumsOf
 * @param {(sums: S) => number | undefined} read
 * @param {Format} [format]
 * @returns {import("./table.js").Column<T>} */
export function figureColumn(label, sumsOf, read, format) {
  /** @param {T} row */
  const value = (row) => {
    const sums = sumsOf(row);
    return sums && read(sums);
  };
  return {
    label,
    kind: "number",
    cell: (row) => muteUnknown(figure(sumsOf(row), value(row), format)),
    sort: (row) => value(row) ?? -1,
  };
}

/** Returns the columns of the size and the append rate of each row's topic.
 * @template T
 * @param {Api.TopicStatistics[] | undefined} topics
 * @param {(row: T) => string} topicOf */
export function topicColumns(topics, topicOf) {
  const byName = new Map(topics?.map((it) => [it.name, it]));
  /** @param {T} row */
  const sums = (row) => byName.get(topicOf(row));
  return [
    figureColumn("Size", sums, (it) => it.stored_bytes, size),
    figureColumn("Rate", sums, (it) => it.appended_per_s, rate),
  ];
}

/** Shows a figure that the node leaves out when it does not know it.
 * @param {number | null | undefined} value */
export function countOrUnknown(value) {
  return muteUnknown(value == null ? UNKNOWN : count(value));
}

/** @param {string} text */
function muteUnknown(text) {
  return text === UNKNOWN
    ? html`<span class="muted" title="No answer from its partitions">${text}</span>`
    : text;
}
