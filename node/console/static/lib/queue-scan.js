// Searches the unsettled records of a queue with a filter, in bounded rounds.

import { admin } from "./api.js";
import { Omissions } from "./cursor.js";
import { fromProto, withBody } from "./records.js";
import { PAGE_RECORDS, ROUND_MATCHES, ROUND_RECORDS } from "./scan.js";

// A page has about 1 MiB at most, and can be empty although more follow.
const ROUND_PAGES = 32;

/** Adds to each record the form in which the console shows it.
 * @param {Api.BrowsedRecord[]} records */
export function rowsOf(records) {
  return Promise.all(
    records.map(async (it) => ({
      ...it,
      shown: it.record && (await withBody(fromProto(it.record, it), it.record.protocol_data)),
    })),
  );
}

export class QueueScan {
  /** The matches.
   * @type {Awaited<ReturnType<typeof rowsOf>>} */
  rows = [];
  omissions = new Omissions();
  scanned = 0;
  done = false;
  /** It stays empty, because only the node can read a page token.
   * @type {string[]} */
  stoppedAt = [];
  #request;
  #failingOnly;

  /** @param {import("./api.js").Sparse<Api.BrowseRecordsRequest>} request
   * @param {boolean} failingOnly */
  constructor(request, failingOnly) {
    this.#request = { ...request, page_size: PAGE_RECORDS };
    this.#failingOnly = failingOnly;
  }

  /** Reads until it has enough new matches or has reached a limit of the round.
   * @param {AbortSignal} [signal] */
  async round(signal) {
    const matchesEnd = this.rows.length + ROUND_MATCHES;
    const recordsEnd = this.scanned + ROUND_RECORDS;
    for (let page = 0; page < ROUND_PAGES && !this.done; page++) {
      if (this.rows.length >= matchesEnd || this.scanned >= recordsEnd) break;
      const { search, next_page_token } = await admin("BrowseRecords", this.#request, signal);
      if (!search) throw new Error("This node is too old to search a queue.");
      const matches = search.matches.filter((it) => !this.#failingOnly || it.failed_attempts);
      this.rows.push(...(await rowsOf(matches)));
      this.scanned += search.scanned_records;
      if (search.unsearched_records) this.omissions.hasUnsearched = true;
      this.#request.page_token = next_page_token;
      this.done = !next_page_token;
    }
    return this;
  }
}
