import { setTimeout as sleep } from "node:timers/promises";
import type { DescMessage, DescMethod, MessageShape } from "@bufbuild/protobuf";
import type { QuorumqError } from "../errors.js";
import { connectionLost, expected, failure, isTransient } from "../failures.js";
import { Reason } from "../gen/quorumq/v1/errors_pb.js";
import type { PartitionStatus } from "../gen/quorumq/v1/messaging_pb.js";
import { backoffMs, ignore, now } from "../waiting.js";
import type { Cluster } from "./cluster.js";
import type { Node } from "./node.js";
import type { Route } from "./route.js";
import type { Stream } from "./stream.js";

/** The interval of `FeedListener.onTick`. */
export const TICK_MS = 250;
const OUTAGE_REPORTED_AFTER_MS = 30_000;
const PING_AFTER_MS = 2500;
const LEFT_NODE_AVOIDED_MS = 5000;
const PATIENCE_MS_MIN = 2000;
const PATIENCE_MS_MAX = 60_000;

/** The reader or consumer behind a feed. */
export interface FeedListener<T extends DescMessage> {
  /** Sends the first request of a new stream. */
  onOpen(stream: Stream<T>): void;
  onMessage(message: MessageShape<T>): void;
  /** Learns that a stream has ended. Returns true if that leaves nothing to reconnect for, or false to reconnect. */
  onEnd(error: QuorumqError | undefined): boolean | undefined;
  /** Receives a permanent error, after which the feed is closed. */
  onFailure(error: QuorumqError): void;
  /** Receives the cause of a long outage. The feed keeps reconnecting. */
  onOutage(error: QuorumqError): void;
  onTick?(): void;
}

/**
 * Keeps one Read or Consume stream open. It moves to another node if the stream breaks, or if its node goes silent,
 * shuts down or knows no leaders. It keeps the process alive until it is closed.
 */
