import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import type { ChannelInterface } from "@grpc/grpc-js";
import { Admin } from "./admin.js";
import { Consumer } from "./consumer/consumer.js";
import type { ConsumerOptions } from "./consumer/settings.js";
import { failure } from "./failures.js";
import { type CallOptions, type Logger, text, type WaitOptions } from "./options.js";
import { type Plugins, resolvePlugins } from "./plugins.js";
import { Producer } from "./producer/producer.js";
import type { StoredRecord } from "./producer/receipt.js";
import type { ProducerOptions } from "./producer/settings.js";
import { SharedProducers } from "./producer/shared-producers.js";
import { Reader, type ReaderOptions } from "./reader/reader.js";
import type { ReceivedRecord } from "./records/incoming.js";
import type { OutgoingRecord } from "./records/outgoing.js";
import { Routing } from "./routing.js";
import { Schedules } from "./schedules.js";
import {
  addressedReply,
  errorReply,
  type ReplyRecord,
  type RequestOptions,
  type RequestRecord,
  Requests,
} from "./service/requests.js";
import { type Status, StatusMonitor } from "./service/status.js";
import { Owners } from "./transaction/owners.js";
import { type TransactionOptions, transactionSettings } from "./transaction/settings.js";
import { Transaction } from "./transaction/transaction.js";
import { Cluster } from "./transport/cluster.js";
import { Credentials } from "./transport/credentials.js";
import { type ConnectOptions, resolveSecurity, resolveServers } from "./transport/settings.js";
import { StubChannel } from "./transport/stub-channel.js";
import type { Codec } from "./values/codec.js";
import { type BodyType, type Decoded, decoderFor } from "./values/decoding.js";
import { abortable, ignore } from "./waiting.js";

type Resource = Producer | Reader | Consumer;

const CONSOLE_LOGGER: Logger = { warn: (message) => console.warn(`quorumq: ${message}`) };

/** Connects to a cluster. One reachable node is enough, because the client discovers the others. */
export function connect(options: ConnectOptions = {}): Promise<Client> {
  return connectWith(options, process.env);
}

/** @internal Connects with the defaults of the given variables. */
export async function connectWith(options: ConnectOptions, environment: NodeJS.ProcessEnv): Promise<Client> {
  const { logger = CONSOLE_LOGGER, timeoutMs = 10_000, signal } = options;
  const plugins = resolvePlugins(options);
  const servers = resolveServers(options.servers, environment);
  const credentials = new Credentials(resolveSecurity(options, environment), logger);
  const exposure = servers.map((server) => credentials.exposure(server)).find(Boolean);
  if (exposure) throw new TypeError(exposure);
  const cluster = new Cluster(servers, credentials, logger);
  try {
    await cluster.discover({ timeoutMs, signal });
  } catch (error) {
    cluster.close();
    throw error;
  }
  return new Client(cluster, plugins);
}

/** A connection to one cluster, made by `connect`. An idle client does not keep the process alive. */
export class Client implements AsyncDisposable {
  /** Manages topics and subscriptions. */
  readonly admin: Admin;
  /** Manages exchanges, named queues and bindings, and publishes through exchanges. */
  readonly routing: Routing;
  /** Manages schedules, which publish a record later or repeatedly. */
  readonly schedules: Schedules;
  /** A channel for the `channelOverride` option of grpc-js stubs, with this client's connections and credentials. */
  readonly channel: ChannelInterface;
  readonly #cluster: Cluster;
  readonly #plugins: Plugins;
  readonly #producers: SharedProducers;
  readonly #requests: Requests;
  readonly #monitor: StatusMonitor;
  readonly #resources = new Set<Resource>();
  readonly #owners: Owners;
  readonly #transactions = new Set<Transaction>();
  #closing: Promise<void> | undefined;

  /** @internal */
  constructor(cluster: Cluster, plugins: Plugins) {
    this.#cluster = cluster;
    this.#plugins = plugins;
    this.#producers = new SharedProducers(cluster, plugins);
    this.#requests = new Requests(cluster, this.#producers);
    this.#monitor = new StatusMonitor(cluster);
    this.admin = new Admin(cluster);
    this.#owners = new Owners(cluster);
    this.routing = new Routing(cluster, plugins);
    this.schedules = new Schedules(cluster, plugins.codec);
    this.channel = new StubChannel(cluster);
  }

  /** @internal */
  get codec(): Codec {
    return this.#plugins.codec;
  }

  /**
   * Sends one record, and resolves when it is stored. Concurrent calls share batches; for sustained load, use a
   * producer. Without `timeoutMs`, it has the limits of a default producer, and fails with `DELIVERY_TIMEOUT` like one.
   */
  async send(topic: string, record: OutgoingRecord, options: CallOptions = {}): Promise<StoredRecord> {
    return this.#producers.send(text("topic", topic, 0, Infinity), record, options);
  }

