import type { MessageInitShape } from "@bufbuild/protobuf";
import type { QuorumqError } from "../errors.js";
import { failure } from "../failures.js";
import type { SettlementSchema } from "../gen/quorumq/v1/messaging_pb.js";
import { integer, type WaitOptions, YEAR_MS } from "../options.js";
import { encodeHeaders, type HeadersInit } from "../records/headers.js";
import type { ReceivedBatch, ReceivedRecord } from "../records/incoming.js";
import { abortable, ignore } from "../waiting.js";
import { leaseMs } from "./settings.js";

/**
 * A record that a consumer holds until it is settled. Settling does not block, because settlements are sent in
 * batches. Only the first settlement of a record counts.
 */
export interface ConsumedRecord extends ReceivedRecord {
  /** How often the record has been delivered, including this time. */
  readonly deliveryCount: number;
  /** How often it was retried, or its lease or session was lost. */
  readonly failedAttempts: number;
  /** Marks the record as processed. */
  ack(): void;
  /** Makes the record available again without counting a failure. */
  release(): void;
  /** Counts a failure and redelivers the record after `delayMs`, by default with the subscription's backoff. */
  retry(options?: { delayMs?: number; reason?: string }): void;
  /** Makes the record a dead letter, with additional headers. A stream without a dead-letter topic retries it. */
  deadLetter(options?: { reason?: string; headers?: HeadersInit }): void;
  /** Removes the record for good, without making it a dead letter. Streams throw `FEATURE_NOT_ENABLED`. */
  discard(): void;
  /** Sets the lease's deadline to `leaseMs` from now. It has no effect if leases last as long as the session. */
  extend(leaseMs?: number): void;
  /** Sends the settlement at once and waits for its confirmation. Rejects with `LEASE_LOST` if it came too late. */
  confirmed(options?: WaitOptions): Promise<void>;
}

/** @internal What to do with a record, in protocol form. */
export type Action = NonNullable<MessageInitShape<typeof SettlementSchema>["action"]>;

/** @internal Receives what the program decides about its records. */
export interface Settler {
  /** Takes the first settlement of a record. It may throw to refuse it. */
  settle(record: HeldRecord, action: Action): void;
  extend(record: HeldRecord, leaseMs: number | undefined): void;
  /** Sends pending settlements, and has the node answer them, without delay. */
  hurry(): void;
}

/** A record goes through these states in order, and can skip some. */
type State = "buffered" | "taken" | "settling" | "done";

/** @internal */
export const ACK: Action = { case: "ack", value: {} };
/** @internal */
export const RELEASE: Action = { case: "release", value: {} };
const RELEASE_UNSEEN: Action = { case: "release", value: { undelivered: true } };

/** @internal Returns a retry, with a reason that is cut to the 1,000 bytes that nodes accept. */
export function retryAction(reason: string, delayMs?: number): Action {
  const delay = delayMs === undefined ? undefined : BigInt(integer("delayMs", delayMs, 0, YEAR_MS));
  return { case: "retry", value: { reason: cutReason(reason), delayMs: delay } };
}

/** @internal Cuts a text to 1,000 bytes. */
export function cutReason(reason: string): string {
  // encodeInto never writes a partial character.
  return reason.slice(0, new TextEncoder().encodeInto(reason, new Uint8Array(1000)).read);
}

/** @internal What the records that arrived together have in common. */
export interface Arrival {
  readonly settler: Settler;
  readonly batch: ReceivedBatch;
  readonly leaseId: bigint;
  readonly time: number;
  /** When the lease ends unless it is extended. */
  readonly leaseEndsAt: number;
}

/** @internal The bookkeeping of one delivered record. The program sees only what `view` returns. */
export class HeldRecord {
  #state: State = "buffered";
  /** The count that includes this record while it is taken. */
  #usage: { inUse: number } | undefined;
  readonly offset: number;
  // V8 allocates a box for each field that holds a fraction, so these times stay undefined until they are needed.
  /** When the program got the record. */
  takenAt: number | undefined;
  #leaseEndsAt: number | undefined;
  #renewedUntil: number | undefined;
  /** Whether a settlement may have taken effect without being confirmed. */
  inDoubt = false;
  /** The transaction that settles the record. */
  pledgedTo: object | undefined;
  /** How the program has settled the record, outside a transaction. */
  settlement: Action | undefined;
  #error: QuorumqError | undefined;
  #done: Promise<void> | undefined;
  #resolve: (() => void) | undefined;

  constructor(
    readonly arrival: Arrival,
    /** The record's place in the batch. */
    readonly index: number,
    readonly deliveryCount: number,
    readonly failedAttempts: number,
  ) {
    this.offset = arrival.batch.offset(index);
  }

  /** When the lease ends, as far as the client knows. */
  get leaseEndsAt(): number {
    return this.#leaseEndsAt ?? this.arrival.leaseEndsAt;
  }

  set leaseEndsAt(time: number) {
    this.#leaseEndsAt = time;
  }

  /** The deadline that the latest extension asked for, or else the original one. */
  get renewedUntil(): number {
    return this.#renewedUntil ?? this.arrival.leaseEndsAt;
  }

  set renewedUntil(time: number) {
    this.#renewedUntil = time;
  }

  get state(): State {
    return this.#state;
  }

