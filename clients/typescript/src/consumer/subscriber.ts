import type { QuorumqError } from "../errors.js";
import { failure, messageOf } from "../failures.js";
import { type SubscriptionConfig, SubscriptionKind } from "../gen/quorumq/v1/admin_pb.js";
import { Codec } from "../gen/quorumq/v1/records_pb.js";
import type { Logger } from "../options.js";
import type { Cluster } from "../transport/cluster.js";
import type { Route } from "../transport/route.js";
import { now, Pacer } from "../waiting.js";
import { Inbox } from "./inbox.js";
import type { Ledger, LedgerHost } from "./ledger.js";
import { LossReporter } from "./loss-reporter.js";
import { QueueLedger } from "./queue-ledger.js";
import type { HeldRecord } from "./record.js";
import { type Opening, Session } from "./session.js";
import type { ConsumerSettings } from "./settings.js";
import { StreamLedger } from "./stream-ledger.js";
import { AdaptiveWindow, SHORT_JOB_MS, WINDOW_MAX } from "./window.js";

/** Up to this window, settlements are never delayed, because the next records wait for them. */
const SMALL_WINDOW = 32;

/** Connects the parts of a consumer, hands out records, and decides how many the node may send. */
export class Subscriber implements LedgerHost {
  readonly topic: string;
  /** Names the consumer in messages. */
  readonly subject: string;
  readonly logger: Logger;
  readonly inbox: Inbox;
  readonly ledger: Ledger;
  readonly session: Session;
  isStopped = false;
  readonly #losses: LossReporter;
  readonly #adaptive: AdaptiveWindow | undefined;
  readonly #pacer = new Pacer();
  readonly #hasTimedLeases: boolean;
  /** The number of records that the program is waiting for. */
  #demand = 0;
  #hasReceived = false;
  #wasActive = false;
  #activeAt = now();
  #isStuck = false;