  /** Sends a request, and returns the value of its reply. Rejects with `HandlerFailedError` if the responder fails. */
  request<Type extends BodyType>(
    topic: string,
    record: RequestRecord,
    options: RequestOptions & { type: Type },
  ): Promise<Decoded<Type>>;
  /** Sends a request, and returns the value of its reply, which is not validated. */
  request<Value = unknown>(
    topic: string,
    record: RequestRecord,
    options: RequestOptions & { type?: never },
  ): Promise<Value>;
  async request(topic: string, record: RequestRecord, options: RequestOptions & { type?: BodyType }): Promise<unknown> {
    const decode = decoderFor(options.type, this.codec);
    return decode((await this.#requests.ask(topic, record, options)).value);
  }

  /** Answers a request, and resolves when the reply is stored. Acknowledge the request afterwards. */
  async reply(request: ReceivedRecord, reply: ReplyRecord, options: CallOptions = {}): Promise<StoredRecord> {
    return this.send(...addressedReply(request, reply), options);
  }

  /** Like `reply`, but the requester gets a `HandlerFailedError` with the name and message of `error`. */
  async replyError(request: ReceivedRecord, error: unknown, options: CallOptions = {}): Promise<StoredRecord> {
    return this.reply(request, errorReply(error), options);
  }

  /** Returns the value of a record of a reader or consumer. Rejects with `InvalidBodyError` if it is no `type`. */
  decode<Type extends BodyType>(record: Pick<ReceivedRecord, "value">, type: Type): Promise<Decoded<Type>>;
  /** Returns the value of a record, which is not validated. */
  decode<Value = unknown>(record: Pick<ReceivedRecord, "value">): Promise<Value>;
  async decode(record: Pick<ReceivedRecord, "value">, type?: BodyType): Promise<unknown> {
    return await decoderFor(type, this.codec)(record.value);
  }

  /** Returns whether the client and its consumers can work. Only the first call waits, for a check of the cluster. */
  status({ signal }: WaitOptions = {}): Promise<Status> {
    return this.#monitor.status(signal);
  }

  /** Yields the present status and then every change. The last one has the error `CLOSED`. */
  watchStatus({ signal }: WaitOptions = {}): AsyncIterableIterator<Status> {
    return this.#monitor.watch(signal);
  }

  /** Calls a unary method of `@quorumq/client/proto`. It is repeated only if it has certainly had no effect. */
  call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions = {},
  ): Promise<MessageShape<O>> {
    return this.#cluster.call(method, request, { ...options, once: true });
  }

  /** Opens a producer for a topic. */
  producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    const services = { cluster: this.#cluster, plugins: this.#plugins };
    return this.#open(topic, (onClose) => Producer.open(services, topic, options, onClose));
  }

  /** Opens a reader. Its start, and without `follow` its end, are fixed when this resolves. */
  reader(topic: string, options: ReaderOptions = {}): Promise<Reader> {
    return this.#open(topic, (onClose) => Reader.open(this.#cluster, topic, options, onClose));
  }

  /** Opens a session on a queue or stream subscription. */
  consumer(topic: string, subscription: string, options: ConsumerOptions = {}): Promise<Consumer> {
    const services = { cluster: this.#cluster, admin: this.admin, telemetry: this.#plugins.telemetry };
    const opening = this.#open(topic, (onClose) => Consumer.open(services, topic, subscription, options, onClose));
    return this.#monitor.follow(topic, subscription, opening);
  }

  /**
   * Runs `work` in a transaction, commits, and returns its result. If `work` throws, the transaction aborts, which
   * counts as a failed attempt of the records that it has acknowledged.
   */
  async transaction<T>(work: (tx: Transaction) => T | Promise<T>, options: TransactionOptions = {}): Promise<T> {
    const tx = await this.beginTransaction(options);
    try {
      const result = await work(tx);
      await tx.commit(options);
      return result;
    } catch (error) {
      await tx.abortAfter(error);
      throw error;
    }
  }

  /** Starts a transaction that the caller must end. With an id, it first waits for this client's previous one. */
  async beginTransaction(options: TransactionOptions = {}): Promise<Transaction> {
    const settings = transactionSettings(options);
    // The handlers for which a closing client waits may still run transactions.
    if (this.#cluster.isClosed) throw failure("CLOSED", "the client is closed");
    const owner = await this.#owners.acquire(settings, options.signal);
    const services = { cluster: this.#cluster, plugins: this.#plugins, owners: this.#owners };
    const tx: Transaction = new Transaction(services, owner, settings, () => this.#transactions.delete(tx));
    this.#transactions.add(tx);
    return tx;
  }

  /** Closes everything that was opened through the client, and rejects with the first failure of a producer. */
  close({ signal }: WaitOptions = {}): Promise<void> {
    if (this.#closing) return abortable(this.#closing.catch(ignore), signal);
    return (this.#closing = this.#close(signal));
  }

  /** Closes the client. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #open<T extends Resource>(topic: string, open: (onClose: () => void) => Promise<T>): Promise<T> {
    text("topic", topic, 0, Infinity);
    const resource: T | undefined = this.#closing
      ? undefined
      : await open(() => resource && this.#resources.delete(resource));
    if (!resource || this.#closing) {
      await resource?.close({ signal: AbortSignal.abort() }).catch(ignore);
      throw failure("CLOSED", "the client is closed");
    }
    this.#resources.add(resource);
    return resource;
  }

  async #close(signal: AbortSignal | undefined): Promise<void> {
    const closeAll = (resources: Resource[]) => Promise.allSettled(resources.map((one) => one.close({ signal })));
    this.#monitor.close();
    // Producers go last, because running handlers may still send records.
    const results = await closeAll([...this.#resources].filter((resource) => !(resource instanceof Producer)));
    await Promise.all([...this.#transactions].map((tx) => tx.abort({ signal })));
    results.push(...(await closeAll([...this.#resources])));
    this.#requests.close();
    results.push(...(await Promise.allSettled([this.#producers.close(signal)])));
    this.#cluster.close();
    const rejected = results.find((result) => result.status === "rejected");
    if (rejected) throw rejected.reason;
  }
}
