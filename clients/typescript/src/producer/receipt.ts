import type { WaitOptions } from "../options.js";
import type { SendSpan } from "../plugins.js";
import type { OutgoingRecord } from "../records/outgoing.js";
import { abortable, ignore } from "../waiting.js";
import type { Batch } from "./batch.js";

/** The position of a stored record. */
export interface StoredRecord {
  /** The partition that stores the record. */
  readonly partition: number;
  /** The record's position in that partition. */
  readonly offset: bigint;
  /** When the partition stored it, in milliseconds since the Unix epoch. */
  readonly appendTimeMs: number;
  /** Whether an earlier attempt, or an earlier record with the same deduplication id, had stored it. */
  readonly duplicate: boolean;
}

/** A handle for a record in a producer's buffer. It may be discarded; `flush` or `close` then reports a failure. */
export interface Receipt {
  /** Waits for the acknowledgement, and rejects if the record failed. Aborting the wait does not recall the record. */
  stored(options?: WaitOptions): Promise<StoredRecord>;
}

/** @internal A view of one record of a batch. It creates no promise unless the program asks for one. */
export class BatchReceipt implements Receipt {
  readonly #batch: Batch;
  readonly #index: number;

  constructor(batch: Batch, index: number) {
    this.#batch = batch;
    this.#index = index;
  }

  /** Returns the outcome, without counting as the program having seen it. */
  outcome(): Promise<StoredRecord | Error> {
    return this.#batch.settled().then(() => this.#batch.outcome(this.#index));
  }

  stored({ signal }: WaitOptions = {}): Promise<StoredRecord> {
    const promise = new WatchedPromise<StoredRecord>((resolve, reject) => {
      const report = () => {
        const outcome = this.#batch.outcome(this.#index);
        if (outcome instanceof Error) {
          this.#batch.reports.push(promise);
          reject(outcome);
        } else {
          resolve(outcome);
        }
      };
      abortable(this.#batch.settled(), signal).then(report, reject);
    });
    return promise.watch(ignore);
  }
}

/** @internal A promise that knows whether the program has looked at it, and never causes an unhandled rejection. */
export class WatchedPromise<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  isObserved = false;

  /** Calls one of the functions without counting as an observer. */
  watch(onRejected: (error: unknown) => void, onFulfilled?: (value: T) => void): this {
    void super.then(onFulfilled, onRejected);
    return this;
  }

  // `await` calls this too, because the promise is not a native one.
  override then<A = T, B = never>(
    onFulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isObserved = true;
    return super.then(onFulfilled, onRejected);
  }
}

/** @internal Calls `send` with the record of a span, and ends the span when that record has its outcome. */
export function traced<Sent extends BatchReceipt | Promise<BatchReceipt>>(
  span: SendSpan,
  send: (record: OutgoingRecord) => Sent,
) {
  const fail = (error: unknown) => span.end({ error });
  const end = (outcome: StoredRecord | Error) =>
    outcome instanceof Error ? fail(outcome) : span.end({ stored: outcome });
  const follow = (receipt: BatchReceipt) => void receipt.outcome().then(end);
  try {
    const sent = send(span.record);
    if (sent instanceof BatchReceipt) follow(sent);
    else if (sent instanceof WatchedPromise) void sent.watch(fail, follow);
    return sent;
  } catch (error) {
    fail(error);
    throw error;
  }
}
