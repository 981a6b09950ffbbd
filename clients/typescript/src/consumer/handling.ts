import { types } from "node:util";
import { Deque } from "../deque.js";
import { expected, messageOf } from "../failures.js";
import { Condition, now, Pacer } from "../waiting.js";
import type { ConsumedRecord, HeldRecord } from "./record.js";
import type { Subscriber } from "./subscriber.js";

/** What a handler gets besides its record. */
export interface HandlerContext {
  /** Aborts when the handler exceeds `maxProcessingMs`, or when a shutdown stops waiting for it. */
  readonly signal: AbortSignal;
}

/** Processes a record. Returning acknowledges it and throwing retries it, unless the handler has settled it. */
export type Handler = (record: ConsumedRecord, context: HandlerContext) => unknown;

/** @internal Runs a handler for several records at a time, but one at a time for each key. */
export class HandlerPool {
  readonly #running = new Map<AbortController, ConsumedRecord>();
  /** The records that wait for the handler of an earlier one with the same key. They do not count as running. */
  readonly #waitingByKey = new Map<string, Deque<HeldRecord>>();
  readonly #finished = new Condition();
  readonly #pacer = new Pacer();
  #workers = 0;
  /** Set if the handler cannot process any record. */
  #mistake: TypeError | undefined;

  constructor(
    private readonly subscriber: Subscriber,
    private readonly handler: Handler,
    private readonly concurrency: number,
  ) {}

  /** Resolves when the consumer has stopped and all handlers have finished. */
  async run(): Promise<void> {
    try {
      while (!this.subscriber.isStopped) {
        if (this.#workers >= this.concurrency) await this.#finished.wait();
        else await this.#dispatchNext();
      }
    } finally {
      while (this.#workers > 0) await this.#finished.wait();
    }
    if (this.#mistake) throw this.#mistake;
  }

  /** Gives back the records that wait for their key. */
  releaseWaiting(): void {
    for (const waiting of this.#waitingByKey.values()) for (const held of waiting.drain()) held.releaseUnseen();
  }

  /** Asks the running handlers to stop, and releases their records, so that the interruption counts as no failure. */
  abort(reason: Error): void {
    for (const [controller, record] of this.#running) {
      record.release();
      controller.abort(reason);
    }
  }

  async #dispatchNext(): Promise<void> {
    const { subscriber } = this;
    let held: HeldRecord | undefined;
    try {
      held = await subscriber.next(undefined, () => this.concurrency - this.#workers);
    } catch (error) {
      if (error === subscriber.session.failure) throw error;
      subscriber.logger.warn(`The ${subscriber.subject} continues after ${expected(error).toString()}`);
    }
    if (!held) return;
    const key = held.data().key?.toString("latin1");
    const waiting = key === undefined ? undefined : this.#waitingByKey.get(key);
    if (waiting) waiting.push(held);
    else void this.#work(held, key);
  }

  async #work(first: HeldRecord, key: string | undefined): Promise<void> {
    const waiting = new Deque<HeldRecord>();
    if (key !== undefined) this.#waitingByKey.set(key, waiting);
    this.#workers++;
    for (let held: HeldRecord | undefined = first; held; held = waiting.shift()) {
      if (held !== first) await this.#pacer.pause();
      if (this.subscriber.isStopped) held.releaseUnseen();
      else if (held === first || this.subscriber.inbox.admit(held, now())) await this.#handle(held.view());
    }
    if (key !== undefined) this.#waitingByKey.delete(key);
    this.#workers--;
    this.#finished.notify();
  }

  async #handle(record: ConsumedRecord): Promise<void> {
    const { logger, settings, subject } = this.subscriber;
    const controller = new AbortController();
    const expire = () => controller.abort(new DOMException("the handler exceeded maxProcessingMs", "TimeoutError"));
    const timer = setTimeout(expire, settings.maxProcessingMs).unref();
    this.#running.set(controller, record);
    try {
      // Node.js creates a controller's signal on first use, which most handlers never make.
      const result = await this.handler(record, {
        get signal() {
          return controller.signal;
        },
      });
      if (types.isGeneratorObject(result)) this.#refuseGenerator(record);
      else record.ack();
    } catch (error) {
      record.retry({ reason: messageOf(error) });
      const detail = (error instanceof Error && error.stack) || messageOf(error);
      logger.warn(
        `A handler of the ${subject} failed at partition ${record.partition}, offset ${record.offset}: ${detail}`,
      );
    } finally {
      clearTimeout(timer);
      this.#running.delete(controller);
    }
  }

  /** Calling a generator function runs none of its code, so the record has not been processed. */
  #refuseGenerator(record: ConsumedRecord): void {
    this.#mistake = new TypeError("handler must not be a generator function, or return a generator");
    this.subscriber.stop();
    record.release();
  }
}
