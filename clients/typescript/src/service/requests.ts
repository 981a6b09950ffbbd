// A request is a record whose headers name a reply topic and an id. A client reads each of its reply topics with one
// reader, and takes the replies that carry its ids. docs/protocols/grpc.md defines the headers.

import { randomUUID } from "node:crypto";
import { cutReason } from "../consumer/record.js";
import { CorruptError, DeliveryTimeoutError, FeatureNotEnabledError, type QuorumqError } from "../errors.js";
import { amend, expected, failure, isTransient, isTopicGone, messageOf } from "../failures.js";
import { type CallOptions, text } from "../options.js";
import type { SharedProducers } from "../producer/shared-producers.js";
import { Reader } from "../reader/reader.js";
import { type Header, type HeaderEntry, headerEntries, nameAndValue } from "../records/headers.js";
import type { ReceivedRecord } from "../records/incoming.js";
import { checkShape, type OutgoingRecord } from "../records/outgoing.js";
import type { Cluster } from "../transport/cluster.js";
import { abortable, Deadline, ignore } from "../waiting.js";

const REPLY_TO = "reply-to";
const CORRELATION_ID = "correlation-id";
const REPLY_ERROR = "reply-error";

/** The record of a request. It expires with the request's timeout, and deduplicating it would lose its reply. */
export type RequestRecord = Omit<OutgoingRecord, "ttlMs" | "expiresAtMs" | "dedupId">;

/** The record of a reply. */
export type ReplyRecord = Pick<OutgoingRecord, "value" | "headers">;

/** The options of a request. `timeoutMs` covers sending it and receiving the reply. */
export interface RequestOptions extends CallOptions {
  /** An existing topic for the reply. Clients can share it, but each of them then reads all its replies. */
  replyTopic: string;
}

/** The reading of one reply topic. */
interface Replies {
  /** Resolves when every reply from then on will be read. */
  reader: Promise<Reader>;
  /** The requests that have no reply yet, by id. */
  readonly waiting: Map<string, PromiseWithResolvers<ReceivedRecord>>;
}

/** @internal Sends the requests of a client, and hands each one its reply. */
export class Requests {
  readonly #byTopic = new Map<string, Replies>();

  constructor(
    private readonly cluster: Cluster,
    private readonly producers: SharedProducers,
  ) {}

  /** Returns the reply, or throws the failure that it reports. */
  async ask(topic: string, record: RequestRecord, options: RequestOptions): Promise<ReceivedRecord> {
    const { replyTopic, timeoutMs = 30_000, signal } = options;
    if (text("replyTopic", replyTopic, 1, Infinity) === topic) {
      throw new RangeError(`replies need a topic of their own: ${topic} has the requests`);
    }
    using deadline = new Deadline({ timeoutMs, signal });
    const id = randomUUID();
    const headers = replaced(record, [REPLY_TO, replyTopic], [CORRELATION_ID, id]);
    const replies = this.#byTopic.get(replyTopic) ?? this.#follow(replyTopic);
    const reply = Promise.withResolvers<ReceivedRecord>();
    reply.promise.catch(ignore); // It can fail while the request is being sent.
    replies.waiting.set(id, reply);
    let isSent = false;
    try {
      await abortable(replies.reader, deadline.signal);
      await this.#send(topic, { ...record, headers }, deadline, signal);
      isSent = true;
      return checked(await abortable(reply.promise, deadline.signal));
    } catch (error) {
      const hasTimedOut = deadline.hasCaused(error) || error instanceof DeliveryTimeoutError;
      if (!hasTimedOut) throw error;
      const what = isSent ? `no reply came in ${replyTopic}` : `the request was not stored in ${topic}`;
      const outcomeKnown = error instanceof DeliveryTimeoutError ? error.outcomeKnown : !isSent;
      throw failure("TIMEOUT", `${what} within ${timeoutMs} ms`, { outcomeKnown });
    } finally {
      replies.waiting.delete(id);
    }
  }

