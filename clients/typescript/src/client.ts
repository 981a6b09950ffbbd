import { Admin } from "./admin.js";
import { Consumer } from "./consumer/consumer.js";
import type { ConsumerOptions } from "./consumer/settings.js";
import { failure } from "./failures.js";
import { type Logger, text, type WaitOptions } from "./options.js";
import { Producer } from "./producer/producer.js";
import type { ProducerOptions } from "./producer/settings.js";
import { Reader, type ReaderOptions } from "./reader/reader.js";
import { Routing } from "./routing.js";
import { Schedules } from "./schedules.js";
import { Owners } from "./transaction/owners.js";
import { type TransactionOptions, transactionSettings } from "./transaction/settings.js";
import { Transaction } from "./transaction/transaction.js";
import { Cluster } from "./transport/cluster.js";
import { Credentials } from "./transport/credentials.js";
import { type ConnectOptions, resolveSecurity, resolveServers } from "./transport/settings.js";
import { abortable, ignore } from "./waiting.js";

type Resource = Producer | Reader | Consumer;

const CONSOLE_LOGGER: Logger = { warn: (message) => console.warn(`quorumq: ${message}`) };

/** Connects to a cluster. One reachable node is enough, because the client discovers the others. */
export async function connect(options: ConnectOptions = {}): Promise<Client> {
  const { logger = CONSOLE_LOGGER, timeoutMs = 10_000, signal } = options;
  const servers = resolveServers(options.servers);
  const credentials = new Credentials(resolveSecurity(options), logger);
  const exposure = servers.map((server) => credentials.exposure(server)).find(Boolean);
  if (exposure) throw new TypeError(exposure);
  const cluster = new Cluster(servers, credentials, logger);
  try {
    await cluster.discover({ timeoutMs, signal });
  } catch (error) {
    cluster.close();
    throw error;
  }
  return new Client(cluster);
}

/** A connection to one cluster, made by `connect`. An idle client does not keep the process alive. */
export class Client implements AsyncDisposable {
  /** Manages topics and subscriptions. */
  readonly admin: Admin;
  /** Manages exchanges, named queues and bindings, and publishes through exchanges. */
  readonly routing: Routing;
  /** Manages schedules, which publish a record later or repeatedly. */
  readonly schedules: Schedules;
  readonly #cluster: Cluster;
  readonly #resources = new Set<Resource>();
  readonly #owners: Owners;
  readonly #transactions = new Set<Transaction>();
  #closing: Promise<void> | undefined;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.admin = new Admin(cluster);
    this.#owners = new Owners(cluster);
    this.routing = new Routing(cluster);
    this.schedules = new Schedules(cluster);
  }

  /** Opens a producer for a topic. */
  producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    return this.#open(topic, (onClose) => Producer.open(this.#cluster, topic, options, onClose));
  }

  /** Opens a reader. Its start, and without `follow` its end, are fixed when this resolves. */
  reader(topic: string, options: ReaderOptions = {}): Promise<Reader> {
    return this.#open(topic, (onClose) => Reader.open(this.#cluster, topic, options, onClose));
  }

  /** Opens a session on a queue or stream subscription. */
  consumer(topic: string, subscription: string, options: ConsumerOptions = {}): Promise<Consumer> {
    const services = { cluster: this.#cluster, admin: this.admin };
    return this.#open(topic, (onClose) => Consumer.open(services, topic, subscription, options, onClose));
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
    const tx: Transaction = new Transaction(this.#cluster, this.#owners, owner, settings, () =>
      this.#transactions.delete(tx),
    );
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
    // Producers go last, because running handlers may still send records.
    const results = await closeAll([...this.#resources].filter((resource) => !(resource instanceof Producer)));
    await Promise.all([...this.#transactions].map((tx) => tx.abort({ signal })));
    results.push(...(await closeAll([...this.#resources])));
    this.#cluster.close();
    const rejected = results.find((result) => result.status === "rejected");
    if (rejected) throw rejected.reason;
  }
}