  constructor(
    cluster: Cluster,
    route: Route,
    subscription: string,
    config: SubscriptionConfig | undefined,
    readonly settings: ConsumerSettings,
  ) {
    const isQueue = config?.kind === SubscriptionKind.QUEUE;
    const leaseMs = isQueue ? (settings.leaseMs ?? Number(config.leaseMs ?? 0)) : 0;
    this.topic = route.name;
    this.subject = `consumer of ${route.name}/${subscription}`;
    this.logger = cluster.logger;
    this.inbox = new Inbox(isQueue);
    this.ledger = isQueue
      ? new QueueLedger(this, leaseMs, settings.maxProcessingMs)
      : new StreamLedger(this, (change, partition) => void this.#announce(change, partition));
    this.#losses = new LossReporter(cluster.logger, this.subject, settings.sessionTimeoutMs, leaseMs);
    this.#adaptive = isQueue && settings.windowRecords === undefined ? new AdaptiveWindow() : undefined;
    this.#hasTimedLeases = leaseMs > 0;
    const opening: Opening = {
      topic: route.name,
      subscription,
      consumerName: settings.name,
      selector: settings.selector,
      priority: settings.priority,
      sessionTimeoutMs: BigInt(settings.sessionTimeoutMs),
      windowRecords: this.#window,
      windowBytes: BigInt(settings.windowBytes),
      leaseMs: BigInt(leaseMs),
      maxMessageBytes: settings.maxMessageBytes,
      acceptCodecs: [Codec.ZSTD],
      acceptAttachedSettled: true,
    };
    const parts = { ledger: this.ledger, inbox: this.inbox, losses: this.#losses, onTick: () => this.#tick() };
    this.session = new Session(cluster, route, opening, parts);
  }

  /** Returns the next record, or nothing once stopped. `capacity` says how many records the caller could start on. */
  async next(signal?: AbortSignal, capacity = () => 1): Promise<HeldRecord | undefined> {
    const pause = this.#pacer.pause();
    if (pause) await pause;
    for (;;) {
      const record = this.#take(now(), signal);
      if (record || this.isStopped) return record;
      await this.#waitForRecords(capacity(), signal);
    }
  }

  /** Returns the next record if that needs no waiting, which saves a busy loop several promises per record. */
  poll(signal: AbortSignal | undefined): HeldRecord | undefined {
    const time = now();
    return this.#pacer.isDue(time) ? undefined : this.#take(time, signal);
  }

  /** Stops deliveries and gives back what the program has not received. */
  stop(): void {
    this.isStopped = true;
    this.#updateWindow();
    this.inbox.releaseBuffered();
    this.inbox.changed.notify();
  }

  /** Waits until the session has left `state`. */
  async waitWhile(state: Session["state"], timeoutMs: number, signal: AbortSignal | undefined): Promise<void> {
    const deadline = now() + timeoutMs;
    while (this.session.state === state && now() < deadline) await this.inbox.changed.wait(signal, deadline - now());
  }

  /** Waits for the session to open, and destroys it if that fails. */
  async opened(timeoutMs: number, signal: AbortSignal | undefined): Promise<void> {
    const { session } = this;
    try {
      await this.waitWhile("opening", timeoutMs, signal);
      if (session.state === "open") return;
      const message = `the ${this.subject} did not open within ${timeoutMs} ms`;
      throw session.failure ?? session.lastError ?? failure("TIMEOUT", message, { outcomeKnown: false });
    } catch (error) {
      session.destroy("the consumer did not open");
      throw error;
    }
  }

  offer(record: HeldRecord): void {
    this.#hasReceived = true;
    this.inbox.push(record);
    if (this.isStopped) this.inbox.releaseBuffered();
    else this.inbox.changed.notify();
  }

  settled(record: HeldRecord): void {
    if (record.state !== "taken") return;
    this.#wasActive = true;
    if (this.#window < WINDOW_MAX && now() - record.arrival.time < SHORT_JOB_MS) this.#adaptive?.noteShortJob();
  }

  schedule(isUrgent: boolean): void {
    this.session.schedule(isUrgent || this.#window <= SMALL_WINDOW);
  }

  leasesLost(count: number): void {
    this.#losses.leasesLost(count);
  }

  identity(): ReturnType<LedgerHost["identity"]> {
    const { subscription = "", topicId, subscriptionId } = this.session.opening;
    return { topic: this.topic, topicId, subscription, subscriptionId };
  }

  fail(error: QuorumqError): void {
    this.session.onFailure(error);
  }

  get #window(): number {
    if (this.isStopped || this.#isStuck) return 0;
    return this.#adaptive?.records ?? this.settings.windowRecords ?? WINDOW_MAX;
  }

  #take(time: number, signal: AbortSignal | undefined): HeldRecord | undefined {
    signal?.throwIfAborted();
    if (this.isStopped) return undefined;
    if (this.session.failure) throw this.session.failure;
    this.#wasActive = true;
    const record = this.inbox.take(time);
    if (record) this.#adaptive?.noteTaken();
    return record;
  }

  #updateWindow(): void {
    this.session.setWindow(this.#window);
  }

  async #waitForRecords(wanted: number, signal: AbortSignal | undefined): Promise<void> {
    this.#demand += wanted;
    this.#isStuck = false;
    this.#adaptive?.grow(this.#demand, this.inbox.inUse);
    this.#updateWindow();
    try {
      await this.inbox.changed.wait(signal);
      this.#pacer.reset();
    } finally {
      this.#demand -= wanted;
    }
  }

  #tick(): void {
    const { inbox, ledger } = this;
    inbox.forgetLost();
    // A program that neither asks for records nor settles any must not have its leases extended for ever.
    if (this.#wasActive || this.#demand > 0 || (ledger.size === 0 && !this.#isStuck)) this.#activeAt = now();
    this.#isStuck = this.#hasTimedLeases && now() - this.#activeAt >= this.settings.maxProcessingMs;
    // Settlements for an unavailable partition must not keep out the records of the others.
    const isStarved = this.#demand > 0 && !this.#hasReceived && ledger instanceof QueueLedger && ledger.isOverdue;
    if (isStarved) this.#adaptive?.atLeast(2 * ledger.size);
    this.#hasReceived = this.#wasActive = false;
    if (this.#adaptive?.tick(now(), inbox) || this.#isStuck) inbox.releaseBuffered();
    this.#updateWindow();
  }

  async #announce(change: "onAssigned" | "onRevoked", partition: number): Promise<void> {
    try {
      await this.settings[change]?.(partition);
    } catch (error) {
      this.logger.warn(`The ${change} callback of the ${this.subject} failed: ${messageOf(error)}`);
    }
  }
}