export class Feed<T extends DescMessage> {
  /** The current stream, if there is one. */
  stream: Stream<T> | undefined;
  /** The silence after which a stream counts as lost. Nodes send a heartbeat at least every 15 s. */
  silenceMsMax = 45_000;
  /** The number of partitions that must lack a leader for the node to be left promptly. */
  leaderlessMin = 1;
  readonly #closing = new AbortController();
  readonly #timer = setInterval(() => this.#tick(), TICK_MS);
  readonly #leaderless = new Set<number>();
  #node: Node | undefined;
  #isPaused = false;
  #isRestarting = false;
  // These durations are counted in ticks, so that the node is not blamed while the program blocks the event loop.
  #silentMs = 0;
  #leaderlessMs = 0;
  #patienceMs = PATIENCE_MS_MIN;
  #leaderlessAt = 0;
  #outageMs = 0;
  #outageSeenAt = -Infinity;
  #silentAt: number[] = [];
  #failures = 0;
  #failingSince: number | undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly route: Route,
    private readonly call: { method: DescMethod; response: T },
    private readonly listener: FeedListener<T>,
  ) {
    queueMicrotask(() => void this.#run());
  }

  /** Whether the node of the current stream knows no leader of any partition. */
  get isLeaderless(): boolean {
    return this.#leaderless.size >= this.route.metadata.partitionCount;
  }

  /** Lets the process exit although the feed is open. */
  unref(): void {
    this.#timer.unref();
  }

  /** Applies or lifts back-pressure. */
  setPaused(isPaused: boolean): void {
    this.#isPaused = isPaused;
    if (isPaused) this.stream?.pause();
    else this.stream?.resume();
  }

  /** Notes whether the node knows a partition's leader. */
  noteStatus({ partition, error }: PartitionStatus): void {
    if (error?.reason === Reason.NO_LEADER) this.#leaderless.add(partition);
    else if (this.#leaderless.delete(partition)) this.#outageMs = 0;
  }

  /** Leaves a node that has announced its shutdown. */
  goAway(): void {
    this.#leave(connectionLost(`${this.#node?.endpoint ?? "the node"} is shutting down`));
  }

  /** Replaces the stream at once, because the listener has another request to make. */
  restart(): void {
    this.#isRestarting = true;
    this.stream?.cancel(failure("CLOSED", "the stream is replaced"));
  }

  close(): void {
    this.#closing.abort();
    clearInterval(this.#timer);
    this.stream?.cancel(failure("CLOSED", "the stream is closed"));
  }

  #isClosed(): boolean {
    return this.#closing.signal.aborted;
  }

  async #run(): Promise<void> {
    let throttling: Node | undefined;
    while (!this.#isClosed()) {
      const node: Node = throttling ?? this.cluster.pick(this.route.mainLeader());
      const ending = await this.#serve(node).catch((error: unknown) =>
        this.#isClosed() ? undefined : expected(error),
      );
      if (this.#isClosed()) return;
      if (this.#isRestarting) {
        this.#isRestarting = false;
        continue;
      }
      const isDone = this.listener.onEnd(ending);
      const error = ending ?? connectionLost(`${node.endpoint} ended the stream`);
      // Quotas are per node, so a throttled stream stays where it is.
      throttling = error.reason === "THROTTLED" ? node : undefined;
      if (isDone ?? !(await this.#mayRecover(node, error))) {
        this.close();
        if (!isDone) this.listener.onFailure(error);
      } else {
        await this.#backOff(node, error);
      }
    }
  }

  /** Runs one stream, and returns why it ended. */
  async #serve(node: Node): Promise<QuorumqError | undefined> {
    await node.connect(undefined, this.#closing.signal);
    if (this.#isClosed()) return undefined;
    this.#node = node;
    this.#silentMs = this.#leaderlessMs = 0;
    this.#leaderless.clear();
    const error = await new Promise<QuorumqError | undefined>((onEnd) => {
      const onMessage = (message: MessageShape<T>) => {
        if (this.#isRestarting) return;
        this.#silentMs = this.#failures = 0;
        this.#failingSince = undefined;
        node.succeeded();
        this.listener.onMessage(message);
      };
      this.stream = node.stream({ ...this.call, onMessage, onEnd });
      if (this.#isPaused) this.stream.pause();
      this.listener.onOpen(this.stream);
    });
    this.stream = undefined;
    return error;
  }

  async #mayRecover(node: Node, error: QuorumqError): Promise<boolean> {
    if (error.reason === "CLOSED") return false;
    return isTransient(error) || !error.outcomeKnown || this.cluster.othersAccept(node, error);
  }

  async #backOff(node: Node, error: QuorumqError): Promise<void> {
    if (node.failed(error)) this.cluster.refresh(this.route);
    this.#noteFailure(error);
    const waitMs = error.retryAfterMs ?? backoffMs(++this.#failures);
    await sleep(waitMs, undefined, { signal: this.#closing.signal, ref: false }).catch(ignore);
  }

  #noteFailure(error: QuorumqError): void {
    this.#failingSince ??= now();
    if (now() - this.#failingSince < OUTAGE_REPORTED_AFTER_MS) return;
    this.#failingSince = undefined;
    this.listener.onOutage(error);
  }

  #leave(error: QuorumqError): void {
    this.#node?.avoid(LEFT_NODE_AVOIDED_MS);
    this.stream?.cancel(error);
  }

  #tick(): void {
    if (this.stream && this.#node && !this.#isPaused) {
      this.#checkSilence(this.#node);
      this.#checkOutage();
      this.#checkLeaders(this.#node);
    }
    this.listener.onTick?.();
  }

  #checkSilence(node: Node): void {
    this.#silentMs += TICK_MS;
    if (this.#silentMs % PING_AFTER_MS === 0) void node.checkAlive();
    // Repeated silence suggests a slow network, on which a large delivery needs more time to arrive.
    const isSlow = this.#silentAt.length === 2 && this.#silentAt.every((at) => now() < at + 60_000);
    if (this.#silentMs <= Math.max(this.silenceMsMax, isSlow ? 20_000 : 0)) return;
    this.#silentAt = [...this.#silentAt.slice(-1), now()];
    this.#leave(connectionLost(`${node.endpoint} was silent for ${this.#silentMs} ms`));
  }

  /** It takes many seconds until a new stream reports the same outage, and that time counts towards it. */
  #checkOutage(): void {
    if (this.#leaderless.size < this.route.metadata.partitionCount) return;
    const unseenMs = now() - this.#outageSeenAt;
    this.#outageSeenAt = now();
    this.#outageMs = unseenMs < OUTAGE_REPORTED_AFTER_MS ? this.#outageMs + unseenMs : 0;
    if (this.#outageMs < OUTAGE_REPORTED_AFTER_MS) return;
    this.#outageMs = 0;
    this.listener.onOutage(
      failure("NO_LEADER", `no partition of ${this.route.name} has a leader`, { retriable: true }),
    );
  }

  /** A node that knows no leader may be cut off from its peers. If all nodes agree, they are left less and less often. */
  #checkLeaders(node: Node): void {
    if (this.#leaderless.size === 0) {
      this.#leaderlessMs = 0;
      if (now() > this.#leaderlessAt + PATIENCE_MS_MAX) this.#patienceMs = PATIENCE_MS_MIN;
      return;
    }
    this.#leaderlessAt = now();
    this.#leaderlessMs += TICK_MS;
    if (this.#leaderlessMs < (this.#leaderless.size >= this.leaderlessMin ? this.#patienceMs : PATIENCE_MS_MAX)) return;
    const message = `${node.endpoint} knows no leader of partition ${[...this.#leaderless].join(", ")}`;
    const error = failure("NO_LEADER", message, { retriable: true });
    this.#patienceMs = Math.min(2 * this.#patienceMs, PATIENCE_MS_MAX);
    this.#leave(error);
  }
}
