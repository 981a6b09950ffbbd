import { setTimeout as sleep } from "node:timers/promises";
import type { Consumer } from "../consumer/consumer.js";
import type { QuorumqError } from "../errors.js";
import { expected, failure, isTransient } from "../failures.js";
import { AdminService } from "../gen/quorumq/v1/admin_pb.js";
import type { Cluster } from "../transport/cluster.js";
import { TICK_MS } from "../transport/feed.js";
import type { Node } from "../transport/node.js";
import { Condition, now } from "../waiting.js";

const CHECK_INTERVAL_MS = 2000;
const CHECK_TIMEOUT_MS = 5000;
const PROBE_TIMEOUT_MS = 2000;
const PROBE_INTERVAL_MS = 1000;
/** If the nodes fail in different ways, the first of these says most about the cluster. */
const REASONS_BY_WEIGHT = ["NO_LEADER", "UNAUTHENTICATED", "WRONG_CLUSTER", "TLS_MISMATCH"];

/** Whether a client and its consumers can work. */
export interface Status {
  /** True if `error` is absent and all consumers are ready. */
  readonly ready: boolean;
  /** Why the cluster cannot be used. */
  readonly error: QuorumqError | undefined;
  /** The consumers that are not closed, including those of runners. */
  readonly consumers: readonly ConsumerStatus[];
}

/** Whether a consumer can receive records. */
export interface ConsumerStatus {
  readonly topic: string;
  readonly subscription: string;
  readonly ready: boolean;
  /** Why it is not ready. It is absent while the consumer opens. */
  readonly error: QuorumqError | undefined;
}

/** @internal Checks the cluster in the background, from the first request for a status on. */
export class StatusMonitor {
  /** `consumer` is absent while it opens. */
  readonly #consumers = new Set<{ topic: string; subscription: string; consumer?: Consumer }>();
  readonly #changed = new Condition();
  #state: "idle" | "starting" | "checking" | "closed" = "idle";
  #error: QuorumqError | undefined;

  constructor(private readonly cluster: Cluster) {}

  /** Includes a consumer in the status until it is closed or fails to open. */
  async follow(topic: string, subscription: string, opening: Promise<Consumer>): Promise<Consumer> {
    const entry = { topic, subscription, consumer: undefined as Consumer | undefined };
    const forget = () => this.#consumers.delete(entry);
    this.#consumers.add(entry);
    try {
      entry.consumer = await opening;
    } catch (error) {
      forget();
      throw error;
    }
    void entry.consumer.closed.then(forget);
    return entry.consumer;
  }

  async status(signal: AbortSignal | undefined): Promise<Status> {
    signal?.throwIfAborted();
    if (this.#state === "idle") void this.#run();
    // The timers of the checks do not keep the process alive, but this one does.
    while (this.#state === "starting") await this.#changed.wait(signal, CHECK_TIMEOUT_MS);
    // A node takes two heartbeats to tell a new stream that it knows no leader, so the check often learns it first.
    const noLeader = this.#error?.reason === "NO_LEADER" ? this.#error : undefined;
    const consumers = [...this.#consumers].map(({ topic, subscription, consumer }) => {
      const error = consumer?.error ?? noLeader;
      return { topic, subscription, ready: consumer !== undefined && !error, error };
    });
    return { ready: !this.#error && consumers.every(({ ready }) => ready), error: this.#error, consumers };
  }

  /** Consumers are polled, so that they need not report their changes. */
  async *watch(signal: AbortSignal | undefined): AsyncGenerator<Status, void> {
    for (let reported; ;) {
      const status = await this.status(signal);
      const summary = summarize(status);
      if (summary === reported) await this.#changed.wait(signal, TICK_MS);
      else yield status;
      if (status.error?.reason === "CLOSED") return;
      reported = summary;
    }
  }

  close(): void {
    this.#state = "closed";
    this.#error = failure("CLOSED", "the client is closed");
    this.#changed.notify();
  }

  #isClosed(): boolean {
    return this.#state === "closed";
  }

  async #run(): Promise<void> {
    this.#state = "starting";
    while (!this.#isClosed()) {
      const error = await this.#check();
      if (this.#isClosed()) return;
      this.#state = "checking";
      this.#error = error;
      this.#changed.notify();
      await sleep(CHECK_INTERVAL_MS, undefined, { ref: false });
    }
  }

  /** Returns why no node can be used. It asks all nodes only if the usual one fails. */
  async #check(): Promise<QuorumqError | undefined> {
    const deadline = now() + CHECK_TIMEOUT_MS;
    if (!(await probeAny([this.cluster.pick()]))) return undefined;
    for (;;) {
      const errors = await probeAny(this.cluster.nodes);
      if (!errors) return undefined;
      if (now() >= deadline || !errors.some(isTransient)) return mostTelling(errors);
      await sleep(Math.min(PROBE_INTERVAL_MS, deadline - now()), undefined, { ref: false });
    }
  }
}

/** Returns nothing as soon as one node works, and otherwise the errors of all. */
function probeAny(nodes: Node[]): Promise<QuorumqError[] | undefined> {
  return Promise.any(nodes.map(probe)).catch((all: unknown) => (all as AggregateError).errors.map(expected));
}

async function probe(node: Node): Promise<undefined> {
  try {
    await node.connect();
    const metadata = await node.unary(AdminService.method.getMetadata, {}, PROBE_TIMEOUT_MS);
    node.checkCluster(metadata);
    if (!metadata.controller) throw failure("NO_LEADER", `${node.endpoint} knows no leader`, { retriable: true });
  } catch (error) {
    node.failed(expected(error));
    throw error;
  }
}

function mostTelling(errors: QuorumqError[]): QuorumqError {
  const telling = REASONS_BY_WEIGHT.flatMap((reason) => errors.filter((error) => error.reason === reason));
  const message = `no node can be reached: ${errors.map((error) => error.message).join("; ")}`;
  return (
    telling[0] ?? errors.find((error) => !isTransient(error)) ?? failure("UNREACHABLE", message, { retriable: true })
  );
}

/** Returns a text that changes whenever a watcher must be told. */
function summarize({ error, consumers }: Status): string {
  const states = consumers.map((one) => [one.topic, one.subscription, one.ready, one.error?.reason]);
  return JSON.stringify([error?.reason, states]);
}
