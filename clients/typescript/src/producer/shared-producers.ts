import { ClosedError } from "../errors.js";
import { amend, expected, failure, isTopicGone } from "../failures.js";
import type { CallOptions } from "../options.js";
import type { Plugins } from "../plugins.js";
import { type OutgoingRecord, snapshot } from "../records/outgoing.js";
import type { Cluster } from "../transport/cluster.js";
import { abortable, Deadline, ignore } from "../waiting.js";
import { Producer } from "./producer.js";
import type { StoredRecord } from "./receipt.js";

/** Beyond this number, the producers that have been idle longest are closed. */
const PRODUCERS_MAX = 100;

/** The producer of one topic. */
interface Shared {
  readonly opening: Promise<Producer>;
  /** The number of sends that use it now. */
  users: number;
}

/** Sends the records of `Client.send`, through one producer per topic. */
export class SharedProducers {
  /** The most recently used one comes last. */
  readonly #byTopic = new Map<string, Shared>();
  readonly #open = new Set<Producer>();
  readonly #sending = new Set<Promise<unknown>>();
  #isClosed = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly plugins: Plugins,
  ) {}

  /** Resolves when the record is stored. One span covers all its attempts, so the producers create none. */
  async send(topic: string, record: OutgoingRecord, options: CallOptions): Promise<StoredRecord> {
    if (this.#isClosed) throw failure("CLOSED", "the client is closed");
    const span = this.plugins.telemetry?.startSend(topic, record);
    const sending = this.#send(topic, span?.record ?? record, options);
    this.#sending.add(sending);
    try {
      const stored = await sending;
      span?.end({ stored });
      return stored;
    } catch (error) {
      span?.end({ error });
      throw error;
    } finally {
      this.#sending.delete(sending);
    }
  }

  /** Waits for the pending sends, which report their own failures, and closes the producers. */
  async close(signal: AbortSignal | undefined): Promise<void> {
    this.#isClosed = true;
    try {
      await abortable(Promise.allSettled(this.#sending), signal);
    } finally {
      await Promise.allSettled([...this.#open].map((producer) => producer.close({ signal })));
    }
  }

  async #send(topic: string, original: OutgoingRecord, options: CallOptions): Promise<StoredRecord> {
    const record = snapshot(original, this.plugins.codec);
    using deadline = new Deadline(options);
    const progress = { inDoubt: false };
    try {
      return await this.#attempt(topic, record, deadline.signal, progress, true);
    } catch (error) {
      if (!deadline.hasCaused(error)) throw error;
      const message = `a record for ${topic} was not acknowledged within ${options.timeoutMs ?? ""} ms`;
      throw failure("DELIVERY_TIMEOUT", message, { outcomeKnown: !progress.inDoubt });
    }
  }

  async #attempt(
    topic: string,
    record: OutgoingRecord,
    signal: AbortSignal,
    progress: { inDoubt: boolean },
    mayRepeat: boolean,
  ): Promise<StoredRecord> {
    const shared = this.#acquire(topic);
    const wasInDoubt = progress.inDoubt;
    let producer: Producer | undefined;
    try {
      producer = await abortable(shared.opening, signal);
      const receipt = await producer.send(record, { signal });
      progress.inDoubt = true;
      return await receipt.stored({ signal });
    } catch (caught) {
      signal.throwIfAborted();
      const error = expected(caught);
      progress.inDoubt = wasInDoubt || (progress.inDoubt && !error.outcomeKnown);
      const hasStopped = producer?.hasStopped ?? false;
      if (hasStopped) this.#retire(topic, shared);
      // A copy in a deleted topic is gone, and so cannot become a duplicate.
      const isSafe = !progress.inDoubt || isTopicGone(error);
      const isRepeated = mayRepeat && hasStopped && isSafe && !(error instanceof ClosedError);
      if (!isRepeated) throw amend(error, { outcomeKnown: !progress.inDoubt });
    } finally {
      shared.users--;
    }
    return this.#attempt(topic, record, signal, progress, false);
  }

  #acquire(topic: string): Shared {
    const shared = this.#byTopic.get(topic) ?? this.#start(topic);
    shared.users++;
    this.#byTopic.delete(topic);
    this.#byTopic.set(topic, shared);
    for (const [name, other] of this.#byTopic) {
      if (this.#byTopic.size <= PRODUCERS_MAX) break;
      if (other.users === 0) this.#retire(name, other);
    }
    return shared;
  }

  #start(topic: string): Shared {
    const shared = { opening: this.#openProducer(topic), users: 0 };
    shared.opening.catch(() => this.#retire(topic, shared));
    return shared;
  }

  async #openProducer(topic: string): Promise<Producer> {
    const services = { cluster: this.cluster, plugins: { codec: this.plugins.codec } };
    const producer: Producer = await Producer.open(services, topic, { lingerMs: 0 }, () => this.#open.delete(producer));
    this.#open.add(producer);
    return producer;
  }

  #retire(topic: string, shared: Shared): void {
    if (this.#byTopic.get(topic) !== shared) return;
    this.#byTopic.delete(topic);
    shared.opening.then((producer) => producer.close()).catch(ignore);
  }
}
