import { create } from "@bufbuild/protobuf";
import { type Action, type ConsumedRecord, heldBehind, RELEASE, retryAction } from "../consumer/record.js";
import { QuorumqError, TransactionAbortedError } from "../errors.js";
import { abortedBy, failure, isTransient, messageOf } from "../failures.js";
import type { Record as RecordMessage } from "../gen/quorumq/v1/records_pb.js";
import {
  TransactionEnd,
  TransactionService,
  TransactionState as State,
  type TransactRequest,
  TransactRequestSchema,
  type TransactResponse,
  TransactResponseSchema,
} from "../gen/quorumq/v1/transactions_pb.js";
import { integer, text, type WaitOptions } from "../options.js";
import type { Plugins, SendSpan } from "../plugins.js";
import { type OutgoingRecord, type RoutedRecord, toMessage, toRoutedMessage } from "../records/outgoing.js";
import type { Cluster } from "../transport/cluster.js";
import { abortable, Condition, ignore, now } from "../waiting.js";
import { Inputs } from "./inputs.js";
import type { Owner, Owners } from "./owners.js";
import { REPEATABLE_MS, type TransactionSettings } from "./settings.js";
import { StepBuffer } from "./step-buffer.js";

/** A transaction that has sent nothing by then makes itself known, so that the broker lists and times it. */
const ANNOUNCE_AFTER_MS = 1000;
const ABORT_TIMEOUT_MS = 10_000;
const INQUIRY_INTERVAL_MS = 1000;

/**
 * Stores records, acknowledges consumed ones and sets stream positions, all or nothing. It buffers its work, so a short
 * transaction is a single request.
 *
 * Every failure but an invalid argument ends the transaction, as does aborting the signal of one of its calls. The
 * error is a `TransactionAbortedError` if nothing takes effect, and an `OutcomeUnknownError` if a commit may have arrived.
 */
export class Transaction implements AsyncDisposable {
  readonly #cluster: Cluster;
  readonly #plugins: Plugins;
  readonly #owners: Owners;
  readonly #owner: Owner;
  readonly #settings: TransactionSettings;
  readonly #onEnd: () => void;
  readonly #inputs = new Inputs();
  readonly #interrupt = new AbortController();
  readonly #resolved = new Condition();
  readonly #announcement: NodeJS.Timeout;
  /** The spans of the records, which end with the transaction. */
  readonly #spans: SendSpan[] = [];
  #buffer = new StepBuffer();
  /** The end of the queue of requests. Steps must not overlap. */
  #turn: Promise<unknown> = Promise.resolve();
  #steps = 0;
  #id = "";
  /** The states follow each other in this order. Only an open transaction takes more work. */
  #state: "open" | "ending" | "in doubt" | "ended" = "open";
  #failure: QuorumqError | undefined;

