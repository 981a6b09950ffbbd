import type { MessageInitShape } from "@bufbuild/protobuf";
import {
  AdminService,
  type DescribeSubscriptionResponse,
  type DescribeTopicResponse,
  type SubscriptionConfig,
  SubscriptionConfigSchema,
  type SubscriptionInfo,
  SubscriptionKind,
  type TopicConfig,
  TopicConfigSchema,
  type TopicInfo,
} from "./gen/quorumq/v1/admin_pb.js";
import type * as pb from "./gen/quorumq/v1/admin_pb.js";
import * as txpb from "./gen/quorumq/v1/transactions_pb.js";
import { allPages, choice, required, type Settings, toConfig } from "./messages.js";
import type { CallOptions } from "./options.js";
import { type Start, startPosition } from "./start.js";
import type { Cluster } from "./transport/cluster.js";

/** The options of a change that may remove records. */
export interface ChangeOptions extends CallOptions {
  /** Proceed even if that deletes or skips records. Otherwise such a change fails with OPERATION_CONFLICT. */
  allowDataLoss?: boolean;
}

/** The settings of a topic, as in `TopicConfig` of admin.proto. */
export type TopicSettings = Settings<TopicConfig>;

/** The settings of a subscription, as in `SubscriptionConfig` of admin.proto. */
export type SubscriptionSettings = Omit<Settings<SubscriptionConfig>, "kind"> & {
  /** Whether it is a queue or a stream. It is required at creation, and fixed from then on. */
  kind?: "queue" | "stream" | SubscriptionKind;
};

/** The settings of a new subscription. It starts at the topic's end by default. */
export type NewSubscriptionSettings = SubscriptionSettings &
  Required<Pick<SubscriptionSettings, "kind">> & { start?: Start };

const rpc = AdminService.method;
const KINDS = { queue: SubscriptionKind.QUEUE, stream: SubscriptionKind.STREAM };

/**
 * Manages topics and subscriptions, and inspects queues and transactions. Calls are retried where that is safe, by
 * default for up to 30 s.
 */
export class Admin {
  readonly #cluster: Cluster;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** Creates a topic. It succeeds if the topic exists with the same settings. */
  createTopic(name: string, settings: TopicSettings = {}, options: CallOptions = {}): Promise<TopicInfo> {
    return this.#createTopic({ name }, settings, options);
  }

  /** Creates a topic unless it exists. An existing one keeps its settings, and any right on it is enough. */
  declareTopic(name: string, settings: TopicSettings = {}, options: CallOptions = {}): Promise<TopicInfo> {
    return this.#createTopic({ name, keepExisting: true }, settings, options);
  }