  /** Fails the requests that wait for a reply. */
  close(): void {
    const error = failure("CLOSED", "the client was closed before the reply came");
    for (const [topic, replies] of this.#byTopic) this.#end(topic, replies, error);
  }

  async #send(topic: string, record: RequestRecord, deadline: Deadline, signal: AbortSignal | undefined) {
    try {
      const timeoutMs = deadline.leftMs;
      await this.producers.send(topic, { ...record, ttlMs: timeoutMs }, { timeoutMs, signal });
    } catch (error) {
      // The feature level of an old topic has no expiry.
      if (!(error instanceof FeatureNotEnabledError)) throw error;
      await this.producers.send(topic, record, { timeoutMs: deadline.leftMs, signal });
    }
  }

  #follow(topic: string): Replies {
    const replies: Replies = { reader: this.#openReader(topic, "latest"), waiting: new Map() };
    this.#byTopic.set(topic, replies);
    this.#read(topic, replies).catch((error: unknown) => this.#end(topic, replies, expected(error)));
    return replies;
  }

  async #openReader(topic: string, start: "earliest" | "latest"): Promise<Reader> {
    try {
      const reader = await Reader.open(this.cluster, topic, { start }, ignore);
      reader.unref(); // The timer of a request keeps the process alive.
      return reader;
    } catch (caught) {
      const error = expected(caught);
      throw amend(error, { message: `cannot read the reply topic ${topic}: ${error.message}`, outcomeKnown: true });
    }
  }

  /** Hands out replies, and rejects when the topic can no longer be read. */
  async #read(topic: string, replies: Replies): Promise<never> {
    for (let mayReopen = true; ;) {
      const reader = await replies.reader;
      try {
        const record = await reader.receive();
        if (!record) throw failure("CLOSED", `the reader of the reply topic ${topic} has ended`);
        replies.waiting.get(record.headerText(CORRELATION_ID) ?? "")?.resolve(record);
        mayReopen = true;
      } catch (caught) {
        const error = expected(caught);
        if (isTransient(error) || error instanceof CorruptError || error.reason === "RECORD_TOO_LARGE") continue;
        if (!mayReopen || !isTopicGone(error) || replies.waiting.size === 0) throw error;
        // A new topic of this name may already hold the replies.
        mayReopen = false;
        replies.reader = this.#openReader(topic, "earliest");
        void reader.close();
      }
    }
  }

  /** The next request for this topic starts a new reader. */
  #end(topic: string, replies: Replies, error: QuorumqError): void {
    if (this.#byTopic.get(topic) === replies) this.#byTopic.delete(topic);
    replies.reader.then((reader) => reader.close()).catch(ignore);
    // Only a request that has been sent looks at this error.
    for (const reply of replies.waiting.values()) reply.reject(amend(error, { outcomeKnown: false, retriable: false }));
  }
}

/** @internal Returns where the reply to a record goes, or nothing if the record is not a request. */
export function replyAddress(request: ReceivedRecord): { topic: string; id: Header } | undefined {
  const topic = request.headerText(REPLY_TO);
  const id = request.headers.findLast(({ name }) => name === CORRELATION_ID);
  return topic === undefined || id === undefined || id.value === null ? undefined : { topic, id };
}

/** @internal Returns the topic and the record that answer a request. */
export function addressedReply(request: ReceivedRecord, reply: ReplyRecord): [string, OutgoingRecord] {
  const address = replyAddress(request);
  if (address) return [address.topic, { ...reply, headers: replaced(reply, address.id) }];
  const where = `${request.topic}, partition ${request.partition}, offset ${request.offset}`;
  const message = `the record at ${where} asks for no reply: it lacks the header ${REPLY_TO} or ${CORRELATION_ID}`;
  throw failure("BAD_REQUEST", message);
}

/** @internal Returns the reply that reports a failure. A string is the description as it is. */
export function errorReply(error: unknown): ReplyRecord {
  const description = error instanceof Error ? `${error.name}: ${error.message}` : messageOf(error);
  return { headers: { [REPLY_ERROR]: cutReason(description) } };
}

function checked(reply: ReceivedRecord): ReceivedRecord {
  const description = reply.headerText(REPLY_ERROR);
  if (description !== undefined) throw failure("HANDLER_FAILED", description);
  return reply;
}

/** Returns a record's headers with `added`, which replace any that were copied from another request. */
function replaced(record: ReplyRecord, ...added: HeaderEntry[]): HeaderEntry[] {
  checkShape(record);
  const names = added.map((header) => nameAndValue(header).name);
  return [...headerEntries(record.headers).filter((header) => !names.includes(nameAndValue(header).name)), ...added];
}
