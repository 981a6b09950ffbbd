import { once, setMaxListeners } from "node:events";
import { type Client, connect } from "../client.js";
import type { Consumer } from "../consumer/consumer.js";
import type { Handler } from "../consumer/handling.js";
import { type ConsumerOptions, consumerSettings } from "../consumer/settings.js";
import { integer, text, TIMER_MS_MAX } from "../options.js";
import type { BodyType, Decoded } from "../values/decoding.js";
import { within } from "../waiting.js";
import { recordHandler, type ValueHandler } from "./value-handler.js";

const STOP_SIGNALS = ["SIGTERM", "SIGINT"];
/** With the default shutdown timeout, this fits into the 30 s that Kubernetes grants. */
const CLOSE_TIMEOUT_MS = 4000;

/** The options of a handler, which include those of its consumer. */
export interface HandlerOptions extends Omit<ConsumerOptions, "signal"> {
  /** How many records are handled at a time. The default is 1. Records with the same key never run concurrently. */
  concurrency?: number;
  /** Answers a request with the handler's result. If the handler throws, the requester gets the error, without a retry. */
  replies?: boolean;
  /** First declares the topic, and a queue subscription that starts at the earliest record. */
  declare?: boolean;
}

/** The options of `Runner.run`. */
export interface RunnerOptions {
  /** The client to use, which stays open. By default, the runner connects, and closes its client at the end. */
  client?: Client;
  /** How long running handlers may take after a stop. The default is 25,000. Their signals then abort. */
  shutdownTimeoutMs?: number;
  /** Stops the runner, as `stop` does. */
  signal?: AbortSignal;
}

interface Registration {
  topic: string;
  subscription: string;
  options: HandlerOptions & { type?: BodyType };
  handler: ValueHandler<never>;
}

/** Serves several subscriptions in one process, and shuts them down together. */
export class Runner {
  readonly #registrations: Registration[] = [];
  /** It is set while the runner runs. */
  #stopping: AbortController | undefined;

  /** Registers a handler whose values have a `type`. A record with an invalid body becomes a dead letter. */
  handle<Type extends BodyType>(
    topic: string,
    subscription: string,
    options: HandlerOptions & { type: Type },
    handler: ValueHandler<Decoded<Type>>,
  ): this;
  /** Registers a handler whose values are decoded but not validated. */
  handle<Value = unknown>(
    topic: string,
    subscription: string,
    ...rest: [handler: ValueHandler<Value>] | [options: HandlerOptions & { type?: never }, handler: ValueHandler<Value>]
  ): this;
  handle(
    topic: string,
    subscription: string,
    ...rest: [ValueHandler<never>] | [Registration["options"], ValueHandler<never>]
  ): this {
    const [options, handler]: [Registration["options"], ValueHandler<never>] = rest.length === 1 ? [{}, ...rest] : rest;
    if (this.#stopping) throw new TypeError("handlers must be registered before the runner starts");
    if (typeof handler !== "function") throw new TypeError("handler must be a function");
    text("topic", topic, 1, Infinity);
    text("subscription", subscription, 1, Infinity);
    integer("concurrency", options.concurrency ?? 1, 1);
    consumerSettings(options);
    this.#registrations.push({ topic, subscription, options, handler });
    return this;
  }

  /**
   * Serves all subscriptions until `stop` is called or the process receives SIGTERM or SIGINT, and then shuts down. If
   * one consumer cannot continue, it stops the others and rejects with that error.
   */
  async run({ client, shutdownTimeoutMs = 25_000, signal }: RunnerOptions = {}): Promise<void> {
    integer("shutdownTimeoutMs", shutdownTimeoutMs, 0, TIMER_MS_MAX);
    if (this.#registrations.length === 0) throw new TypeError("the runner has no handlers");
    if (this.#stopping) throw new TypeError("the runner is already running");
    const stopping = (this.#stopping = new AbortController());
    const stop = () => stopping.abort();
    if (signal?.aborted) stop();
    signal?.addEventListener("abort", stop);
    for (const name of STOP_SIGNALS) process.on(name, stop);
    try {
      await new Run(stopping).serve(this.#registrations, client, shutdownTimeoutMs);
    } finally {
      this.#stopping = undefined;
      signal?.removeEventListener("abort", stop);
      for (const name of STOP_SIGNALS) process.off(name, stop);
    }
  }

  /** Makes a running `run` shut down, without waiting for that. A handler may call it. */
  stop(): void {
    this.#stopping?.abort();
  }
}

/** One call of `Runner.run`. */
class Run {
  readonly #consumers: Consumer[] = [];
  readonly #serving: Promise<void>[] = [];
  readonly #failures: unknown[] = [];
  #ownClient: Client | undefined;

  constructor(private readonly stopping: AbortController) {
    // Each consumer and each pending call listens for the stop.
    setMaxListeners(0, stopping.signal);
  }

  async serve(registrations: Registration[], client: Client | undefined, shutdownTimeoutMs: number): Promise<void> {
    const { signal } = this.stopping;
    await this.#start(registrations, client).catch((error: unknown) => this.#fail(error));
    if (!signal.aborted) await once(signal, "abort");
    await within(shutdownTimeoutMs, Promise.all(this.#serving));
    await this.#close();
    if (this.#failures.length > 0) throw this.#failures[0];
  }

  async #start(registrations: Registration[], given: Client | undefined): Promise<void> {
    const { signal } = this.stopping;
    const client = given ?? (this.#ownClient = await connect({ signal }));
    const handlers = new Map(registrations.map((one) => [one, recordHandler(client, one.handler, one.options)]));
    // One handler may send to the topic of another, so none starts before all are declared.
    for (const { topic, subscription, options } of registrations) {
      if (!options.declare) continue;
      const call = { signal, timeoutMs: options.timeoutMs };
      await client.admin.declareTopic(topic, {}, call);
      await client.admin.declareSubscription(topic, subscription, { kind: "queue", start: "earliest" }, call);
    }
    for (const [registration, handler] of handlers) this.#serving.push(this.#consume(client, registration, handler));
  }

  async #consume(client: Client, { topic, subscription, options }: Registration, handler: Handler): Promise<void> {
    const { signal } = this.stopping;
    try {
      const consumer = await client.consumer(topic, subscription, { ...options, signal });
      this.#consumers.push(consumer);
      // `run` reports a failure only after its handlers have finished, which must not delay the stop of the others.
      void consumer.ended().then((error) => error && this.#fail(error));
      await consumer.run(handler, { concurrency: options.concurrency, signal });
      this.stopping.abort(); // The program may have closed the client.
    } catch (error) {
      this.#fail(error);
    }
  }

  #fail(error: unknown): void {
    const { signal } = this.stopping;
    if (!signal.aborted || error !== signal.reason) this.#failures.push(error);
    this.stopping.abort();
  }

  async #close(): Promise<void> {
    const signal = AbortSignal.timeout(CLOSE_TIMEOUT_MS);
    setMaxListeners(0, signal);
    // Consumers and producers log what they could not confirm in time.
    const report = (error: unknown) => {
      if (error !== signal.reason) this.#failures.push(error);
    };
    for (const consumer of this.#consumers) consumer.cancelHandlers();
    await Promise.all(this.#consumers.map((consumer) => consumer.close({ signal }).catch(report)));
    await this.#ownClient?.close({ signal }).catch(report);
  }
}
