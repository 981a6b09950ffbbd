// Reads some partitions of a topic page by page, in the order of their append times.

import { recordsPath, request } from "./api.js";
import { fromDataApi, withBody } from "./records.js";

// The offsets of this many partitions fit in a URL.
const GROUP_PARTITIONS = 100;

/** @typedef {Map<number, number>} Offsets An offset for each partition. */

/** What a scan knows to be missing from its result. */
export class Omissions {
  /** The reason for each partition that could not be read.
   * @type {Map<number, string>} */
  skipped = new Map();
  /** The partitions in which an open transaction hides further records.
   * @type {Set<number>} */
  heldBack = new Set();
  /** Whether a filter has met a JSON body that is too large for a node to search. */
  hasUnsearched = false;
}

/** Divides partitions among cursors.
 * @template T
 * @param {T[]} partitions */
export function groupsOf(partitions) {
  const groups = [];
  for (let first = 0; first < partitions.length; first += GROUP_PARTITIONS)
    groups.push(partitions.slice(first, first + GROUP_PARTITIONS));
  return groups;
}

export class Cursor {
  done = false;
  /** The records that follow were not stored before this time. */
  timeMs = -Infinity;
  /** Where the next page begins, once that is known.
   * @type {Offsets} */
  offsets = new Map();
  #topic;
  #omissions;
  #start;
  /** @type {Offsets | undefined} */
  #ends;

  /** @param {string} topic
   * @param {number[]} partitions
   * @param {Record<string, string>} start The query parameters of the first request.
   * @param {Omissions} omissions */
  constructor(topic, partitions, start, omissions) {
    this.#topic = topic;
    this.#omissions = omissions;
    this.#start = [...Object.entries(start), ...partitions.map((it) => ["partition", String(it)])];
  }

  /** Limits the cursor to the records from `offsets` to before `ends`.
   * @param {Offsets} offsets
   * @param {Offsets} ends */
  between(offsets, ends) {
    this.offsets = offsets;
    this.#ends = ends;
    return this;
  }

  /** Returns the records of the next page, and how many the node has examined for them.
   * @param {number} size
   * @param {string | undefined} filter
   * @param {AbortSignal} [signal] */
  async next(size, filter, signal) {
    const before = pairsOf(this.offsets).join();
    const remaining = this.#remaining();
    const query = new URLSearchParams(before ? { offsets: before } : this.#start);
    query.set("encoding", "base64");
    query.set("max_records", String(Math.min(size, remaining)));
    if (filter) query.set("filter", filter);
    const page = await request("GET", `${recordsPath(this.#topic)}?${query}`, undefined, signal);
    const records = [];
    for (const it of page.records) {
      if (it.offset >= this.#endOf(it.partition)) continue;
      records.push(await withBody(fromDataApi(it), it.protocol_data_base64));
    }
    this.#advance(page);
    if (page.unsearched_records) this.#omissions.hasUnsearched = true;
    this.done = !page.more || !this.offsets.size || pairsOf(this.offsets).join() === before;
    // The node does not know the ends, and may have read beyond some of them.
    const passed = this.#ends ? remaining - this.#remaining() : Infinity;
    return { records, scanned: Math.min(page.scanned_records ?? records.length, passed) };
  }

  /** @param {any} page */
  #advance(page) {
    const { skipped, heldBack } = this.#omissions;
    for (const { partition, error } of page.errors) skipped.set(partition, error.message);
    this.offsets = new Map();
    for (const [key, offset] of Object.entries(page.next_offsets)) {
      const partition = Number(key);
      if (!skipped.has(partition) && offset < this.#endOf(partition))
        this.offsets.set(partition, offset);
      if (this.#ends) continue;
      if (page.held_back_partitions?.includes(partition)) heldBack.add(partition);
      else heldBack.delete(partition);
    }
    this.timeMs = page.scanned_until_ms ?? page.records.at(-1)?.append_time_ms ?? this.timeMs;
  }

  /** @param {number} partition */
  #endOf(partition) {
    return this.#ends?.get(partition) ?? Infinity;
  }

  #remaining() {
    return this.#ends ? countBetween(this.offsets, this.#ends) : Infinity;
  }
}

/** @param {Offsets} offsets
 * @param {Offsets} ends */
export function countBetween(offsets, ends) {
  let count = 0;
  for (const [partition, offset] of offsets) count += (ends.get(partition) ?? offset) - offset;
  return count;
}

/** Returns positions such as `0:17`.
 * @param {Offsets} offsets */
export function pairsOf(offsets) {
  return Array.from(offsets, (pair) => pair.join(":"));
}
