import type { MessageInitShape } from "@bufbuild/protobuf";
import { type QuorumqError, SessionLostError } from "../errors.js";
import { expected, failure, fromMessage } from "../failures.js";
import { type OpaqueConsumeResponse, OpaqueConsumeResponseSchema } from "../gen/quorumq/v1/columns_pb.js";
import { Reason } from "../gen/quorumq/v1/errors_pb.js";
import {
  ConsumeRequestSchema,
  MessagingService,
  type Opened,
  type OpenSessionSchema,
  type PartitionStatus,
} from "../gen/quorumq/v1/messaging_pb.js";
import type { Cluster } from "../transport/cluster.js";
import { Feed, type FeedListener } from "../transport/feed.js";
import type { Route } from "../transport/route.js";
import { encode } from "../transport/stream.js";
import { now } from "../waiting.js";
import type { Inbox } from "./inbox.js";
import type { Command, Ledger } from "./ledger.js";
import type { LossReporter } from "./loss-reporter.js";
import { Readiness } from "./readiness.js";

const HEARTBEATS_PER_TIMEOUT = 5;
/** A node may take several seconds to resume a session while a partition has no leader. */
const OPENED_AWAITED_MS = 20_000;
/** A settlement that is not urgent waits this long for others. */
const SETTLE_DELAY_MS = 10;

type Response = typeof OpaqueConsumeResponseSchema;

/** The first message of a session. */
export type Opening = Omit<MessageInitShape<typeof OpenSessionSchema> & object, "$typeName" | "$unknown"> & {
  windowRecords: number;
  sessionTimeoutMs: bigint;
};

/** The parts of the consumer that a session drives. */
export interface SessionParts {
  ledger: Ledger;
  inbox: Inbox;
  losses: LossReporter;
  onTick: () => void;
}

/** Speaks the Consume protocol. A session outlives its streams, and is replaced by a new one if it is lost. */
export class Session implements FeedListener<Response> {
  /** The states follow each other in this order. A session stays open while it reconnects. */
  state: "opening" | "open" | "closing" | "closed" = "opening";
  /** The permanent error that closed the session. */
  failure: QuorumqError | undefined;
  /** Why the latest stream failed. */
  lastError: QuorumqError | undefined;
  /** Resolves when the state becomes `closed`. */
  readonly closed = Promise.withResolvers<undefined>();
  readonly readiness = new Readiness();
  readonly #feed: Feed<Response>;
  /** The damage that has been reported for each partition. Nodes repeat it until an operator intervenes. */
  readonly #damage = new Map<number, string>();
  #stream: "opening" | "open" | "ended" = "ended";
  #sentWindow = 0;
  #sentAt = 0;
  #flushTimer: NodeJS.Timeout | undefined;
  #isFlushScheduled = false;
  #hasSentClose = false;

  constructor(
    cluster: Cluster,
    route: Route,
    readonly opening: Opening,
    private readonly parts: SessionParts,
  ) {
    const call = { method: MessagingService.method.consume, response: OpaqueConsumeResponseSchema };
    this.#feed = new Feed(cluster, route, call, this);
    // Moving a queue's session is slow while a partition has no leader, so a node that serves others gets more time.
    this.#feed.leaderlessMin = route.metadata.partitionCount;
  }

  setWindow(records: number): void {
    if (records === this.opening.windowRecords) return;
    this.opening.windowRecords = records;
    this.schedule(true);
  }

