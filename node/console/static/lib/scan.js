// Reads a topic in bounded rounds and keeps the records that pass a test.

import { Cursor, groupsOf, Omissions, pairsOf } from "./cursor.js";
import { NewestFirst } from "./newest.js";
import { useQuery } from "./query.js";
import { useState } from "./ui.js";

/** @import { ShownRecord } from "./records.js" */

export const PAGE_RECORDS = 1000;
const PAGE_BYTES = 1 << 20;
const ROUND_BYTES = 32 << 20;
export const ROUND_MATCHES = 200;
export const ROUND_RECORDS = 20_000;
// A step backwards begins at its oldest record, so it must be small until the sizes are known.
const FIRST_STEP_RECORDS = 25;
const STEP_GROWTH = 8;

/** @typedef {object} ScanOptions
 * @property {string} topic
 * @property {number[]} partitions
 * @property {Record<string, string>} start The query parameters of the first request.
 * @property {boolean} [newest] Reads backwards from the end instead.
 * @property {string} [filter] An expression of a subscription's filter, which the node applies.
 * @property {(record: ShownRecord) => boolean} [test] */

class Scan {
  /** The matches, in the order of their append times.
   * @type {ShownRecord[]} */
  records = [];
  omissions = new Omissions();
  scanned = 0;
  #options;
  #pageRecords;
  /** @type {ShownRecord[]} */
  #found = [];
  /** Those that have more to read.
   * @type {Cursor[]} */
  #cursors = [];
  /** @type {NewestFirst | undefined} */
  #backwards;
  #stepRecords = FIRST_STEP_RECORDS;

  /** @param {ScanOptions} options */
  constructor(options) {
    this.#options = options;
    this.#pageRecords = options.test || options.filter ? PAGE_RECORDS : ROUND_MATCHES;
  }

  get done() {
    return !this.#cursors.length && (this.#backwards?.done ?? true);
  }

  /** Where the next round continues forwards, as pairs of a partition and an offset. */
  get stoppedAt() {
    return this.#backwards ? [] : this.#cursors.flatMap((it) => pairsOf(it.offsets));
  }

  /** Runs the first round.
   * @param {AbortSignal} signal */
  async begin(signal) {
    const { topic, partitions, start, newest } = this.#options;
    if (newest) {
      this.#backwards = new NewestFirst(topic, this.omissions);
      await this.#backwards.begin(partitions, signal);
    } else {
      this.#cursors = groupsOf(partitions).map(
        (it) => new Cursor(topic, it, start, this.omissions),
      );
    }
    return this.round(signal);
  }

  /** Reads until it has enough new matches or has reached a limit of the round.
   * @param {AbortSignal} [signal] */
  async round(signal) {
    const matchesEnd = this.records.length + ROUND_MATCHES;
    const recordsEnd = this.scanned + ROUND_RECORDS;
    let bytes = 0;
    while (!this.done && bytes < ROUND_BYTES) {
      // The newest records of a step come last, so enough matches do not interrupt it.
      const isWithinStep = this.#backwards && this.#cursors.length > 0;
      if (!isWithinStep && this.records.length >= matchesEnd) break;
      if (this.scanned >= recordsEnd + (isWithinStep ? ROUND_RECORDS : 0)) break;
      if (this.#backwards && !isWithinStep)
        this.#cursors = await this.#backwards.step(this.#stepRecords, signal);
      if (this.#cursors.length) bytes += await this.#readPage(!isWithinStep, signal);
    }
    const order = this.#backwards ? -1 : 1;
    this.records.sort(
      (a, b) =>
        order *
        (a.append_time_ms - b.append_time_ms || a.partition - b.partition || a.offset - b.offset),
    );
    return this;
  }

  /** Advances the cursor that is furthest behind, and returns how many bytes that has cost.
   * @param {boolean} beginsStep
   * @param {AbortSignal} [signal] */
  async #readPage(beginsStep, signal) {
    const { filter, test } = this.#options;
    const cursor = this.#cursors.reduce((a, b) => (b.timeMs < a.timeMs ? b : a));
    const { records, scanned } = await cursor.next(this.#pageRecords, filter, signal);
    this.scanned += scanned;
    this.#found.push(...(test ? records.filter(test) : records));
    this.#cursors = this.#cursors.filter((it) => !it.done);
    if (beginsStep && cursor.done && scanned < this.#pageRecords / 2)
      this.#stepRecords = Math.min(this.#stepRecords * STEP_GROWTH, Number.MAX_SAFE_INTEGER);
    else if (scanned >= this.#pageRecords)
      this.#stepRecords = Math.min(this.#stepRecords, 2 * this.#pageRecords);
    // A match waits while another cursor may yet find an earlier one.
    const untilMs = Math.min(
      ...this.#cursors.map((it) => (this.#backwards ? Infinity : it.timeMs)),
    );
    this.records = this.#found.filter((it) => it.append_time_ms <= untilMs);
    // The node does not report the size of the records that a filter leaves out.
    if (filter) return cursor.done ? 0 : PAGE_BYTES;
    return records.reduce((bytes, it) => bytes + (it.value?.length ?? 0), 0);
  }
}

/** Scans a topic in rounds.
 * @param {unknown[]} inputs What `options.test` depends on.
 * @param {ScanOptions} options */
export function useScan(inputs, options, everyMs = 0) {
  return useRounds([inputs, options], (signal) => new Scan(options).begin(signal), everyMs);
}

/** @typedef {Pick<Scan, "omissions" | "scanned" | "done" | "stoppedAt">} Progress */

/** Runs the first round of a scan. `more` runs another.
 * @template {{round: () => Promise<unknown>}} S
 * @param {unknown[] | null} inputs As in `useQuery`.
 * @param {(signal: AbortSignal) => Promise<S>} begin */
export function useRounds(inputs, begin, everyMs = 0) {
  const query = useQuery(inputs, begin, everyMs);
  const [later, setLater] = useState(/** @type {{scan?: S, busy?: boolean, error?: Error}} */ ({}));
  const scan = query.data;
  const { busy = false, error = query.error } = later.scan === scan ? later : {};
  function more() {
    if (!scan || busy) return;
    setLater({ scan, busy: true });
    scan.round().then(
      () => setLater({ scan }),
      (error) => setLater({ scan, error }),
    );
  }
  return { data: scan, error, busy, more };
}

/** @param {number} count */
export function range(count) {
  return Array.from({ length: count }, (_, index) => index);
}
