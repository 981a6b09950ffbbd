import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import type { QuorumqError } from "../errors.js";
import { amend, expected, failure, fromMessage, isTransient } from "../failures.js";
import { AdminService, type GetMetadataResponse, KeyHash, type TopicMetadata } from "../gen/quorumq/v1/admin_pb.js";
import { type CallOptions, integer, type Logger, TIMER_MS_MAX } from "../options.js";
import { backoffMs, Condition, ignore, now } from "../waiting.js";
import type { Credentials } from "./credentials.js";
import { Node, type NodeContext } from "./node.js";
import { Route } from "./route.js";

/** This exceeds the 10 s for which a node holds a request while there is no leader. */
const ATTEMPT_TIMEOUT_MS = 12_000;
const CHECK_INTERVAL_MS = 1000;
/** While one node has other TLS settings, this is how long the others have to come up. */
const TLS_GRACE_MS = 2000;
const NEW_TOPIC_KNOWN_WITHIN_MS = 10_000;

/** The options of a request for the metadata of one topic. */
interface MetadataFlags {
  confirmPartitions?: boolean;
  chooseKeyHash?: boolean;
}

/** Makes one attempt at a request on a node that is ready. */
type Attempt<T> = (node: Node, timeoutMs: number) => Promise<T>;

interface RetryOptions extends CallOptions {
  /** Marks a request that must not be repeated if it may have taken effect. */
  once?: boolean;
}

/** Knows the nodes of one cluster, chooses among them and retries requests. */
export class Cluster implements NodeContext {
  clusterId = "";
  /** The largest batch of each topic that transactions have used. */
  readonly batchLimits = new Map<string, number>();
  readonly #nodes = new Map<string, Node>();
  readonly #refreshing = new Set<Route>();
  readonly #createdAt = new Map<string, number>();
  readonly #closing = new Condition();
  #closedBy: QuorumqError | undefined;
  #current: Node | undefined;

  constructor(
    private readonly seeds: readonly string[],
    readonly credentials: Credentials,
    readonly logger: Logger,
  ) {
    for (const seed of seeds) this.#node(seed);
  }