  /** Changes the given settings of a topic. A change that deletes records needs `allowDataLoss`. */
  async alterTopic(name: string, settings: TopicSettings, options: ChangeOptions = {}): Promise<TopicInfo> {
    const request = { name, config: toConfig(TopicConfigSchema, settings), allowDataLoss: options.allowDataLoss };
    return required((await this.#cluster.call(rpc.alterTopic, request, options)).topic);
  }

  /** Returns a topic's settings, and the offsets and replicas of its partitions. */
  describeTopic(name: string, options: CallOptions = {}): Promise<DescribeTopicResponse> {
    return this.#cluster.call(rpc.describeTopic, { name }, options);
  }

  /** Lists topics by name. `prefix` applies to the name after the namespace. */
  async listTopics(options: CallOptions & { namespace?: string; prefix?: string } = {}): Promise<TopicInfo[]> {
    const request = { namespace: options.namespace, namePrefix: options.prefix };
    const pages = await allPages((page) => this.#cluster.call(rpc.listTopics, { ...request, ...page }, options));
    return pages.flatMap((page) => page.topics);
  }

  /** Deletes a topic with its records and subscriptions. */
  async deleteTopic(name: string, options: CallOptions = {}): Promise<void> {
    await this.#cluster.call(rpc.deleteTopic, { name }, { ...options, once: true });
    this.#cluster.noteTopic(name, "deleted");
  }

  /** Creates a subscription, by default at the topic's end. It succeeds if it exists with the same settings. */
  createSubscription(
    topic: string,
    name: string,
    settings: NewSubscriptionSettings,
    options: CallOptions = {},
  ): Promise<SubscriptionInfo> {
    return this.#createSubscription({ topic, name }, settings, options);
  }

  /** Creates a subscription unless it exists. An existing one keeps its settings, and any right on it is enough. */
  declareSubscription(
    topic: string,
    name: string,
    settings: NewSubscriptionSettings,
    options: CallOptions = {},
  ): Promise<SubscriptionInfo> {
    return this.#createSubscription({ topic, name, keepExisting: true }, settings, options);
  }

  /** Changes the given settings of a subscription. A change that deletes or skips records needs `allowDataLoss`. */
  async alterSubscription(
    topic: string,
    name: string,
    settings: SubscriptionSettings,
    options: ChangeOptions = {},
  ): Promise<SubscriptionInfo> {
    const request = { topic, name, config: subscriptionConfig(settings), allowDataLoss: options.allowDataLoss };
    return required((await this.#cluster.call(rpc.alterSubscription, request, options)).subscription);
  }

  /** Returns a subscription's settings, and its backlog in each partition. */
  describeSubscription(topic: string, name: string, options: CallOptions = {}): Promise<DescribeSubscriptionResponse> {
    return this.#cluster.call(rpc.describeSubscription, { topic, name }, options);
  }

  /** Lists the subscriptions of a topic by name. */
  async listSubscriptions(topic: string, options: CallOptions = {}): Promise<SubscriptionInfo[]> {
    const pages = await allPages((page) => this.#cluster.call(rpc.listSubscriptions, { topic, ...page }, options));
    return pages.flatMap((page) => page.subscriptions);
  }

  /** Deletes a subscription. */
  async deleteSubscription(topic: string, name: string, options: CallOptions = {}): Promise<void> {
    await this.#cluster.call(rpc.deleteSubscription, { topic, name }, { ...options, once: true });
  }

  /** Moves a subscription to `start` in all partitions. An offset or a time that skips records needs `allowDataLoss`. */
  async seek(topic: string, subscription: string, start: Start, options: ChangeOptions = {}): Promise<void> {
    const request = { topic, subscription, start: startPosition(start), allowDataLoss: options.allowDataLoss };
    await this.#cluster.call(rpc.seek, request, { ...options, once: true });
  }

  /** Drops the unsettled records of a subscription, and returns their number. */
  async purge(topic: string, subscription: string, options: CallOptions = {}): Promise<bigint> {
    return (await this.#cluster.call(rpc.purge, { topic, subscription }, { ...options, once: true })).purgedRecords;
  }

  /** Returns a page of the records that a queue has not settled, without delivering them. */
  browseRecords(
    request: MessageInitShape<typeof pb.BrowseRecordsRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.BrowseRecordsResponse> {
    return this.#cluster.call(rpc.browseRecords, request, options);
  }

  /** Settles records of a queue, even leased ones, so that they are not delivered. */
  cancelRecords(
    request: MessageInitShape<typeof pb.CancelRecordsRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.CancelRecordsResponse> {
    return this.#cluster.call(rpc.cancelRecords, request, options);
  }

  /** Returns a page of the leases that the consumers of a queue hold. */
  listLeases(
    request: MessageInitShape<typeof pb.ListLeasesRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.ListLeasesResponse> {
    return this.#cluster.call(rpc.listLeases, request, options);
  }

  /** Revokes leases, so that their records can be delivered again. */
  releaseLeases(
    request: MessageInitShape<typeof pb.ReleaseLeasesRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.ReleaseLeasesResponse> {
    return this.#cluster.call(rpc.releaseLeases, request, options);
  }

  /** Returns a page of the consumers of a subscription. */
  listSessions(
    request: MessageInitShape<typeof pb.ListSessionsRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.ListSessionsResponse> {
    return this.#cluster.call(rpc.listSessions, request, options);
  }

  /** Ends a consumer's session and releases its records. */
  kickSession(
    request: MessageInitShape<typeof pb.KickSessionRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.KickSessionResponse> {
    return this.#cluster.call(rpc.kickSession, request, { ...options, once: true });
  }

  /** Counts a page of dead letters by reason and origin. */
  summarizeDeadLetters(
    request: MessageInitShape<typeof pb.SummarizeDeadLettersRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.SummarizeDeadLettersResponse> {
    return this.#cluster.call(rpc.summarizeDeadLetters, request, options);
  }

  /** Begins to return dead letters to their queues, as a long-running operation. */
  redrive(
    request: MessageInitShape<typeof pb.RedriveRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.RedriveResponse> {
    return this.#cluster.call(rpc.redrive, request, { ...options, once: true });
  }

  /** Returns the state of a long-running operation, such as a redrive. */
  getOperation(
    request: MessageInitShape<typeof pb.GetOperationRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.GetOperationResponse> {
    return this.#cluster.call(rpc.getOperation, request, options);
  }

  /** Reports where a record is, and what each subscription has done with it. */
  traceRecord(
    request: MessageInitShape<typeof pb.TraceRecordRequestSchema>,
    options: CallOptions = {},
  ): Promise<pb.TraceRecordResponse> {
    return this.#cluster.call(rpc.traceRecord, request, options);
  }

  /** Returns a page of the unfinished transactions that the caller may see. */
  listTransactions(
    request: MessageInitShape<typeof txpb.ListTransactionsRequestSchema>,
    options: CallOptions = {},
  ): Promise<txpb.ListTransactionsResponse> {
    return this.#cluster.call(txpb.TransactionService.method.listTransactions, request, options);
  }

  /** Returns the state and the partitions of a transaction. */
  describeTransaction(
    request: MessageInitShape<typeof txpb.DescribeTransactionRequestSchema>,
    options: CallOptions = {},
  ): Promise<txpb.DescribeTransactionResponse> {
    return this.#cluster.call(txpb.TransactionService.method.describeTransaction, request, options);
  }

  /** Aborts an open transaction of any client. */
  abortTransaction(
    request: MessageInitShape<typeof txpb.AbortTransactionRequestSchema>,
    options: CallOptions = {},
  ): Promise<txpb.AbortTransactionResponse> {
    return this.#cluster.call(txpb.TransactionService.method.abortTransaction, request, options);
  }

  async #createTopic(target: { name: string; keepExisting?: true }, settings: TopicSettings, options: CallOptions) {
    const config = toConfig(TopicConfigSchema, settings);
    const { topic } = await this.#cluster.call(rpc.createTopic, { ...target, config }, options);
    this.#cluster.noteTopic(target.name, "created");
    return required(topic);
  }

  async #createSubscription(
    target: { topic: string; name: string; keepExisting?: true },
    { start = "latest", ...others }: NewSubscriptionSettings,
    options: CallOptions,
  ) {
    const request = { ...target, config: subscriptionConfig(others), start: startPosition(start) };
    return required((await this.#cluster.call(rpc.createSubscription, request, options)).subscription);
  }
}

function subscriptionConfig({ kind, ...others }: SubscriptionSettings) {
  return toConfig(SubscriptionConfigSchema, { ...others, kind: choice("kind", kind, KINDS) });
}
