// Loads the statistics for a list of topics or subscriptions of any length.

import { admin } from "./api.js";
import { NORMAL_MS, useQuery } from "./query.js";

export const STATISTICS_MAX = 1000;

/** Loads figures for all rows, so that they can be sorted by them. A page of a longer list gets
 * figures for its own topics.
 * @param {{rows: unknown[], isLong: boolean}} listing
 * @param {string[]} topicsOfRows */
export function useListStatistics({ rows, isLong }, topicsOfRows) {
  const topics = isLong ? [...new Set(topicsOfRows)] : [];
  /** @param {AbortSignal} signal */
  const load = (signal) => admin("GetStatistics", { topics, max_items: STATISTICS_MAX }, signal);
  return useQuery(rows.length ? topics : null, load, NORMAL_MS);
}