  /** Whether the record still waits for a settlement. */
  get isOpen(): boolean {
    return this.state === "buffered" || this.state === "taken";
  }

  /** Decodes the record. The result is not kept, so it can be collected while the settlement is on its way. */
  data(): ReceivedRecord {
    return this.arrival.batch.record(this.index);
  }

  /** Returns a new view for the program. */
  view(): ConsumedRecord {
    return new RecordHandle(this);
  }

  release(): void {
    this.settle(RELEASE);
  }

  /** Releases a record that the program has not received, which therefore uses no attempt. */
  releaseUnseen(): void {
    this.settle(RELEASE_UNSEEN);
  }

  /** Starts the processing time, and counts the record as in use until it is settled or lost. */
  take(time: number, usage: { inUse: number }): void {
    this.takenAt = time;
    if (this.#state !== "buffered") return;
    this.#state = "taken";
    (this.#usage = usage).inUse++;
  }

  /** Notes that a settlement awaits its confirmation. */
  markSettling(): void {
    this.#advance("settling");
  }

  settle(action: Action): void {
    if (!this.isOpen || this.pledgedTo) return;
    this.arrival.settler.settle(this, action);
    this.settlement = action;
  }

  /** Ends the record, successfully unless there is an error. */
  finish(error?: QuorumqError): void {
    if (this.state === "done") return;
    this.#advance("done");
    this.#error = error;
    this.#resolve?.();
  }

  async confirmed(signal: AbortSignal | undefined): Promise<void> {
    if (this.state !== "done") {
      this.arrival.settler.hurry();
      await abortable((this.#done ??= new Promise((resolve) => (this.#resolve = resolve))), signal);
    }
    if (this.#error) throw this.#error;
  }

  #advance(state: State): void {
    if (this.#state === "taken" && this.#usage) this.#usage.inUse--;
    this.#state = state;
  }
}

/** @internal Ends records that the consumer no longer holds. */
export function lose(records: Iterable<HeldRecord>, cause: string): void {
  // The records share their errors, because capturing thousands of stack traces is slow.
  const message = `the consumer no longer holds the record, so it may be delivered again: ${cause}`;
  const [certain, doubtful] = [true, false].map((outcomeKnown) => failure("LEASE_LOST", message, { outcomeKnown }));
  for (const record of records) record.finish(record.inDoubt ? doubtful : certain);
}

/** @internal Returns the bookkeeping behind the program's view of a record. */
export function heldBehind(record: ConsumedRecord): HeldRecord {
  return RecordHandle.held(record);
}

/** The program's view of a record. Its fields are plain data, so it can be logged and spread. */
class RecordHandle implements ConsumedRecord {
  declare readonly topic;
  declare readonly partition;
  declare readonly offset;
  declare readonly key;
  declare readonly value;
  declare readonly headers;
  declare readonly timestampMs;
  declare readonly appendTimeMs;
  declare readonly subject;
  declare readonly priority;
  declare readonly dedupId;
  declare readonly deliverAtMs;
  declare readonly expiresAtMs;
  declare readonly deliveryCount;
  declare readonly failedAttempts;
  readonly #held: HeldRecord;

  static held(record: ConsumedRecord): HeldRecord {
    if (#held in record) return record.#held;
    throw new TypeError("the record does not come from a consumer");
  }

  constructor(held: HeldRecord) {
    // Object.assign is several times slower.
    const data = (this.#held = held).data();
    this.topic = data.topic;
    this.partition = data.partition;
    this.offset = data.offset;
    this.key = data.key;
    this.value = data.value;
    this.headers = data.headers;
    this.timestampMs = data.timestampMs;
    this.appendTimeMs = data.appendTimeMs;
    this.subject = data.subject;
    this.priority = data.priority;
    this.dedupId = data.dedupId;
    this.deliverAtMs = data.deliverAtMs;
    this.expiresAtMs = data.expiresAtMs;
    this.deliveryCount = held.deliveryCount;
    this.failedAttempts = held.failedAttempts;
  }

  headerText(name: string): string | undefined {
    return this.#held.data().headerText(name);
  }

  ack(): void {
    this.#held.settle(ACK);
  }

  release(): void {
    this.#held.release();
  }

  retry({ delayMs, reason = "" }: { delayMs?: number; reason?: string } = {}): void {
    this.#held.settle(retryAction(reason, delayMs));
  }

  deadLetter({ reason = "", headers = [] }: { reason?: string; headers?: HeadersInit } = {}): void {
    const encoded = encodeHeaders(headers, 100);
    const bytes = encoded.reduce((sum, { name, value }) => sum + Buffer.byteLength(name) + (value?.length ?? 0), 0);
    integer("the size of the headers", bytes, 0, 32 * 1024);
    this.#held.settle({ case: "deadLetter", value: { reason: cutReason(reason), headers: encoded } });
  }

  discard(): void {
    this.#held.settle({ case: "deadLetter", value: { discard: true } });
  }

  extend(ms?: number): void {
    const checked = ms === undefined ? undefined : leaseMs(ms);
    if (this.#held.isOpen) this.#held.arrival.settler.extend(this.#held, checked);
  }

  confirmed({ signal }: WaitOptions = {}): Promise<void> {
    const confirmed = this.#held.confirmed(signal);
    confirmed.catch(ignore); // The consumer logs lost leases, so a result that nobody awaits hides nothing.
    return confirmed;
  }
}
