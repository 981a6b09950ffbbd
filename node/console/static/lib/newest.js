// Walks backwards through a topic. Nodes read only forwards, so each step finds the offsets between
// which the newest unread records lie, however unevenly the partitions have received them.

import { admin } from "./api.js";
import { Cursor, countBetween, groupsOf } from "./cursor.js";

/** @import { Offsets, Omissions } from "./cursor.js" */

export class NewestFirst {
  #topic;
  #omissions;
  /** @type {Offsets} */
  #firsts = new Map();
  /** Where the unread records end, in the partitions that have any.
   * @type {Offsets} */
  #ends = new Map();

  /** @param {string} topic
   * @param {Omissions} omissions */
  constructor(topic, omissions) {
    this.#topic = topic;
    this.#omissions = omissions;
  }

  get done() {
    return !this.#ends.size;
  }

  /** @param {number[]} partitions
   * @param {AbortSignal} [signal] */
  async begin(partitions, signal) {
    const ends = new Map();
    for (const group of groupsOf(partitions)) {
      const cursor = new Cursor(this.#topic, group, { start: "latest" }, this.#omissions);
      await cursor.next(1, undefined, signal);
      for (const [partition, end] of cursor.offsets) if (end) ends.set(partition, end);
    }
    const queries = [...ends.keys()].map((partition) => ({ partition, start: { earliest: {} } }));
    for (const { partition, offset } of await this.#listOffsets(queries, signal))
      this.#firsts.set(partition, offset);
    this.#moveTo(ends);
  }

  /** Returns cursors for about `size` records, which are newer than all that remain.
   * @param {number} size
   * @param {AbortSignal} [signal] */
  async step(size, signal) {
    const ends = this.#ends;
    let share = size;
    let starts = await this.#starts(share, signal);
    while (share > 1 && countBetween(starts, ends) > 2 * size) {
      share = Math.max(1, Math.floor((share * size) / countBetween(starts, ends)));
      starts = await this.#starts(share, signal);
    }
    this.#moveTo(starts);
    const unread = [...starts].filter(([partition, start]) => start !== ends.get(partition));
    return groupsOf(unread).map((group) =>
      new Cursor(this.#topic, [], {}, this.#omissions).between(new Map(group), ends),
    );
  }

  /** Returns the offsets at the earliest time since which no partition has more than `share`
   * unread records.
   * @param {number} share
   * @param {AbortSignal} [signal]
   * @returns {Promise<Offsets>} */
  async #starts(share, signal) {
    /** @type {Offsets} */
    const starts = new Map();
    const probes = [];
    for (const [partition, end] of this.#ends) {
      const first = this.#firsts.get(partition) ?? 0;
      starts.set(partition, Math.max(first, end - share));
      if (end - share > first) probes.push({ partition, start: { offset: end - share } });
    }
    // Without a time, the probed records have been removed and none follows them.
    const times = (await this.#listOffsets(probes, signal)).map((it) => ({
      partition: it.partition,
      ms: it.time_ms ?? Number.MAX_SAFE_INTEGER - 1,
    }));
    const [busiest] = times.sort((a, b) => b.ms - a.ms);
    if (!busiest) return starts;
    const others = [...starts.keys()].filter((it) => it !== busiest.partition);
    const queries = others.map((partition) => ({ partition, start: { time_ms: busiest.ms + 1 } }));
    for (const { partition, offset } of await this.#listOffsets(queries, signal))
      starts.set(partition, Math.min(offset, this.#ends.get(partition) ?? 0));
    return starts;
  }

  /** @param {Offsets} ends */
  #moveTo(ends) {
    const hasMore = (/** @type {[number, number]} */ [partition, end]) =>
      !this.#omissions.skipped.has(partition) && end > (this.#firsts.get(partition) ?? 0);
    this.#ends = new Map([...ends].filter(hasMore));
  }

  /** Returns the results of the partitions that have answered.
   * @param {import("./api.js").Sparse<Api.OffsetQuery>[]} queries
   * @param {AbortSignal} [signal] */
  async #listOffsets(queries, signal) {
    if (!queries.length) return [];
    const { results } = await admin("ListOffsets", { topic: this.#topic, queries }, signal);
    for (const { partition, error } of results)
      if (error) this.#omissions.skipped.set(partition, error.message);
    return results.filter((it) => !it.error);
  }
}