  /** @internal */
  constructor(
    { cluster, plugins, owners }: { cluster: Cluster; plugins: Plugins; owners: Owners },
    owner: Owner,
    settings: TransactionSettings,
    onEnd: () => void,
  ) {
    this.#cluster = cluster;
    this.#plugins = plugins;
    this.#owners = owners;
    this.#owner = owner;
    this.#settings = settings;
    this.#onEnd = onEnd;
    const announce = async () => {
      if (this.#steps === 0) await this.#step(new StepBuffer());
    };
    this.#announcement = setTimeout(() => void this.#enqueue(announce), ANNOUNCE_AFTER_MS).unref();
  }

  /** The name of the transaction in listings and traces. It is empty until a node has answered a request. */
  get id(): string {
    return this.#id;
  }

  /**
   * Adds a copy of a record for a topic. The record cannot have a `dedupId`. Invalid arguments throw at once. The result
   * waits only when 900 KB are buffered, until that is stored; if it is ignored, the commit reports its failure.
   */
  send(topic: string, record: OutgoingRecord): Promise<void> {
    return this.#add(text("topic", topic, 0, Infinity), record, (marked) => {
      const message = withoutDedupId(toMessage(marked, this.#plugins.codec));
      const partition = marked.partition === undefined ? undefined : integer("partition", marked.partition, 0, 2 ** 31);
      this.#checkOpen();
      this.#bufferWithRoom(message).addRecord(topic, partition, message);
    });
  }

  /** Like `send`, for an exchange. The `subject` is the routing key, and for the exchange `""` it names a queue. */
  publish(exchange: string, record: RoutedRecord): Promise<void> {
    return this.#add(text("exchange", exchange, 0, 255) || (record.subject ?? ""), record, (marked) => {
      const message = withoutDedupId(toRoutedMessage(marked, this.#plugins.codec));
      this.#checkOpen();
      this.#bufferWithRoom(message).addPublish(this.#settings.namespace, exchange, message);
    });
  }

  /**
   * Acknowledges records of queues or streams when the transaction commits. From now on, their own settlements and the
   * result of their handler have no effect. If the transaction aborts, they are delivered again, in a stream together
   * with all later records of their partition.
   *
   * The commit waits until the earlier records of a stream's partition are acknowledged too. It fails if a consumer no
   * longer holds one of the records.
   */
  ack(...records: ConsumedRecord[]): void {
    this.#checkOpen();
    for (const held of records.map(heldBehind)) this.#inputs.pledge(held);
  }

  /** Stores the next offsets of a stream subscription, such as a reader's `positions`, when the transaction commits. */
  setPositions(topic: string, subscription: string, positions: ReadonlyMap<number, bigint>): void {
    for (const [partition, position] of positions) {
      integer("a partition", partition, 0, 2 ** 31);
      if (typeof position !== "bigint") throw new TypeError(`a position must be a bigint, not ${typeof position}`);
      integer("a position", Number(position), 0);
    }
    this.#checkOpen();
    this.#inputs.setPositions(
      text("topic", topic, 0, Infinity),
      text("subscription", subscription, 0, Infinity),
      positions,
    );
  }

  /** Stores the buffered records without committing them. Readers of their partitions then wait for the outcome. */
  async flush({ signal }: WaitOptions = {}): Promise<void> {
    this.#checkOpen();
    await this.#flush(signal);
  }

  /**
   * Resolves when the transaction has taken effect. After an `OutcomeUnknownError`, the client keeps asking in the
   * background, and keeps the records meanwhile. Calling `commit` again waits for that answer.
   */
  async commit({ signal }: WaitOptions = {}): Promise<void> {
    if (this.#state === "open") {
      this.#state = "ending";
      return this.#enqueue(() => this.#commit(), signal);
    }
    await abortable(this.#turn, signal);
    if (this.#state === "in doubt") await this.#resolved.wait(signal, this.#settings.commitTimeoutMs);
    if (this.#failure) throw this.#failure;
  }

  /**
   * Discards the work, and releases the records without counting a failure. It does nothing after `commit`. It cannot
   * fail: a broker that does not hear of it waits for the timeout.
   */
  abort({ signal }: WaitOptions = {}): Promise<void> {
    return this.#abort(RELEASE, signal);
  }

  /** Aborts the transaction unless it has ended. That normally follows an error, so it counts as a failed attempt. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.abortAfter("the transaction ended without a commit");
  }

  /** @internal Aborts, and counts a failed attempt of the records. */
  abortAfter(error: unknown): Promise<void> {
    return this.#abort(retryAction(messageOf(error)), undefined);
  }

  async #abort(action: Action, signal: AbortSignal | undefined): Promise<void> {
    const wasOpen = this.#state === "open";
    if (wasOpen) this.#state = "ending";
    const discard = () => this.#discard(abortedBy(failure("UNSPECIFIED", "the program aborted it")), action);
    await this.#enqueue(wasOpen ? discard : () => Promise.resolve(), signal).catch(ignore);
  }

  #checkOpen(): void {
    if (this.#state !== "open") throw this.#failure ?? failure("CLOSED", "the transaction has ended");
  }

  /** Runs `work` after the earlier requests, unless they have ended the transaction. Then it reports any failure. */
  #enqueue(work: () => Promise<void>, signal?: AbortSignal): Promise<void> {
    const interrupt = () => this.#interrupt.abort(signal?.reason);
    if (signal?.aborted) interrupt();
    signal?.addEventListener("abort", interrupt);
    const done = this.#turn
      .then(async () => {
        if (this.#state === "open" || this.#state === "ending") await work();
        if (this.#failure) throw this.#failure;
      })
      .finally(() => signal?.removeEventListener("abort", interrupt));
    this.#turn = done.catch(ignore);
    return done;
  }

  #takeBuffer(): StepBuffer {
    const full = this.#buffer;
    this.#buffer = new StepBuffer();
    return full;
  }

  #flush(signal?: AbortSignal): Promise<void> {
    const full = this.#takeBuffer();
    return this.#enqueue(() => this.#step(full), signal);
  }

  /** Calls `buffer` with the record, to which tracing may add headers, and flushes if that fills the buffer. */
  #add(destination: string, record: OutgoingRecord, buffer: (marked: OutgoingRecord) => void): Promise<void> {
    const span = this.#plugins.telemetry?.startSend(destination, record);
    const before = this.#buffer;
    try {
      buffer(span?.record ?? record);
    } catch (error) {
      span?.end({ error });
      throw error;
    }
    if (span) this.#spans.push(span);
    if (this.#buffer.isFull) return this.#flush();
    return this.#buffer === before ? Promise.resolve() : this.#enqueue(() => Promise.resolve());
  }

  /** Returns the buffer, after starting to flush it if the record does not fit. */
  #bufferWithRoom(record: RecordMessage): StepBuffer {
    if (!this.#buffer.hasRoom(record)) void this.#flush();
    return this.#buffer;
  }

  /** Sends work that does not end the transaction. A failure ends it. */
  async #step(work: StepBuffer): Promise<void> {
    const request = await this.#prepare(work);
    if (request instanceof QuorumqError) return this.#fail(request);
    const answer = await this.#call(request, this.#settings.commitTimeoutMs, this.#interrupt.signal);
    if (answer instanceof QuorumqError) await this.#fail(answer);
    else this.#id = answer.transactionId;
  }

