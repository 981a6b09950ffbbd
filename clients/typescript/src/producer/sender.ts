import type { QuorumqError } from "../errors.js";
import { amend, expected, failure, isTransient, tooLargeForProxy } from "../failures.js";
import type { ProduceResponse } from "../gen/quorumq/v1/messaging_pb.js";
import { nestedField, varintFields } from "../records/outgoing.js";
import type { Cluster } from "../transport/cluster.js";
import type { Node } from "../transport/node.js";
import type { Route } from "../transport/route.js";
import { backoffMs, now } from "../waiting.js";
import type { Accumulator } from "./accumulator.js";
import type { Batch } from "./batch.js";
import { ProduceLink } from "./link.js";
import type { Identity, PartitionQueue } from "./partition-queue.js";
import type { ProducerSettings } from "./settings.js";

const TICK_MS = 250;
/** A batch with room waits this long for the response to the one before it, as in Nagle's algorithm. */
const RESPONSE_AWAITED_MS = 5;
/** All records of a batch share the delivery timeout of the first, so a waiting batch stops taking more. */
const OPEN_MS_MAX = 1000;
const STALLED_MS = 1000;
/** This exceeds the 10 s for which a node holds a request while there is no leader. */
const UNANSWERED_MS_MAX = 15_000;

/** How the batches of a queue are being sent. All its attempts use one link, so that they cannot overtake. */
interface Flow {
  readonly queue: PartitionQueue;
  link?: Link;
  leaderEpoch: bigint;
  sentAt: number;
  retryAt: number;
  failures: number;
}

type Link = ProduceLink<[Flow, Batch]>;

/** What the sender needs from its producer. */
export interface SenderHooks {
  /** Opens a new identity. It is absent for a named producer, which would fence a newer process by doing so. */
  openIdentity: (() => Promise<Identity>) | undefined;
  onFatal: (error: QuorumqError) => void;
}

/**
 * Sends the batches of a producer to the partition leaders, and enforces the window and the time limits.
 *
 * All batches are routed by one slot map and carry its epoch. When the topic has a newer one, only queues with batches
 * in doubt continue to send. Once nothing is in flight or in doubt, all batches are routed again, so a key's records in
 * its new partition follow all those in its old one.
 */
