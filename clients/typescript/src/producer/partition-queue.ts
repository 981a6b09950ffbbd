import { ClosedError, NotFoundError, ProducerFailedError, type QuorumqError } from "../errors.js";
import { amend, failure, fromMessage, isCut, isTransient } from "../failures.js";
import { type Error as ErrorMessage, Reason } from "../gen/quorumq/v1/errors_pb.js";
import type { ProduceResponse } from "../gen/quorumq/v1/messaging_pb.js";
import { now } from "../waiting.js";
import type { Batch } from "./batch.js";

/** A partition remembers the offsets of this many batches of a producer, for answering repeats. */
const REMEMBERED_BATCHES = 64;
/** The size of a batch that is expected to pass any proxy. */
const PASSING_BYTES = 60_000;

/** The identity under which a partition checks sequences. */
export interface Identity {
  producerId: bigint;
  epoch: number;
}

/** The size limits of the topic. */
interface Limits {
  recordBytesMax: number;
  batchBytesMax: number;
}

/**
 * Orders the batches of one partition and assigns their sequences. It does no I/O.
 *
 * It follows go-back-N: after any failure it sends nothing until all attempts have ended, and then starts again from
 * the oldest unacknowledged batch. A batch keeps its sequence while a copy of it may be stored, because the partition
 * would otherwise take different records for a repeat, or store the old copy beside the new one.
 *
 * Records with deduplication ids have a queue without an identity, since their ids make repeats harmless.
 */
export class PartitionQueue {
  /** The batch that takes records. */
  open: Batch | undefined;
  /** Whether the open batch has lingered long enough. */
  isDue = false;
  /** The closed batches that are not acknowledged, oldest first. */
  batches: Batch[] = [];
  inFlight = 0;
  /** Why the latest attempt failed. */
  lastError: QuorumqError | undefined;
  /** Why the first batch was rejected for good or timed out. */
  firstLoss: QuorumqError | undefined;
  #state: "sending" | "rewinding" | "renewing" = "sending";
  #nextOrdinal = 0;
  #passingBytes = PASSING_BYTES;

  constructor(
    readonly partition: number,
    public identity?: Identity,
    private nextSequence = 0,
  ) {}

  get isEmpty(): boolean {
    return !this.open && this.batches.length === 0;
  }

  /** When the oldest unanswered attempt was sent. */
  get oldestSentAt(): number | undefined {
    return this.inFlight > 0 ? this.batches.find((batch) => batch.sentAt !== undefined)?.sentAt : undefined;
  }

  /** Whether it is unknown which records earlier attempts have stored. */
  get hasDoubt(): boolean {
    return this.batches.some((batch) => batch.inDoubt && !batch.isStale);
  }

