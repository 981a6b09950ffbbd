import { setImmediate } from "node:timers/promises";
import { Deque } from "../deque.js";
import type { QuorumqError } from "../errors.js";
import { failure } from "../failures.js";
import { KeyHash } from "../gen/quorumq/v1/admin_pb.js";
import { MessagingService, type OpenProducerResponse } from "../gen/quorumq/v1/messaging_pb.js";
import { type CallOptions, TIMER_MS_MAX, type WaitOptions } from "../options.js";
import type { Plugins } from "../plugins.js";
import { type OutgoingRecord, PreparedRecord } from "../records/outgoing.js";
import type { Cluster } from "../transport/cluster.js";
import type { Route } from "../transport/route.js";
import { abortable, ignore, Pacer } from "../waiting.js";
import { Accumulator, type BatchListener } from "./accumulator.js";
import type { Batch } from "./batch.js";
import { PartitionQueue } from "./partition-queue.js";
import { type BatchReceipt, type Receipt, type StoredRecord, traced, WatchedPromise } from "./receipt.js";
import { Sender } from "./sender.js";
import { type ProducerOptions, type ProducerSettings, producerSettings } from "./settings.js";

/** Bounds the memory of a program that neither looks at results nor flushes. */
const FAILURES_KEPT_MAX = 1000;

/** The last record of a named producer in one partition, at the time of opening. */
export interface ProducerPosition {
  /** The sequence of the last record. It is one less than the number of records that the name has stored there. */
  readonly lastSequence: bigint | undefined;
  /** The offset of that record. */
  readonly lastOffset: bigint | undefined;
}

/** What a producer gets from its client. */
interface Services {
  cluster: Cluster;
  plugins: Plugins;
}

/** A record that waits for buffer space. `record` is absent once its wait is aborted. */
interface Waiter {
  record: PreparedRecord | undefined;
  resolve: (receipt: BatchReceipt) => void;
  reject: (error: unknown) => void;
}

/** Sends records to one topic in batches. Each record is stored once, and in the order of sending. */
export class Producer implements AsyncDisposable {
  /** The producers that have unacknowledged records. */
  static readonly #busy = new Set<Producer>();

