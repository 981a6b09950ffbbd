import type { Admin } from "../admin.js";
import type { QuorumqError } from "../errors.js";
import { failure } from "../failures.js";
import { integer, TIMER_MS_MAX, type WaitOptions } from "../options.js";
import type { Telemetry } from "../plugins.js";
import type { Cluster } from "../transport/cluster.js";
import { abortable, ignore, iterate, within } from "../waiting.js";
import { type Handler, HandlerPool } from "./handling.js";
import type { ConsumedRecord, HeldRecord } from "./record.js";
import { type ConsumerOptions, consumerSettings } from "./settings.js";
import { Subscriber } from "./subscriber.js";

const HANDLERS_AWAITED_MS = 30_000;
const SESSION_CLOSE_AWAITED_MS = 10_000;

/** The options of `Consumer.run`. */
export interface RunOptions {
  /** How many handlers run at a time. The default is 1. Records with the same key never run concurrently. */
  concurrency?: number;
  /** Stops the consumer gracefully, as `stop` does. `run` then resolves rather than rejects. */
  signal?: AbortSignal;
}

/**
 * Consumes a queue or stream subscription. Either run a handler, or take records and settle each of them.
 *
 * Leaving a loop loses no record, and neither does an error that concerns one record or partition. Iterating again
 * continues with the next record.
 */
export class Consumer implements AsyncIterable<ConsumedRecord>, AsyncDisposable {
  /** The topic's name as the program gave it. */
  readonly topic: string;
  /** The subscription's name. */
  readonly subscription: string;
  readonly #subscriber: Subscriber;
  readonly #telemetry: Telemetry | undefined;
  readonly #onClose: () => void;
  readonly #closed = Promise.withResolvers<undefined>();
  #run: { pool: HandlerPool; done: Promise<void> } | undefined;
  #closing: Promise<void> | undefined;

  /** @internal */
  static async open(
    { cluster, admin, telemetry }: { cluster: Cluster; admin: Admin; telemetry: Telemetry | undefined },
    topic: string,
    subscription: string,
    options: ConsumerOptions,
    onClose: () => void,
  ): Promise<Consumer> {
    const settings = consumerSettings(options);
    const route = await cluster.route(topic, options);
    // Listing needs no partition leaders. Describing reports why the subscription is missing from the list.
    const info =
      (await admin.listSubscriptions(topic, options)).find(({ name }) => name === subscription) ??
      (await admin.describeSubscription(topic, subscription, options)).subscription;
    const subscriber = new Subscriber(cluster, route, subscription, info?.config, settings);
    await subscriber.opened(integer("timeoutMs", options.timeoutMs ?? 30_000, 1, TIMER_MS_MAX), options.signal);
    return new Consumer(subscriber, subscription, telemetry, onClose);
  }

  private constructor(
    subscriber: Subscriber,
    subscription: string,
    telemetry: Telemetry | undefined,
    onClose: () => void,
  ) {
    this.topic = subscriber.topic;
    this.subscription = subscription;
    this.#subscriber = subscriber;
    this.#telemetry = telemetry;
    this.#onClose = onClose;
  }

  /** @internal Why the consumer is not ready, if it is not. */
  get error(): QuorumqError | undefined {
    const { session } = this.#subscriber;
    return session.failure ?? session.readiness.error;
  }

  /** @internal Resolves at the end of `close`. */
  get closed(): Promise<undefined> {
    return this.#closed.promise;
  }

  /** @internal Resolves when the consumer has ended, with the error if it has failed. Handlers may still be running. */
  async ended(): Promise<QuorumqError | undefined> {
    const { session } = this.#subscriber;
    await session.closed.promise;
    return session.failure;
  }

  /** Returns the next record, or nothing once the consumer has stopped. Aborting the wait loses no record. */
  async receive(options?: WaitOptions): Promise<ConsumedRecord | undefined> {
    return this.#handOut(await this.#subscriber.next(options?.signal));
  }

  /** Iterates over the records, like the consumer itself, but with a signal. */
  records(options?: WaitOptions): AsyncIterableIterator<ConsumedRecord> {
    return iterate(() => this.#handOut(this.#subscriber.poll(options?.signal)) ?? this.receive(options));
  }

  /** Iterates over the records until the consumer stops. */
  [Symbol.asyncIterator](): AsyncIterableIterator<ConsumedRecord> {
    return this.records();
  }

  /**
   * Calls `handler` for every record. It resolves when the consumer has stopped and the last handler has finished, and
   * rejects if the consumer cannot continue or the handler returns a generator. Failures of the handler and transient
   * errors are logged.
   */
  async run(handler: Handler, { concurrency = 1, signal }: RunOptions = {}): Promise<void> {
    if (typeof handler !== "function") throw new TypeError("handler must be a function");
    if (this.#run) throw new TypeError("the consumer is already running a handler");
    const traced = this.#telemetry?.traceHandler(this.topic, this.subscription, handler);
    const pool = new HandlerPool(this.#subscriber, traced ?? handler, integer("concurrency", concurrency, 1));
    const stop = () => this.stop();
    if (signal?.aborted) stop();
    signal?.addEventListener("abort", stop);
    this.#run = { pool, done: pool.run() };
    try {
      await this.#run.done;
    } finally {
      this.#run = undefined;
      signal?.removeEventListener("abort", stop);
    }
  }

  /** Stops deliveries and releases the buffered records. Records that the program holds can still be settled. */
  stop(): void {
    this.#subscriber.stop();
    this.#run?.pool.releaseWaiting();
  }

  /** @internal Stops the consumer and interrupts its handlers. `close` then does not wait for one that goes on. */
  cancelHandlers(): void {
    this.stop();
    this.#run?.pool.abort(failure("CLOSED", `the ${this.#subscriber.subject} is closed`));
    this.#run = undefined;
  }

  /**
   * Stops the consumer, waits up to 30 s for running handlers, and then up to 10 s for the node to confirm settlements
   * and release the other records. Aborting the signal ends both waits. A handler should call `stop` instead.
   */
  close({ signal }: WaitOptions = {}): Promise<void> {
    if (this.#closing) return abortable(this.#closing.catch(ignore), signal);
    return (this.#closing = this.#close(signal));
  }

  /** Closes the consumer. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #handOut(held: HeldRecord | undefined): ConsumedRecord | undefined {
    if (held) this.#telemetry?.received(this.topic, this.subscription);
    return held?.view();
  }

  async #close(signal: AbortSignal | undefined): Promise<void> {
    const { session, ledger, logger, subject } = this.#subscriber;
    this.stop();
    try {
      if (this.#run) await within(HANDLERS_AWAITED_MS, this.#run.done.catch(ignore), signal);
      session.beginClose();
      await this.#subscriber.waitWhile("closing", SESSION_CLOSE_AWAITED_MS, signal);
    } finally {
      if (ledger.hasUnconfirmed) {
        logger.warn(`The ${subject} closed with unconfirmed settlements, so some records may be delivered again.`);
      }
      session.destroy("the consumer is closed");
      this.cancelHandlers();
      this.#onClose();
      this.#closed.resolve(undefined);
    }
  }
}