  /** Whether `send` may be called. */
  get canSend(): boolean {
    if (this.#state !== "sending") return false;
    const [first] = this.batches;
    const next = this.batches[this.inFlight] ?? (this.isDue ? this.open : undefined);
    const isTooFarAhead = first?.sequence !== undefined && this.#nextOrdinal - first.ordinal >= REMEMBERED_BATCHES;
    return next !== undefined && (next.sequence !== undefined || !isTooFarAhead);
  }

  /** Whether a proxy's body limit may be too low for the batch to send next. */
  get nextGoesAlone(): boolean {
    const next = this.batches[this.inFlight] ?? this.open;
    return !!next && (next.wasCut || next.size > this.#passingBytes);
  }

  seal(): void {
    if (!this.open) return;
    this.open.trim();
    this.batches.push(this.open);
    this.open = undefined;
    this.isDue = false;
  }

  /** Starts an attempt at the next batch, and returns it. */
  send(): Batch {
    if (this.inFlight === this.batches.length) this.seal();
    const batch = this.batches[this.inFlight];
    if (!batch) throw new RangeError("there is no batch to send");
    if (this.identity && batch.sequence === undefined) {
      batch.sequence = this.nextSequence;
      batch.ordinal = this.#nextOrdinal++;
      this.nextSequence += batch.count;
    }
    batch.sentAt = now();
    batch.rejection = undefined;
    batch.isStale = false;
    batch.wasFirst = this.inFlight++ === 0;
    return batch;
  }

  /** Ends an attempt with the node's response. Returns the error to back off for, if there is one. */
  answered(batch: Batch, response: ProduceResponse): QuorumqError | undefined {
    if (response.error?.reason === Reason.STALE_PARTITIONS) return this.#stale(batch, response, response.error);
    if (response.error) {
      // A gap is expected behind a batch that failed. It closes when both are sent again.
      const { expectedSequence } = response.error;
      const isFollowUp =
        !batch.wasFirst && expectedSequence !== undefined && expectedSequence <= (batch.sequence ?? -1);
      if (!isFollowUp) return this.failed(batch, fromMessage(response.error));
      this.#rewind(batch);
      return undefined;
    }
    const unfinished = response.results.flatMap(({ error }) => (error ? [fromMessage(error)] : [])).find(isTransient);
    if (unfinished) return this.failed(batch, amend(unfinished, { outcomeKnown: false }));
    const stale = response.results.find(({ error }) => error?.reason === Reason.STALE_PARTITIONS)?.error;
    if (stale) return this.#stale(batch, response, stale);
    this.inFlight--;
    this.lastError = undefined;
    this.batches.splice(this.batches.indexOf(batch), 1);
    this.#passingBytes = Math.max(this.#passingBytes, batch.size);
    batch.finish(response);
    return undefined;
  }

  /** Ends an attempt with an error. Returns the error if it is one to back off for. */
  failed(batch: Batch, error: QuorumqError): QuorumqError | undefined {
    this.#rewind(batch);
    batch.inDoubt ||= !error.outcomeKnown;
    batch.wasCut ||= isCut(error);
    this.lastError = error;
    if (isTransient(error)) return error;
    batch.rejection = error;
    return undefined;
  }

  /**
   * Prepares to send again after a failure. Returns a rejection that the queue cannot deal with by itself. It
   * stops the producer unless `renew` helps.
   */
  recover(limits: Limits): { error: QuorumqError; isRenewable: boolean } | undefined {
    if (this.#state !== "rewinding" || this.inFlight > 0) return undefined;
    // A rejected batch further back is sent again, and dealt with when those before it are acknowledged.
    const [batch] = this.batches;
    const error = batch?.rejection;
    if (batch && error) {
      const canRenumber = this.#takeBackSequences();
      if (!canRenumber && error.reason === "REQUEST_TOO_LARGE" && this.batches[1]?.sequence === undefined) {
        // Its sequences can be neither used again nor skipped, but no other batch depends on them.
        this.batches.shift();
        batch.finish(amend(error, { outcomeKnown: false }));
        this.#state = "renewing";
        return { error, isRenewable: true };
      }
      if (!canRenumber || concernsProducer(error)) {
        const isRenewable = canRenumber && error.reason === "PRODUCER_EXPIRED";
        if (isRenewable) this.#state = "renewing";
        return { error, isRenewable };
      }
      this.batches = [...this.#replace(batch, error, limits), ...this.batches.slice(1)];
    }
    this.#state = "sending";
    return undefined;
  }

  /** Continues under a new identity, after `recover` has allowed it. */
  renew(identity: Identity | undefined): void {
    if (identity) [this.identity, this.nextSequence] = [identity, 0];
    this.#state = "sending";
  }

  /** Empties a queue that has nothing in flight or in doubt, and frees its sequences. */
  takeAll(): Batch[] {
    this.#takeBackSequences();
    this.seal();
    return this.batches.splice(0);
  }

  /** Fails the batches that were created before `time`. */
  expire(time: number, message: string): void {
    if (this.open && this.open.createdAt < time) this.seal();
    const expired = this.batches.filter((batch) => batch.createdAt < time);
    if (expired.length === 0) return;
    if (this.inFlight === 0) this.#takeBackSequences();
    const mustStay = (batch: Batch) => batch.sequence !== undefined || batch.sentAt !== undefined;
    this.batches = this.batches.filter((batch) => batch.createdAt >= time || mustStay(batch));
    if (this.lastError) message += `; the last attempt failed with ${this.lastError.reason}: ${this.lastError.message}`;
    this.firstLoss ??= failure("DELIVERY_TIMEOUT", message);
    for (const batch of expired) {
      if (!mustStay(batch)) batch.finish(failure("DELIVERY_TIMEOUT", message, { outcomeKnown: !batch.inDoubt }));
      else if (!batch.isSettled) batch.giveUp(failure("DELIVERY_TIMEOUT", message, { outcomeKnown: false }));
    }
  }

  /** Fails all batches because the producer stops. */
  abort(cause: QuorumqError): void {
    this.seal();
    const message = `the producer stopped with ${cause.reason}: ${cause.message}`;
    for (const batch of this.batches.splice(0)) {
      const outcomeKnown = !batch.inDoubt && batch.sentAt === undefined;
      if (!(cause instanceof ClosedError)) batch.finish(amend(cause, { outcomeKnown }));
      else batch.finish(failure(outcomeKnown ? "NOT_SENT" : "OUTCOME_UNKNOWN", message, { outcomeKnown }));
    }
    this.inFlight = 0;
  }

  /**
   * Ends an attempt with STALE_PARTITIONS. A partition looks for repeats first, so no copy of the batch or of a later
   * sequence is stored, or ever will be. Deduplication ids have results of their own. Those that are stored must stay
   * in the partition that knows them.
   */
  #stale(batch: Batch, { results }: ProduceResponse, error: ErrorMessage): QuorumqError {
    this.#rewind(batch);
    if (this.identity) for (const later of this.batches.slice(this.batches.indexOf(batch))) later.inDoubt = false;
    for (const [index, result] of results.entries()) if (!result.error) batch.pin(index);
    batch.inDoubt = results.some((result) => !result.error);
    batch.isStale = true;
    return (this.lastError = fromMessage(error));
  }

  #rewind(batch: Batch): void {
    batch.sentAt = undefined;
    this.inFlight--;
    this.#state = "rewinding";
  }

  /** Frees the sequences of all batches if none of them can be stored any more, and returns whether it did. */
  #takeBackSequences(): boolean {
    if (!this.identity) return true;
    if (this.batches.some((batch) => batch.inDoubt)) return false;
    this.nextSequence = this.batches[0]?.sequence ?? this.nextSequence;
    for (const batch of this.batches) batch.sequence = undefined;
    return true;
  }

  /** Fails a rejected batch, or returns its pieces if it is too large. */
  #replace(batch: Batch, error: QuorumqError, { batchBytesMax, recordBytesMax }: Limits): Batch[] {
    if (batch.count === 1 || batch.isSettled || !error.reason.endsWith("_TOO_LARGE")) {
      this.firstLoss ??= error;
      batch.finish(amend(error, { outcomeKnown: !batch.inDoubt }));
      return [];
    }
    // The known limits may be out of date, so the pieces are smaller than the batch in any case.
    return batch.split(Math.min(batchBytesMax, batch.size / 2), recordBytesMax);
  }
}

/** Returns whether every other batch would be rejected in the same way. */
function concernsProducer(error: QuorumqError): boolean {
  const isAboutTopic = error instanceof NotFoundError || error.reason === "TOPIC_REPLACED";
  return isAboutTopic || error instanceof ProducerFailedError || error.reason === "UNAUTHENTICATED";
}