  static {
    // Nothing asynchronous can run any more at this point, so the loss can only be reported.
    process.on("exit", () => {
      for (const producer of Producer.#busy) producer.#reportLoss();
    });
  }

  /** The topic's name as the program gave it. */
  readonly topic: string;
  /** The last record stored under this producer's name before it was opened, by partition. */
  readonly opened: readonly ProducerPosition[];
  readonly #cluster: Cluster;
  readonly #plugins: Plugins;
  readonly #route: Route;
  readonly #lingerMs: number;
  readonly #onClose: () => void;
  readonly #accumulator: Accumulator;
  readonly #sender: Sender;
  readonly #waiters = new Deque<Waiter>();
  readonly #pacer = new Pacer();
  readonly #keepAlive = setInterval(ignore, TIMER_MS_MAX).unref();
  /** Resolves when all records that wait for buffer space have been accepted or rejected. */
  #admitted: Promise<unknown> | undefined;
  #failures: { error: unknown; source: { isObserved: boolean } }[] = [];
  #linger: NodeJS.Timeout | undefined;
  #stoppedBy: QuorumqError | undefined;
  #closing: Promise<void> | undefined;

  /** @internal */
  static async open(
    services: Services,
    topic: string,
    options: ProducerOptions,
    onClose: () => void,
  ): Promise<Producer> {
    const { cluster } = services;
    const settings = producerSettings(options);
    const route = await cluster.route(topic, options);
    route.defaultKeyHash = settings.kafkaKeyHash ? KeyHash.MURMUR2 : await cluster.storedKeyHash(route, options);
    const opened = await openIdentity(cluster, topic, options);
    return new Producer(services, route, settings, opened, options.name !== undefined, onClose);
  }

  private constructor(
    { cluster, plugins }: Services,
    route: Route,
    settings: ProducerSettings,
    { producerId, epoch, partitions }: OpenProducerResponse,
    isNamed: boolean,
    onClose: () => void,
  ) {
    this.topic = route.name;
    this.opened = partitions
      .toSorted((a, b) => a.partition - b.partition)
      .map(({ lastSequence, lastOffset }) => ({ lastSequence, lastOffset }));
    this.#cluster = cluster;
    this.#plugins = plugins;
    this.#route = route;
    this.#lingerMs = settings.lingerMs;
    this.#onClose = onClose;
    // Sequences begin at 0 in partitions that are added later.
    const newQueue = (partition: number) => {
      const lastSequence = this.opened[partition]?.lastSequence ?? -1n;
      return new PartitionQueue(partition, { producerId, epoch }, Number(lastSequence) + 1);
    };
    const listener: BatchListener = {
      onOpened: (queue) => this.#batchOpened(queue),
      onSettled: (batch) => this.#batchSettled(batch),
    };
    this.#accumulator = new Accumulator(route, newQueue, settings, listener, isNamed);
    const renew = () => openIdentity(cluster, route.name, {}).then(({ producerId, epoch }) => ({ producerId, epoch }));
    this.#sender = new Sender(cluster, route, this.#accumulator, settings, {
      openIdentity: isNamed ? undefined : renew,
      onFatal: (error) => this.#stop(error),
    });
  }

  /** @internal Whether it has failed or is closed, and so takes no more records. */
  get hasStopped(): boolean {
    return this.#stoppedBy !== undefined;
  }

  /**
   * Copies a record into the buffer, and waits only while the buffer is full. The record is not stored yet when this
   * resolves: await `receipt.stored()`, `flush()` or `close()` for that.
   *
   * It rejects if the record is invalid or the producer has stopped. If nobody awaits the promise, the next `flush` or
   * `close` reports the error instead.
   */
  send(record: OutgoingRecord, options?: WaitOptions): Promise<Receipt> {
    const receipt = this.#accept(record, options?.signal);
    if (receipt instanceof Promise) return receipt;
    return this.#pacer.pause()?.then(() => receipt) ?? Promise.resolve(receipt);
  }

  /** Sends a record and waits until it is stored. A loop over this method sends one record at a time. */
  sendAndWait(record: OutgoingRecord, options?: WaitOptions): Promise<StoredRecord> {
    // Waiting for the response lets the event loop run, so this needs no pacing.
    const receipt = this.#accept(record, options?.signal);
    const stored = receipt instanceof Promise ? receipt.then((late) => late.stored(options)) : receipt.stored(options);
    return this.#watched((resolve) => resolve(stored));
  }

  /** Copies a record into the buffer without waiting. Throws `BUFFER_FULL` if there is no space. */
  trySend(record: OutgoingRecord): Receipt {
    const span = this.#plugins.telemetry?.startSend(this.topic, record);
    return span ? traced(span, (marked) => this.#addNow(marked)) : this.#addNow(record);
  }

  /**
   * Sends all buffered records at once and waits for their outcomes. It rejects with the first failure since the
   * previous flush that the program has not seen, or else with the error that stopped the producer.
   */
  async flush({ signal }: WaitOptions = {}): Promise<void> {
    await this.#drain(signal);
    if (this.#stoppedBy) throw this.#stoppedBy;
  }

  /** Flushes and closes the producer. Aborting the signal fails the records that are still unacknowledged. */
  async close({ signal }: WaitOptions = {}): Promise<void> {
    const isFirst = !this.#closing;
    const closing = (this.#closing ??= this.#drain(undefined));
    try {
      await abortable(isFirst ? closing : closing.catch(ignore), signal);
    } finally {
      this.#reportLoss();
      this.#stop(this.#closedError());
      this.#onClose();
    }
  }

  /** Closes the producer. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Returns a promise only if the record has to wait for space or is refused. */
  #accept(record: OutgoingRecord, signal: AbortSignal | undefined): Receipt | Promise<Receipt> {
    try {
      signal?.throwIfAborted();
      const span = this.#plugins.telemetry?.startSend(this.topic, record);
      return span ? traced(span, (marked) => this.#addOrWait(marked, signal)) : this.#addOrWait(record, signal);
    } catch (error) {
      return this.#watched((_, reject) => reject(error));
    }
  }

  #addOrWait(record: OutgoingRecord, signal: AbortSignal | undefined): BatchReceipt | Promise<BatchReceipt> {
    const prepared = this.#prepare(record);
    return this.#add(prepared) ?? this.#waitForSpace(prepared, signal);
  }

  #addNow(record: OutgoingRecord): BatchReceipt {
    const receipt = this.#add(this.#prepare(record));
    if (receipt) return receipt;
    throw failure("BUFFER_FULL", `the buffer of the producer for ${this.topic} is full`, { retriable: true });
  }

  #prepare(record: OutgoingRecord): PreparedRecord {
    if (this.#stoppedBy ?? this.#closing) throw this.#stoppedBy ?? this.#closedError();
    const prepared = new PreparedRecord(record, this.#plugins.codec);
    try {
      this.#accumulator.check(prepared);
    } catch (error) {
      this.#cluster.refresh(this.#route); // The topic's limits, partition count or key hash may have changed.
      throw error;
    }
    return prepared;
  }

  #add(record: PreparedRecord): BatchReceipt | undefined {
    if (this.#waiters.length > 0) return undefined;
    const receipt = this.#accumulator.add(record);
    if (!receipt) this.#sender.sendAll();
    return receipt;
  }

  #waitForSpace(record: PreparedRecord, signal: AbortSignal | undefined): Promise<BatchReceipt> {
    const { promise: admitted, ...settlers } = Promise.withResolvers<BatchReceipt>();
    const waiter: Waiter = { record: record.detach(), ...settlers };
    const abort = () => {
      waiter.record = undefined;
      waiter.reject(signal?.reason);
      this.#admitWaiters();
    };
    signal?.addEventListener("abort", abort);
    this.#waiters.push(waiter);
    this.#admitted = Promise.allSettled([this.#admitted, admitted]).then(() =>
      signal?.removeEventListener("abort", abort),
    );
    return this.#watched((resolve) => resolve(admitted));
  }

  #admitWaiters(): void {
    for (let waiter; (waiter = this.#waiters.first); this.#waiters.shift()) {
      if (!waiter.record) continue;
      const receipt = this.#accumulator.add(waiter.record);
      if (receipt) waiter.resolve(receipt);
      else break;
    }
    if (this.#waiters.length > 0) this.#sender.sendAll();
  }

  #watched<T>(executor: (resolve: (value: T | Promise<T>) => void, reject: (error: unknown) => void) => void) {
    const promise: WatchedPromise<T> = new WatchedPromise(executor);
    return promise.watch((error) => this.#noteFailure(error, promise));
  }

  #noteFailure(error: unknown, source: { isObserved: boolean }): void {
    if (this.#failures.length >= FAILURES_KEPT_MAX) this.#failures = this.#failures.filter(isUnseen);
    if (this.#failures.length < FAILURES_KEPT_MAX) this.#failures.push({ error, source });
  }

  #batchOpened(queue: PartitionQueue): void {
    Producer.#busy.add(this);
    this.#keepAlive.ref();
    this.#sender.add(queue);
    if (this.#lingerMs === 0) queue.isDue = true;
    else this.#linger ??= setTimeout(() => this.#endLinger(), this.#lingerMs).unref();
  }

  #endLinger(): void {
    clearTimeout(this.#linger);
    this.#linger = undefined;
    this.#sender.sendAll();
  }

  #batchSettled(batch: Batch): void {
    const error = batch.firstError();
    if (error) this.#noteFailure(error, batch);
    // The queue of this batch is still being updated.
    if (this.#waiters.length > 0) queueMicrotask(() => this.#admitWaiters());
    if (this.#accumulator.unsettled.size > 0) return;
    Producer.#busy.delete(this);
    this.#keepAlive.unref();
  }

  /** Waits for the outcomes of the records sent so far, and throws the first unseen failure. */
  async #drain(signal: AbortSignal | undefined): Promise<void> {
    if (this.#waiters.length > 0 && this.#admitted) await abortable(this.#admitted, signal);
    this.#endLinger();
    await abortable(Promise.all([...this.#accumulator.unsettled].map((batch) => batch.settled())), signal);
    // Whoever awaits one of these records gets to see its error first.
    await setImmediate();
    const unseen = this.#failures.splice(0).find(isUnseen);
    if (unseen) throw unseen.error;
  }

  #stop(cause: QuorumqError): void {
    this.#stoppedBy ??= cause;
    clearTimeout(this.#linger);
    clearInterval(this.#keepAlive);
    for (const waiter of this.#waiters.drain()) waiter.reject(cause);
    this.#sender.stop(cause);
  }

  #closedError(): QuorumqError {
    return failure("CLOSED", `the producer for ${this.topic} is closed`);
  }

  #reportLoss(): void {
    const count = [...this.#accumulator.unsettled].reduce((sum, batch) => sum + batch.count, this.#waiters.length);
    if (count === 0) return;
    this.#cluster.logger.warn(
      `${count} record(s) sent to ${this.topic} were not acknowledged and may be lost. Await close() before exiting.`,
    );
  }
}

function openIdentity(cluster: Cluster, topic: string, options: CallOptions & { name?: string }) {
  return cluster.call(MessagingService.method.openProducer, { name: options.name, topics: [topic] }, options);
}

function isUnseen({ source }: { source: { isObserved: boolean } }): boolean {
  return !source.isObserved;
}
