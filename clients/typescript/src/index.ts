/// <reference lib="esnext.disposable" preserve="true" />
/// <reference types="node" preserve="true" />

export type { Admin, ChangeOptions, NewSubscriptionSettings, SubscriptionSettings, TopicSettings } from "./admin.js";
export { type Client, connect } from "./client.js";
export type { Consumer, RunOptions } from "./consumer/consumer.js";
export type { Handler, HandlerContext } from "./consumer/handling.js";
export type { ConsumedRecord } from "./consumer/record.js";
export type { ConsumerOptions } from "./consumer/settings.js";
export * from "./errors.js";
export type { CallOptions, Logger, WaitOptions } from "./options.js";
export type { PluginOptions, Telemetry } from "./plugins.js";
export type { Producer, ProducerPosition } from "./producer/producer.js";
export type { Receipt, StoredRecord } from "./producer/receipt.js";
export type { ProducerOptions } from "./producer/settings.js";
export type { Reader, ReaderOptions } from "./reader/reader.js";
export type { Header, HeadersInit, HeaderValue } from "./records/headers.js";
export type { ReceivedRecord } from "./records/incoming.js";
export type { OutgoingRecord, RoutedRecord } from "./records/outgoing.js";
export type {
  BindingInit,
  DeclareQueueOptions,
  ExchangeSettings,
  Publication,
  QueueSettings,
  Routing,
  RoutingOptions,
} from "./routing.js";
export type { ListSchedulesOptions, ScheduledRecord, ScheduleInit, ScheduleOptions, Schedules } from "./schedules.js";
export type { ReplyRecord, RequestOptions, RequestRecord } from "./service/requests.js";
export { type HandlerOptions, Runner, type RunnerOptions } from "./service/runner.js";
export type { ConsumerStatus, Status } from "./service/status.js";
export type { RunnerContext, ValueHandler } from "./service/value-handler.js";
export type { Start } from "./start.js";
export type { TransactionOptions } from "./transaction/settings.js";
export type { Transaction } from "./transaction/transaction.js";
export { partitionForKey, type Partitioning } from "./transport/route.js";
export type { ConnectOptions, SecurityOptions } from "./transport/settings.js";
export type { Codec } from "./values/codec.js";
export type { BodyType, Decoded } from "./values/decoding.js";
export { jsonCodec } from "./values/json.js";
export type { StandardSchema } from "./values/schema.js";