  /** Sends what is due, either after the running code and its promise callbacks or after a short delay. */
  schedule(isUrgent: boolean): void {
    if (this.#isFlushScheduled || this.state === "closed") return;
    if (isUrgent) {
      this.#isFlushScheduled = true;
      process.nextTick(() => this.#flush());
    } else {
      this.#flushTimer ??= setTimeout(() => this.#flush(), SETTLE_DELAY_MS);
    }
  }

  /** Closes the session once its settlements have reached the node, which then releases the other records. */
  beginClose(): void {
    if (this.state === "closed") return;
    this.state = "closing";
    this.parts.ledger.hurry();
  }

  /** Ends the session on this side only. */
  destroy(cause: string): void {
    if (this.state === "closed") return;
    this.state = "closed";
    clearTimeout(this.#flushTimer);
    this.#feed.close();
    this.parts.losses.close();
    this.parts.ledger.loseAll(cause);
    this.parts.inbox.changed.notify();
    this.closed.resolve(undefined);
  }

  onOpen(): void {
    this.#stream = "opening";
    this.#feed.silenceMsMax = OPENED_AWAITED_MS;
    this.#sentWindow = this.opening.windowRecords;
    this.#send({ case: "open", value: { ...this.opening, ...this.parts.ledger.resume() } });
  }

  onMessage({ event, attachedSettled }: OpaqueConsumeResponse): void {
    const { ledger, inbox } = this.parts;
    if (attachedSettled) ledger.handle({ case: "settled", value: attachedSettled });
    if (event.case === "delivery") {
      try {
        ledger.deliver(event.value);
      } catch (error) {
        inbox.pushError(expected(error));
      }
      inbox.changed.notify();
    } else if (event.case === "opened") {
      this.#opened(event.value);
    } else if (event.case === "heartbeat") {
      inbox.synchronize(event.value.sentAtMs);
    } else if (event.case === "status") {
      this.#noteStatus(event.value);
    } else if (event.case === "goAway") {
      this.#feed.goAway();
    } else if (event.case === "recordSkipped") {
      const { partition, offset, error } = event.value;
      if (error) inbox.pushError(fromMessage(error, `partition ${partition}, offset ${offset}`));
    } else {
      ledger.handle(event);
    }
    if (this.state === "closing") this.schedule(true);
  }

  onEnd(error: QuorumqError | undefined): boolean | undefined {
    const { ledger, losses } = this.parts;
    // Nobody else knows the session's id, so only an older stream of this consumer can have replaced this one.
    const isLost = error instanceof SessionLostError && error.reason !== "SESSION_REPLACED";
    this.#stream = "ended";
    this.lastError = error;
    // If the reply to a close is lost, the next stream finds the session gone.
    if (this.#hasSentClose && (!error || isLost)) {
      this.destroy("the consumer is closed");
      return true;
    }
    if (isLost) {
      losses.sessionLost(error, ledger.size);
      this.opening.sessionId = undefined;
      ledger.loseAll("the session was lost");
    } else if (error?.outcomeKnown === false || error?.reason === "UNREACHABLE") {
      losses.connectionLost();
    }
    return error instanceof SessionLostError ? false : undefined;
  }

  onFailure(error: QuorumqError): void {
    this.failure = error;
    this.destroy(error.message);
  }

  onOutage(error: QuorumqError): void {
    // One unread report is enough.
    if (!this.parts.inbox.hasErrors) this.parts.inbox.pushError(error);
  }

  onTick(): void {
    this.readiness.tick(this.#problem());
    this.parts.losses.tick();
    this.parts.ledger.tick();
    this.parts.onTick();
    this.#flush();
    const intervalMs = Number(this.opening.sessionTimeoutMs) / HEARTBEATS_PER_TIMEOUT;
    if (this.#stream !== "ended" && now() - this.#sentAt >= intervalMs) this.#send({ case: "heartbeat", value: {} });
  }

  /** Returns what keeps the session from receiving any record at this moment. */
  #problem(): QuorumqError | undefined {
    const { lastError } = this;
    if (this.#stream === "open") {
      return this.#feed.isLeaderless
        ? failure("NO_LEADER", "no partition has a leader", { retriable: true })
        : undefined;
    }
    if (lastError?.outcomeKnown) return lastError;
    return failure("UNREACHABLE", lastError?.message ?? "no node has opened the session", { retriable: true });
  }

  #opened({ sessionId, topicId, subscriptionId, heartbeatIntervalMs, sentAtMs }: Opened): void {
    Object.assign(this.opening, { sessionId, topicId, subscriptionId });
    // A host that vanishes closes no connection, and has to be left before the session or a lease ends.
    this.#feed.silenceMsMax = 2 * (Number(heartbeatIntervalMs) || 15_000);
    this.#stream = "open";
    if (this.state === "opening") this.state = "open";
    this.parts.inbox.synchronize(sentAtMs);
    this.parts.inbox.changed.notify();
    this.schedule(true);
  }

  #noteStatus(status: PartitionStatus): void {
    const { partition, error } = status;
    this.#feed.noteStatus(status);
    if (error?.reason !== Reason.CORRUPT || this.#damage.get(partition) === error.message) return;
    this.#damage.set(partition, error.message);
    this.parts.inbox.pushError(fromMessage(error, `partition ${partition}`));
  }

  #flush(): void {
    clearTimeout(this.#flushTimer);
    this.#flushTimer = undefined;
    this.#isFlushScheduled = false;
    if (this.#stream !== "open" || this.state === "closed") return;
    const { windowRecords } = this.opening;
    // The window goes first, so that released records do not come straight back.
    if (windowRecords !== this.#sentWindow) this.#send({ case: "setWindow", value: { windowRecords } });
    this.#sentWindow = windowRecords;
    for (const command of this.parts.ledger.commands()) this.#send(command);
    if (this.state !== "closing" || !this.parts.ledger.mayClose) return;
    this.#send({ case: "close", value: { received: { lastLeaseIds: this.parts.ledger.lastLeaseIds } } });
    this.#feed.stream?.end();
    this.#hasSentClose = true;
    this.#stream = "ended";
  }

  #send(command: Command): void {
    this.#sentAt = now();
    this.#feed.stream?.write(encode(ConsumeRequestSchema, { command }));
  }
}
