import type { MessageInitShape } from "@bufbuild/protobuf";
import type { QuorumqError } from "./errors.js";
import { fromMessage } from "./failures.js";
import {
  type DeclareQueueResponse,
  type DeleteQueueResponse,
  DeadLetterStrategy,
  type QueueConfig,
  QueueConfigSchema,
  type QueueInfo,
  QueueOverflow,
} from "./gen/quorumq/v1/queues_pb.js";
import {
  type Binding,
  type BindingSchema,
  type DeclareExchangeResponse,
  type ExchangeConfig,
  ExchangeConfigSchema,
  type ExchangeInfo,
  ExchangeType,
  type QueueRefusal,
  RoutingService,
} from "./gen/quorumq/v1/routing_pb.js";
import { allPages, choice, required, type Settings, toConfig } from "./messages.js";
import { type CallOptions, integer } from "./options.js";
import type { Plugins, SendSpan } from "./plugins.js";
import { encodeHeaders, type HeadersInit } from "./records/headers.js";
import { type RoutedRecord, toRoutedMessage } from "./records/outgoing.js";
import type { Cluster } from "./transport/cluster.js";

/** The settings of an exchange, as in `ExchangeConfig` of routing.proto. By default, it is durable and direct. */
export type ExchangeSettings = Omit<Settings<ExchangeConfig>, "type"> & {
  type?: "direct" | "fanout" | "topic" | "headers" | "consistent-hash" | ExchangeType;
};

/** The settings of a named queue, as in `QueueConfig` of queues.proto. By default, it is durable. */
export type QueueSettings = Omit<Settings<QueueConfig>, "overflow" | "deadLetterStrategy"> & {
  overflow?: "drop-head" | "reject-publish" | "reject-publish-dlx" | QueueOverflow;
  deadLetterStrategy?: "at-most-once" | "at-least-once" | DeadLetterStrategy;
};

/** Connects the exchange `source` to either a queue or another exchange. */
export interface BindingInit {
  source: string;
  queue?: string;
  exchange?: string;
  /** The key or pattern to match. Fanout and headers exchanges ignore it. */
  routingKey?: string;
  /** What a headers exchange compares with the headers of a record. */
  arguments?: HeadersInit;
}

/** The options of a routing call. */
export interface RoutingOptions extends CallOptions {
  /** The default is `default`, and in listings all namespaces. Names may contain `/`, so they do not include it. */
  namespace?: string;
}

/** The options of a queue declaration. */
export interface DeclareQueueOptions extends RoutingOptions {
  /** Replaces the overriding settings that declarations may omit. */
  policy?: QueueSettings;
  /** The partitions of the queue's topic. The default is 1, or what an existing topic has. */
  partitions?: number;
  /** The replication factor of the queue's topic, if the declaration creates it. */
  replicationFactor?: number;
}

/** The outcome of publishing a record. */
export interface Publication {
  /** The number of queues that the record was routed to. If it is 0, the record was discarded. */
  readonly queueCount: number;
  /** Up to 100 queues that have stored it. */
  readonly queues: readonly string[];
  /** The number of queues that have refused their copy, or have not confirmed it. */
  readonly refusedCount: number;
  /** Up to 100 of those. */
  readonly refusals: readonly QueueRefusal[];
  /** Set if a replicated queue has refused the record, no queue has stored it, or a copy's outcome is unknown. */
  readonly error: QuorumqError | undefined;
}

const rpc = RoutingService.method;

const EXCHANGE_TYPES = {
  direct: ExchangeType.DIRECT,
  fanout: ExchangeType.FANOUT,
  topic: ExchangeType.TOPIC,
  headers: ExchangeType.HEADERS,
  "consistent-hash": ExchangeType.CONSISTENT_HASH,
};
const OVERFLOWS = {
  "drop-head": QueueOverflow.DROP_HEAD,
  "reject-publish": QueueOverflow.REJECT_PUBLISH,
  "reject-publish-dlx": QueueOverflow.REJECT_PUBLISH_DLX,
};
const DEAD_LETTER_STRATEGIES = {
  "at-most-once": DeadLetterStrategy.AT_MOST_ONCE,
  "at-least-once": DeadLetterStrategy.AT_LEAST_ONCE,
};

/** Manages exchanges, named queues and bindings, and publishes. Calls are retried where that is safe. */
export class Routing {
  readonly #cluster: Cluster;
  readonly #plugins: Plugins;