export class Sender {
  /** The queues that have batches, in the order of their turns. */
  readonly #flows = new Map<PartitionQueue, Flow>();
  readonly #links = new Map<Node, Link>();
  readonly #connecting = new Set<Node>();
  #ticker: NodeJS.Timeout | undefined;
  #alarm: NodeJS.Timeout | undefined;
  #alarmAt = Infinity;
  #newIdentity: Promise<Identity | undefined> | undefined;
  #credentialChecks = 0;
  #isPumpScheduled = false;
  #isStopped = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly route: Route,
    private readonly accumulator: Accumulator,
    private readonly settings: ProducerSettings,
    private readonly hooks: SenderHooks,
  ) {}

  /** One partition without a leader must not take the whole window. */
  get #partitionInFlightMax(): number {
    const share = Math.floor((2 * this.settings.inFlightMax) / this.accumulator.routing.partitionCount);
    return Math.min(this.settings.inFlightMax, Math.max(2, share));
  }

  /** Starts to look after a queue that has got a new batch. */
  add(queue: PartitionQueue): void {
    if (!this.#flows.has(queue)) this.#flows.set(queue, { queue, leaderEpoch: 0n, sentAt: 0, retryAt: 0, failures: 0 });
    this.#ticker ??= setInterval(() => this.#tick(), TICK_MS).unref();
    this.wake();
  }

  /** Ends the linger of all open batches. */
  sendAll(): void {
    for (const queue of this.#flows.keys()) queue.isDue = queue.open !== undefined;
    this.wake();
  }

  /** Sends what can be sent once the running code and its promise callbacks have finished adding records. */
  wake(): void {
    if (this.#isPumpScheduled) return;
    this.#isPumpScheduled = true;
    process.nextTick(() => this.#pump());
  }

  /** Fails all batches and closes the streams. */
  stop(cause: QuorumqError): void {
    this.#isStopped = true;
    clearInterval(this.#ticker);
    clearTimeout(this.#alarm);
    for (const link of this.#links.values()) link.cancel("the producer has stopped");
    for (const { queue, link } of this.#flows.values()) {
      if (link?.isSingle) link.cancel("the producer has stopped");
      queue.abort(cause);
    }
    this.#flows.clear();
  }

  #pump(): void {
    this.#isPumpScheduled = false;
    if (this.#credentialChecks > 0) return;
    this.accumulator.reroute();
    const flows = [...this.#flows.values()];
    let room = this.settings.inFlightMax;
    for (const flow of flows) {
      if (flow.queue.isEmpty) this.#flows.delete(flow.queue);
      if (!isStalled(flow.queue)) room -= flow.queue.inFlight;
    }
    for (let turns = flows; turns.length > 0;) {
      turns = turns.filter((flow) => room > 0 && !this.#isStopped && this.#sendOne(flow) && room-- > 0);
    }
  }

  #sendOne(flow: Flow): boolean {
    const { queue } = flow;
    if (flow.retryAt > now()) return this.#wakeAt(flow.retryAt);
    if (this.accumulator.isOutdated && !queue.hasDoubt) return false;
    if (!this.#recover(flow) || !queue.canSend || queue.inFlight >= this.#partitionInFlightMax) return false;
    const holdUntil = flow.sentAt + RESPONSE_AWAITED_MS;
    if (queue.inFlight > 0 && queue.inFlight === queue.batches.length && holdUntil > now())
      return this.#wakeAt(holdUntil);
    const link = this.#linkFor(flow);
    if (!link) return false;
    const batch = queue.send();
    flow.sentAt = now();
    link.send([flow, batch], (requestId) => this.#serialize(queue, batch, requestId));
    this.#flows.delete(queue); // The other partitions go first next time.
    this.#flows.set(queue, flow);
    return true;
  }

  /** Returns a ProduceStreamRequest. Generic encoding would take much of the time of sending a single record. */
  #serialize({ identity, partition }: PartitionQueue, batch: Batch, requestId: bigint): Uint8Array {
    const { partitionEpoch } = this.accumulator.routing;
    const producer = identity && varintFields([1, identity.producerId], [2, identity.epoch], [3, batch.sequence ?? 0]);
    const request = nestedField(
      1,
      ...nestedField(1, Buffer.from(this.route.name)),
      ...nestedField(2, Buffer.from(this.route.metadata.topicId)),
      varintFields([3, partition], [7, requestId], [8, partitionEpoch]),
      ...(producer ? nestedField(5, producer) : []),
      ...nestedField(4, ...batch.serialize(this.settings.compression === "zstd")),
    );
    return Buffer.concat(request);
  }

  /** Deals with a rejected batch, and returns whether the queue can go on at once. */
  #recover(flow: Flow): boolean {
    const problem = flow.queue.recover(this.route.metadata);
    if (!problem) return !this.#stopAfterLoss(flow.queue);
    if (problem.isRenewable && this.hooks.openIdentity) void this.#renew(flow, this.hooks.openIdentity);
    else this.hooks.onFatal(problem.error);
    return false;
  }

  /**
   * Stops a named producer if a record with a sequence has failed, and returns whether it did. Its successor resumes by
   * counting sequences, so a later record must not take the sequence of the failed one.
   */
  #stopAfterLoss({ firstLoss, identity }: PartitionQueue): boolean {
    if (!firstLoss || !identity || this.hooks.openIdentity) return false;
    const cause = `${firstLoss.reason}: ${firstLoss.message}`;
    this.hooks.onFatal(failure("NOT_SENT", `the named producer for ${this.route.name} has stopped after ${cause}`));
    return true;
  }

  /** Replaces the identity of a queue. If that fails, the next rejection causes another try. */
  async #renew(flow: Flow, openIdentity: () => Promise<Identity>): Promise<void> {
    this.#newIdentity ??= openIdentity().catch(() => undefined);
    flow.queue.renew(await this.#newIdentity);
    this.#newIdentity = undefined;
    flow.retryAt = now() + backoffMs(++flow.failures);
    this.wake();
  }

  /**
   * Returns the link for the next batch, or nothing if the queue has to wait for responses or a connection. A batch that
   * was cut off, or is larger than any before, gets a link of its own. There, a proxy's status 413 proves that the
   * attempt stored nothing.
   */
  #linkFor(flow: Flow): Link | undefined {
    const leader = this.route.leader(flow.queue.partition);
    const node = this.cluster.pick(leader?.clientEndpoint);
    const isSingle = flow.queue.nextGoesAlone;
    if (flow.queue.inFlight > 0) {
      const hasBetterNode = node !== flow.link?.node && node.endpoint === leader?.clientEndpoint;
      return hasBetterNode || isSingle || flow.link?.isSingle ? undefined : flow.link;
    }
    if (!node.isUsable) this.#wakeAt(node.retryAt);
    else if (!node.isReady) void this.#connect(node);
    if (!node.isUsable || !node.isReady) return undefined;
    flow.leaderEpoch = leader?.leaderEpoch ?? 0n;
    const open = isSingle ? undefined : this.#links.get(node);
    const rejection = open ? undefined : this.cluster.credentials.withhold(node.endpoint);
    if (!rejection) return (flow.link = open ?? this.#openLink(node, isSingle));
    flow.queue.lastError = rejection;
    this.#backOff(flow, rejection);
    return undefined;
  }

  async #connect(node: Node): Promise<void> {
    if (this.#connecting.has(node)) return;
    this.#connecting.add(node);
    try {
      await node.connect();
    } catch (caught) {
      const error = expected(caught);
      for (const flow of this.#flows.values()) {
        if (flow.queue.inFlight > 0) continue;
        flow.queue.lastError = error;
        if (error !== node.connectError) this.#backOff(flow, error);
      }
      if (error.reason === "UNAUTHENTICATED") await this.#checkCredentials(node, error);
      else if (!isTransient(error)) node.avoid();
      if (error === node.connectError) this.cluster.refresh(this.route);
    }
    this.#connecting.delete(node);
    this.wake();
  }

  #openLink(node: Node, isSingle: boolean): Link {
    const link: Link = new ProduceLink(
      node,
      isSingle,
      ([flow, batch], response) => this.#answered(flow, batch, response),
      (unanswered, error) => this.#linkEnded(link, unanswered, error),
    );
    if (!isSingle) this.#links.set(node, link);
    return link;
  }

  #answered(flow: Flow, batch: Batch, response: ProduceResponse): void {
    const { queue, link } = flow;
    this.route.learn(queue.partition, response.leader ?? response.error?.leader);
    const error = queue.answered(batch, response);
    if (batch.isStale) this.accumulator.staleEpoch = this.accumulator.routing.partitionEpoch;
    if (error && !link?.node.failed(error)) this.#backOff(flow, error);
    if (queue.lastError) {
      // The leader or the topic's limits may have changed.
      if (queue.lastError.reason !== "THROTTLED") this.cluster.refresh(this.route);
    } else if (!response.error) {
      flow.failures = 0;
      link?.node.succeeded();
    }
    this.wake();
  }

  #linkEnded({ node, isSingle }: Link, unanswered: [Flow, Batch][], error: QuorumqError): void {
    if (!isSingle) this.#links.delete(node);
    if (this.#isStopped) return;
    if (error.reason === "UNAUTHENTICATED" && unanswered.length > 0) void this.#checkCredentials(node, error);
    // Only a stream that a node refuses outright is a verdict on the batches. Otherwise a new stream decides.
    const retriable = error.retriable || !error.outcomeKnown || error.reason === "UNAUTHENTICATED";
    const isNodeFault = node.failed(error);
    const verdict = isSingle ? tooLargeForProxy(error.message) : undefined; // It says nothing about earlier attempts.
    for (const [flow, batch] of unanswered) {
      if (flow.queue.failed(batch, verdict ?? amend(error, { retriable })) && !isNodeFault) this.#backOff(flow, error);
    }
    if (isNodeFault && unanswered.length > 0) this.cluster.refresh(this.route);
    this.wake();
  }

  /** Stops the producer unless the credentials have changed or another node accepts them. */
  async #checkCredentials(node: Node, error: QuorumqError): Promise<void> {
    this.#credentialChecks++;
    if (!error.retriable && !(await this.cluster.othersAccept(node, error))) this.hooks.onFatal(error);
    this.#credentialChecks--;
    this.wake();
  }

  #backOff(flow: Flow, error: QuorumqError): void {
    if (flow.retryAt <= now()) flow.retryAt = now() + (error.retryAfterMs ?? backoffMs(++flow.failures));
  }

  /** Schedules a wake-up, and returns false because nothing was sent. */
  #wakeAt(time: number): false {
    if (time >= this.#alarmAt) return false;
    clearTimeout(this.#alarm);
    this.#alarmAt = time;
    const ring = () => {
      this.#alarmAt = Infinity;
      this.wake();
    };
    this.#alarm = setTimeout(ring, Math.ceil(time - now())).unref();
    return false;
  }

  #tick(): void {
    const { deliveryTimeoutMs } = this.settings;
    const message = `a record for ${this.route.name} was not acknowledged within ${deliveryTimeoutMs} ms`;
    for (const flow of this.#flows.values()) {
      const { queue } = flow;
      queue.expire(now() - deliveryTimeoutMs, message);
      if (this.#stopAfterLoss(queue)) return;
      if (queue.isDue && queue.open && now() - queue.open.createdAt > OPEN_MS_MAX) queue.seal();
      if (flow.link && isStalled(queue)) this.#investigate(flow, flow.link);
    }
    if (this.#flows.size === 0) {
      clearInterval(this.#ticker);
      this.#ticker = undefined;
    }
    this.wake();
  }

  /** Gives up a stream whose node is dead, or is cut off while the partition has a newer leader. */
  #investigate({ queue, leaderEpoch }: Flow, link: Link): void {
    const { node } = link;
    const leader = this.route.leader(queue.partition);
    if (leader && leader.leaderEpoch > leaderEpoch && leader.clientEndpoint !== node.endpoint) {
      link.cancel(`partition ${queue.partition} has moved away from ${node.endpoint}`);
    } else if (now() - (queue.oldestSentAt ?? Infinity) > UNANSWERED_MS_MAX) {
      link.cancel(`${node.endpoint} did not respond for ${UNANSWERED_MS_MAX} ms`);
    } else {
      void node.checkAlive();
      this.cluster.refresh(this.route);
    }
  }
}

/** A stalled partition does not count towards the window, so that the others go on. */
function isStalled(queue: PartitionQueue): boolean {
  return now() - (queue.oldestSentAt ?? Infinity) > STALLED_MS;
}