  /** Returns the node at `preferred` if it is healthy, and otherwise the best other one. Any node forwards requests. */
  pick(preferred?: string): Node {
    const node = preferred === undefined ? undefined : this.#node(preferred);
    if (node?.isUsable) {
      if (node.isReady || node.failures === 0) return node;
      node.connect().catch(ignore); // Others stand in until it has recovered.
    }
    if (this.#current?.isUsable && this.#current.failures === 0) return this.#current;
    const rank = (node: Node) => (node.isUsable ? Math.min(node.failures, 1) + Math.random() : 2 + node.retryAt);
    const ranked = [...this.#nodes.values()].map((node) => ({ node, rank: rank(node) }));
    return (this.#current = ranked.reduce((best, next) => (next.rank < best.rank ? next : best)).node);
  }

  /** Makes a unary call, with retries. */
  call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: RetryOptions,
  ): Promise<MessageShape<O>> {
    return this.retry((node, timeoutMs) => node.unary(method, request, timeoutMs, options.signal), options);
  }

  /** Repeats `attempt` until it succeeds, fails permanently or runs out of time. */
  async retry<T>(attempt: Attempt<T>, { timeoutMs = 30_000, signal, once = false }: RetryOptions): Promise<T> {
    const startedAt = now();
    const deadline = startedAt + integer("timeoutMs", timeoutMs, 1, TIMER_MS_MAX);
    let node = this.pick();
    let cause: QuorumqError | undefined;
    let inDoubt = false;
    for (let failures = 1; ; failures++) {
      let error: QuorumqError;
      try {
        return await this.#attempt(node, attempt, deadline, { signal, once });
      } catch (caught) {
        signal?.throwIfAborted();
        error = expected(caught);
      }
      inDoubt ||= !error.outcomeKnown;
      // The deadline usually cuts the last attempt short, which says less than the failure before it.
      if (!cause || now() < deadline - 10) cause = error;
      const isNodeFault = node.failed(error) || (await this.othersAccept(node, error));
      const mayRetry =
        error.retriable || (once ? isNodeFault && error.outcomeKnown : isNodeFault || isTransient(error));
      // Such a node may be cut off from the others.
      if (error.reason === "NO_LEADER" || error.reason === "OUTCOME_UNKNOWN") this.#current = undefined;
      // Quotas are per node, so a throttled request stays where it is.
      if (error.reason !== "THROTTLED") node = this.pick();
      const waitMs = isNodeFault ? Math.max(0, node.retryAt - now()) : (error.retryAfterMs ?? backoffMs(failures));
      const isLast = !mayRetry || now() + waitMs >= deadline;
      const mismatch = error === node.connectError || isNodeFault ? this.#tlsMismatch(isLast, startedAt) : undefined;
      if (isLast || mismatch) {
        const final = mismatch ?? (mayRetry ? cause : error);
        throw amend(final, { outcomeKnown: !inDoubt });
      }
      await this.#closing.wait(signal, waitMs);
    }
  }

  /** Returns whether `node` rejected credentials that another node accepts. Its catalog may be out of date. */
  async othersAccept(node: Node, error: QuorumqError): Promise<boolean> {
    if (error.reason !== "UNAUTHENTICATED" || error.retriable) return false;
    const others = [...this.#nodes.values()].filter((other) => other !== node && other.isUsable);
    for (const other of others.sort((a, b) => a.failures - b.failures).slice(0, 2)) {
      try {
        await other.connect();
        await other.unary(AdminService.method.getMetadata, {}, 1500);
      } catch {
        continue;
      }
      node.avoid(10_000);
      this.#current = other;
      return true;
    }
    return false;
  }

  /** Discovers the nodes of the cluster. */
  async discover(options: CallOptions): Promise<void> {
    await this.retry((node, timeoutMs) => this.#metadata(node, [], timeoutMs, options.signal), options);
  }

  /** Looks up a topic. With `confirmPartitions`, a node that may have missed added partitions refuses. */
  async route(topic: string, options: CallOptions, confirmPartitions = false): Promise<Route> {
    return new Route(topic, await this.#topicMetadata(topic, options, { confirmPartitions }));
  }

  /** Asks which hash fits the stored keys, unless the topic leaves no choice. */
  async storedKeyHash({ name, metadata }: Route, options: CallOptions): Promise<KeyHash> {
    if (metadata.keyHash || metadata.partitionCount === 1) return KeyHash.QUORUMQ;
    return (await this.#topicMetadata(name, options, { chooseKeyHash: true })).keyHash;
  }

  /** Updates a route in the background. The requests that depend on it report any failure. */
  refresh(route: Route): void {
    if (this.#refreshing.has(route)) return;
    this.#refreshing.add(route);
    this.#current = undefined; // It may be cut off from its peers and know nothing new.
    void this.#topicMetadata(route.name, { timeoutMs: 3000 })
      .then((metadata) => route.update(metadata), ignore)
      .finally(() => this.#refreshing.delete(route));
  }

  /** Notes that this client has created or deleted a topic. Other nodes learn of a new topic a moment later. */
  noteTopic(topic: string, change: "created" | "deleted"): void {
    for (const [name, createdAt] of this.#createdAt) {
      if (name === topic || now() > createdAt + NEW_TOPIC_KNOWN_WITHIN_MS) this.#createdAt.delete(name);
    }
    if (change === "created") this.#createdAt.set(topic, now());
  }

  /** The nodes that are known now. */
  get nodes(): Node[] {
    return [...this.#nodes.values()];
  }

  get isClosed(): boolean {
    return this.#closedBy !== undefined;
  }

  /** Waits for `ms`, or until the client is closed. */
  async pause(ms: number): Promise<void> {
    if (!this.isClosed) await this.#closing.wait(undefined, ms);
  }

  close(): void {
    this.#closedBy = failure("CLOSED", "the client is closed");
    for (const node of this.#nodes.values()) node.close(this.#closedBy);
    this.#closing.notify();
  }

  #node(endpoint: string): Node {
    let node = this.#nodes.get(endpoint);
    if (!node) this.#nodes.set(endpoint, (node = new Node(endpoint, this)));
    if (this.#closedBy) node.close(this.#closedBy);
    return node;
  }

  async #attempt<T>(node: Node, attempt: Attempt<T>, deadline: number, { signal, once }: RetryOptions): Promise<T> {
    signal?.throwIfAborted();
    await node.connect(deadline - now(), signal);
    // Leaving a silent node helps only if the request may be repeated elsewhere.
    const watchdog = once ? undefined : setInterval(() => void node.checkAlive(), CHECK_INTERVAL_MS);
    try {
      const result = await attempt(node, Math.max(1, Math.min(deadline - now(), once ? Infinity : ATTEMPT_TIMEOUT_MS)));
      node.succeeded();
      return result;
    } finally {
      clearInterval(watchdog);
    }
  }

  /** Returns the TLS problem that is the reason why no node can be used, if there is one. */
  #tlsMismatch(isLastAttempt: boolean, startedAt: number): QuorumqError | undefined {
    const causes = [...this.#nodes.values()].map((node) => node.connectError);
    const mismatches = causes.filter((cause) => cause?.reason === "TLS_MISMATCH");
    const isHopeless = mismatches.length === causes.length || (!this.clusterId && now() > startedAt + TLS_GRACE_MS);
    return !causes.includes(undefined) && (isLastAttempt || isHopeless) ? mismatches[0] : undefined;
  }

  #topicMetadata(topic: string, options: CallOptions, flags: MetadataFlags = {}): Promise<TopicMetadata> {
    return this.retry(async (node, timeoutMs) => {
      const [metadata] = (await this.#metadata(node, [topic], timeoutMs, options.signal, flags)).topics;
      if (!metadata) throw failure("INTERNAL", `${node.endpoint} sent no metadata of ${topic}`);
      if (!metadata.error) return metadata;
      const isNew = now() < (this.#createdAt.get(topic) ?? -Infinity) + NEW_TOPIC_KNOWN_WITHIN_MS;
      throw amend(fromMessage(metadata.error), isNew ? { retriable: true } : {});
    }, options);
  }

  async #metadata(
    node: Node,
    topics: string[],
    timeoutMs: number,
    signal?: AbortSignal,
    flags: MetadataFlags = {},
  ): Promise<GetMetadataResponse> {
    const request = { topics, ...flags };
    const response = await node.unary(AdminService.method.getMetadata, request, timeoutMs, signal);
    node.checkCluster(response);
    const listed = response.nodes.map((listed) => listed.clientEndpoint).filter(Boolean);
    for (const endpoint of listed) this.#node(endpoint);
    // A node that knows no controller may be cut off, and then lists only itself.
    if (response.controller) this.#forgetAllBut([...listed, ...this.seeds]);
    return response;
  }

  #forgetAllBut(endpoints: string[]): void {
    for (const [endpoint, node] of this.#nodes) {
      if (endpoints.includes(endpoint) || node.isReady) continue;
      this.#nodes.delete(endpoint);
      node.avoid(60_000);
      node.close(failure("UNREACHABLE", `${endpoint} has left the cluster`, { retriable: true }));
    }
  }
}