  /** @internal */
  constructor(cluster: Cluster, plugins: Plugins) {
    this.#cluster = cluster;
    this.#plugins = plugins;
  }

  /** Creates an exchange. It succeeds if the exchange exists with the same settings. */
  async declareExchange(
    name: string,
    settings: ExchangeSettings = {},
    options: RoutingOptions = {},
  ): Promise<DeclareExchangeResponse> {
    const type = choice("type", settings.type ?? "direct", EXCHANGE_TYPES);
    const config = toConfig(ExchangeConfigSchema, { ...settings, type, durable: settings.durable ?? true });
    const request = { name, namespace: options.namespace, config, keepExisting: true };
    return this.#cluster.call(rpc.declareExchange, request, options);
  }

  /** Describes an exchange. */
  async getExchange(name: string, options: RoutingOptions = {}): Promise<ExchangeInfo> {
    const request = { name, namespace: options.namespace };
    return required((await this.#cluster.call(rpc.getExchange, request, options)).exchange);
  }

  /** Lists exchanges, including the predeclared ones. */
  async listExchanges(options: RoutingOptions & { prefix?: string } = {}): Promise<ExchangeInfo[]> {
    const request = { ...scope(options), prefix: options.prefix };
    const pages = await allPages((page) => this.#cluster.call(rpc.listExchanges, { ...request, ...page }, options));
    return pages.flatMap((page) => page.exchanges);
  }

  /** Deletes an exchange with its bindings, and returns whether it existed. */
  async deleteExchange(name: string, options: RoutingOptions & { ifUnused?: boolean } = {}): Promise<boolean> {
    const { namespace, ifUnused } = options;
    return (await this.#cluster.call(rpc.deleteExchange, { name, namespace, ifUnused }, options)).existed;
  }

  /**
   * Creates a named queue unless it exists, and returns it. Consumers take its `topic` and `subscription`. An existing
   * queue keeps its settings.
   */
  async declareQueue(
    name: string,
    settings: QueueSettings = {},
    options: DeclareQueueOptions = {},
  ): Promise<DeclareQueueResponse & { queue: QueueInfo }> {
    const config = queueConfig({ ...settings, durable: settings.durable ?? true });
    const policy = options.policy && queueConfig(options.policy);
    const partitions = optionalCount("partitions", options.partitions);
    const replicationFactor = optionalCount("replicationFactor", options.replicationFactor);
    const request = { name, namespace: options.namespace, config, policy, partitions, replicationFactor };
    const response = await this.#cluster.call(rpc.declareQueue, { ...request, keepExisting: true }, options);
    const queue = required(response.queue);
    if (!response.alreadyExisted) this.#cluster.noteTopic(queue.topic, "created");
    return { ...response, queue };
  }

  /** Describes a queue, with the counts of its messages and consumers. */
  async getQueue(name: string, options: RoutingOptions = {}): Promise<QueueInfo> {
    return required((await this.#cluster.call(rpc.getQueue, { name, namespace: options.namespace }, options)).queue);
  }

  /** Lists queues. Counting their messages takes longer. */
  async listQueues(options: RoutingOptions & { prefix?: string; withCounts?: boolean } = {}): Promise<QueueInfo[]> {
    const request = { ...scope(options), prefix: options.prefix, withCounts: options.withCounts };
    const pages = await allPages((page) => this.#cluster.call(rpc.listQueues, { ...request, ...page }, options));
    return pages.flatMap((page) => page.queues);
  }

  /** Discards the ready messages of a queue, and returns their number. An exclusive queue needs `force`. */
  async purgeQueue(name: string, options: RoutingOptions & { force?: boolean } = {}): Promise<bigint> {
    const request = { name, namespace: options.namespace, force: options.force };
    return (await this.#cluster.call(rpc.purgeQueue, request, { ...options, once: true })).purgedMessages;
  }

  /** Deletes a queue with its messages and bindings, if the conditions hold. An exclusive queue needs `force`. */
  deleteQueue(
    name: string,
    options: RoutingOptions & { ifUnused?: boolean; ifEmpty?: boolean; force?: boolean } = {},
  ): Promise<DeleteQueueResponse> {
    const { namespace, ifUnused, ifEmpty, force } = options;
    const request = { name, namespace, ifUnused, ifEmpty, force };
    return this.#cluster.call(rpc.deleteQueue, request, { ...options, once: true });
  }

  /** Adds a binding, or up to 200 of them, all or none. Returns how many are new. */
  async bind(bindings: BindingInit | readonly BindingInit[], options: RoutingOptions = {}): Promise<number> {
    const request = { namespace: options.namespace, bindings: [bindings].flat().map(toBinding) };
    return (await this.#cluster.call(rpc.bind, request, options)).added;
  }

  /** Removes a binding, or up to 200 of them. Returns how many existed. */
  async unbind(bindings: BindingInit | readonly BindingInit[], options: RoutingOptions = {}): Promise<number> {
    const request = { namespace: options.namespace, bindings: [bindings].flat().map(toBinding) };
    return (await this.#cluster.call(rpc.unbind, request, options)).removed;
  }

  /** Lists bindings, optionally only those with a source, or with a destination `queue` or `exchange`. */
  async listBindings(
    options: RoutingOptions & Partial<Pick<BindingInit, "source" | "queue" | "exchange">> = {},
  ): Promise<Binding[]> {
    const request = { ...scope(options), source: options.source, destination: destinationOf(options) };
    const pages = await allPages((page) => this.#cluster.call(rpc.listBindings, { ...request, ...page }, options));
    return pages.flatMap((page) => page.bindings);
  }

  /**
   * Sends a record through an exchange, with its `subject` as the routing key, and resolves when every queue that it is
   * routed to has answered. It rejects with the result's error. The exchange `""` routes to the queue that the subject
   * names. A record with a `dedupId` is sent again after a lost connection, and each queue stores one copy.
   */
  async publish(exchange: string, record: RoutedRecord, options: RoutingOptions = {}): Promise<Publication> {
    const result = required((await this.publishMany(exchange, [record], options))[0]);
    if (result.error) throw result.error;
    return result;
  }

  /**
   * Publishes up to 1,000 records in order, and returns a result for each, whose `error` the caller must check. A call
   * whose outcome is unknown is repeated only if every record has a `dedupId`.
   */
  async publishMany(
    exchange: string,
    records: readonly RoutedRecord[],
    options: RoutingOptions = {},
  ): Promise<Publication[]> {
    const { telemetry } = this.#plugins;
    if (!telemetry) return this.#publish(exchange, records, options);
    const spans: SendSpan[] = [];
    try {
      for (const record of records) spans.push(telemetry.startSend(exchange || (record.subject ?? ""), record));
      const marked = spans.map((span) => span.record);
      const results = await this.#publish(exchange, marked, options);
      for (const [index, span] of spans.entries()) span.end({ error: results[index]?.error });
      return results;
    } catch (error) {
      for (const span of spans) span.end({ error });
      throw error;
    }
  }

  async #publish(exchange: string, records: readonly RoutedRecord[], options: RoutingOptions): Promise<Publication[]> {
    const messages = records.map((record) => toRoutedMessage(record, this.#plugins.codec));
    const request = { namespace: options.namespace, exchange, records: messages };
    const once = records.some(({ dedupId }) => dedupId === undefined);
    const { results } = await this.#cluster.call(rpc.publish, request, { ...options, once });
    return results.map(({ queueCount, queues, refusedCount, refusals, error }) => {
      return { queueCount, queues, refusedCount, refusals, error: error && fromMessage(error) };
    });
  }
}

function scope({ namespace }: RoutingOptions) {
  return { namespace, allNamespaces: namespace === undefined };
}

function optionalCount(name: string, value: number | undefined) {
  return value === undefined ? undefined : integer(name, value, 1, 2 ** 31 - 1);
}

function queueConfig(settings: QueueSettings) {
  return toConfig(QueueConfigSchema, {
    ...settings,
    overflow: choice("overflow", settings.overflow, OVERFLOWS),
    deadLetterStrategy: choice("deadLetterStrategy", settings.deadLetterStrategy, DEAD_LETTER_STRATEGIES),
  });
}

function destinationOf({ queue, exchange }: Pick<BindingInit, "queue" | "exchange">) {
  if (queue !== undefined && exchange !== undefined) throw new TypeError("give either queue or exchange, not both");
  if (queue !== undefined) return { case: "queue", value: queue } as const;
  return exchange === undefined ? undefined : ({ case: "exchange", value: exchange } as const);
}

function toBinding(binding: BindingInit): MessageInitShape<typeof BindingSchema> {
  const { source, routingKey } = binding;
  const destination = destinationOf(binding);
  if (!destination) throw new TypeError("a binding needs a queue or an exchange as its destination");
  return { source, destination, routingKey, arguments: encodeHeaders(binding.arguments ?? [], 1000) };
}
