import { Deque } from "../deque.js";
import type { QuorumqError } from "../errors.js";
import { Condition, now } from "../waiting.js";
import { HeldRecord } from "./record.js";
import type { Load } from "./window.js";

/** A leader has just judged a new record to be live. Releasing it at once could bring it back in a busy loop. */
const FRESH_MS = 100;
const ERRORS_MAX = 1000;

/** Holds what has arrived for the program. The window bounds its size. */
export class Inbox implements Load {
  /** Is notified when something arrives, or the consumer's state changes. */
  readonly changed = new Condition();
  inUse = 0;
  readonly #items = new Deque<HeldRecord | QuorumqError>();
  #errors = 0;
  /** The difference between the broker's wall clock and the local monotonic clock. Network delay makes it lag. */
  #clockOffsetMs = -Infinity;

  /** `hasLeases` is true for a queue. Records of a stream cannot be given back, and do not expire. */
  constructor(private readonly hasLeases: boolean) {}

  get buffered(): number {
    return this.#items.length - this.#errors;
  }

  get hasErrors(): boolean {
    return this.#errors > 0;
  }

  /** Adopts the time that a node reports, so that expiry does not depend on the local wall clock. */
  synchronize(brokerTimeMs: bigint): void {
    if (brokerTimeMs) this.#clockOffsetMs = Number(brokerTimeMs) - now();
  }

  push(record: HeldRecord): void {
    this.#items.push(record);
  }

  /** Queues an error to be thrown in its turn. */
  pushError(error: QuorumqError): void {
    if (this.#errors >= ERRORS_MAX) return;
    this.#errors++;
    this.#items.push(error);
    this.changed.notify();
  }

  /** Returns the next record that is still worth processing, or throws the next error. */
  take(time: number): HeldRecord | undefined {
    for (let item; (item = this.#items.shift());) {
      if (!(item instanceof HeldRecord)) {
        this.#errors--;
        throw item;
      }
      if (this.admit(item, time)) return item;
    }
    return undefined;
  }

  /** Starts the processing time of a record. Returns false if it is lost, or if it is stale and has been released. */
  admit(record: HeldRecord, time: number): boolean {
    if (!record.isOpen) return false;
    if (this.hasLeases && (time > record.leaseEndsAt || this.#hasExpired(record, time))) {
      record.releaseUnseen();
      return false;
    }
    record.take(time, this);
    return true;
  }

  /** Drops the buffered records that were lost. */
  forgetLost(): void {
    this.#items.retain((item) => !(item instanceof HeldRecord) || item.isOpen);
  }

  /** Empties the buffer and gives its records back. Errors stay. */
  releaseBuffered(): void {
    for (const item of this.#items.drain()) {
      if (!(item instanceof HeldRecord)) this.#items.push(item);
      else if (this.hasLeases) item.releaseUnseen();
    }
  }

  #hasExpired({ arrival, index }: HeldRecord, time: number): boolean {
    const expiresAtMs = arrival.batch.expiresAtMs(index);
    if (expiresAtMs === undefined || time - arrival.time < FRESH_MS) return false;
    return time + Math.max(this.#clockOffsetMs, arrival.batch.appendTimeMs - arrival.time) >= expiresAtMs;
  }
}