  async #batchLimit(topic: string): Promise<number> {
    const { batchLimits } = this.#cluster;
    const options = { timeoutMs: this.#settings.commitTimeoutMs, signal: this.#interrupt.signal };
    const limit = batchLimits.get(topic) ?? (await this.#cluster.route(topic, options)).metadata.batchBytesMax;
    batchLimits.set(topic, limit);
    return limit;
  }

  /** Returns the next step. */
  async #prepare(work: StepBuffer): Promise<TransactRequest | QuorumqError> {
    const request = await work.finish((topic) => this.#batchLimit(topic)).catch(asFailure);
    if (request instanceof QuorumqError) return request;
    if (this.#steps === 0) this.#owner.number++;
    return { ...request, step: this.#steps++, timeoutMs: BigInt(this.#settings.timeoutMs) };
  }

  #call(request: TransactRequest, timeoutMs: number, signal?: AbortSignal): Promise<TransactResponse | QuorumqError> {
    const signed = { ...request, owner: this.#owner.identity ?? { case: undefined }, number: this.#owner.number };
    return this.#cluster.call(TransactionService.method.transact, signed, { timeoutMs, signal }).catch(asFailure);
  }

  async #commit(): Promise<void> {
    const [{ signal }, { timeoutMs, commitTimeoutMs }] = [this.#interrupt, this.#settings];
    const inputs = await this.#inputs.collect(timeoutMs, signal).catch(asFailure);
    if (inputs instanceof QuorumqError) return this.#fail(inputs);
    if (signal.aborted) return this.#fail(asFailure(signal.reason));
    for (const ack of inputs.acks) {
      this.#buffer.addAck(ack);
      if (this.#buffer.isFull) await this.#step(this.#takeBuffer());
      if (this.#failure) return;
    }
    if (this.#steps === 0 && this.#buffer.isEmpty && inputs.positions.length === 0) {
      this.#end(undefined, false);
      return;
    }
    const last = await this.#prepare(this.#takeBuffer());
    if (last instanceof QuorumqError) return this.#fail(last);
    const request = { ...last, positions: inputs.positions, end: TransactionEnd.COMMIT };
    const giveUpAt = now() + REPEATABLE_MS;
    const answer = await this.#call(request, commitTimeoutMs, signal);
    if (!(answer instanceof QuorumqError)) {
      this.#committed(answer);
      return;
    }
    if (answer.outcomeKnown || answer instanceof TransactionAbortedError) return this.#fail(answer);
    if (!isTransient(answer) && (await this.#inquire(answer))) return;
    const message = `the transaction may have committed: ${answer.reason}: ${answer.message}`;
    const unknown = (this.#failure = failure("OUTCOME_UNKNOWN", message, { outcomeKnown: false }));
    this.#state = "in doubt";
    void this.#resolve(answer, unknown, giveUpAt);
  }

  /** Asks for an abort, whose answer tells whether a commit came first. Returns false if the outcome is still unknown. */
  async #inquire(doubt: QuorumqError, timeoutMs?: number): Promise<boolean> {
    const reply = await this.#sendAbort(timeoutMs);
    if (reply?.state === State.COMMITTED || reply?.state === State.COMMITTING) this.#committed(reply);
    else if (reply) await this.#fail(abortedBy(doubt));
    return reply !== undefined;
  }

  /** Finds the outcome in the background, so that the consumers learn what has become of their records. */
  async #resolve(doubt: QuorumqError, unknown: QuorumqError, giveUpAt: number): Promise<void> {
    while (now() < giveUpAt && !this.#cluster.isClosed) {
      if (await this.#inquire(doubt, Math.max(1, Math.floor(giveUpAt - now())))) return;
      await this.#cluster.pause(INQUIRY_INTERVAL_MS);
    }
    this.#inputs.abandon(unknown);
    this.#end(unknown, true);
  }

  #committed({ transactionId, state }: TransactResponse): void {
    this.#id = transactionId;
    this.#inputs.committed();
    this.#end(undefined, state !== State.COMMITTED);
  }

  /** Ends a transaction that can no longer commit. */
  async #fail(cause: QuorumqError): Promise<void> {
    const error = abortedBy(cause);
    if (error.abortReason === "BATCH_TOO_LARGE") this.#cluster.batchLimits.clear(); // A limit is out of date.
    const isBlameless = error.retriable && !["TRANSACTION_TIMED_OUT", "BATCH_TOO_LARGE"].includes(error.abortReason);
    const action = isBlameless ? RELEASE : retryAction(error.message);
    if (!(cause instanceof TransactionAbortedError)) return this.#discard(error, action);
    this.#inputs.aborted(action); // The broker knows already.
    this.#end(error, error.abortReason === "NO_LEADER");
  }

  /** Tells the broker of the abort, so that the partitions need not wait for the timeout. */
  async #discard(error: TransactionAbortedError, action: Action): Promise<void> {
    const reply =
      this.#steps === 0 ? undefined : await abortable(this.#sendAbort(), this.#interrupt.signal).catch(() => undefined);
    this.#inputs.aborted(action);
    this.#end(error, this.#steps > 0 && reply?.state !== State.ABORTED);
  }

  /** Returns nothing if no node has told the outcome. */
  async #sendAbort(timeoutMs = Math.min(ABORT_TIMEOUT_MS, this.#settings.commitTimeoutMs)) {
    const answer = await this.#call(create(TransactRequestSchema, { end: TransactionEnd.ABORT }), timeoutMs);
    if (answer instanceof TransactionAbortedError) return create(TransactResponseSchema, { state: State.ABORTED });
    return answer instanceof QuorumqError ? undefined : answer;
  }

  #end(error: QuorumqError | undefined, lingers: boolean): void {
    this.#state = "ended";
    this.#failure = error;
    this.#buffer = new StepBuffer();
    clearTimeout(this.#announcement);
    for (const span of this.#spans.splice(0)) span.end({ error, transactionId: this.#id });
    this.#onEnd();
    this.#owners.release(this.#owner, error instanceof TransactionAbortedError ? error : undefined, lingers);
    this.#resolved.notify();
  }
}

function withoutDedupId<T extends { dedupId: string }>(message: T): T {
  if (message.dedupId) throw new TypeError("a record in a transaction cannot have a dedupId");
  return message;
}

/** Anything but an error of the library is the reason of a signal. */
function asFailure(error: unknown): QuorumqError {
  if (error instanceof QuorumqError) return error;
  return failure("TIMEOUT", `the call was interrupted: ${messageOf(error)}`, { outcomeKnown: false });
}
