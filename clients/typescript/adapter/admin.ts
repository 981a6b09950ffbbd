import { fromJson, type Message, toJson } from "@bufbuild/protobuf";
import { type Admin, connect, partitionForKey } from "@quorumq/client";
import * as proto from "@quorumq/client/proto";
import { type Command, type Handlers, toStart } from "./json.js";
import { clients } from "./objects.js";
import { recordTelemetry } from "./telemetry.js";
import { csvCodec } from "./values.js";

const admin = (command: Command) => clients.named(command.client).admin;
const topicConfig = ({ config }: Command) => fromJson(proto.TopicConfigSchema, config);
const subscriptionConfig = ({ config }: Command) => fromJson(proto.SubscriptionConfigSchema, config);

const methods = { ...proto.AdminService.method, ...proto.TransactionService.method };

function withRequest(name: keyof Admin & keyof typeof methods) {
  const { input, output } = methods[name];
  return async (command: Command) => {
    const call = admin(command)[name].bind(admin(command)) as (request: Message) => Promise<never>;
    return toJson(output, await call(fromJson(input, command.request)));
  };
}

function withSubscription(name: "createSubscription" | "declareSubscription") {
  return async (command: Command) => {
    const { kind = proto.SubscriptionKind.UNSPECIFIED, ...config } = subscriptionConfig(command);
    const settings = { ...config, kind, start: command.start && toStart(command.start) };
    const info = await admin(command)[name](command.topic, command.subscription, settings);
    return toJson(proto.SubscriptionInfoSchema, info);
  };
}

export const adminHandlers: Handlers = {
  partition({ key, partitions, hashSlots }: Command & { partitions: number }) {
    return { partition: partitionForKey(Buffer.from(key, "base64"), { partitionCount: partitions, hashSlots }) };
  },
  async "client.open"({ codec, telemetry, ...command }: Command & { codec?: "csv"; telemetry?: boolean }) {
    const plugins = {
      codec: codec && csvCodec,
      telemetry: telemetry ? await recordTelemetry(command.client) : undefined,
    };
    clients.set(command.client, await connect({ ...command, ...plugins }));
  },
  "client.close": (command: Command) => clients.named(command.client).close(),
  async "admin.create_topic"(command: Command) {
    return toJson(proto.TopicInfoSchema, await admin(command).createTopic(command.topic, topicConfig(command)));
  },
  async "admin.declare_topic"(command: Command) {
    return toJson(proto.TopicInfoSchema, await admin(command).declareTopic(command.topic, topicConfig(command)));
  },
  async "admin.alter_topic"(command: Command) {
    await admin(command).alterTopic(command.topic, topicConfig(command), command);
  },
  async "admin.describe_topic"(command: Command) {
    return toJson(proto.DescribeTopicResponseSchema, await admin(command).describeTopic(command.topic, command));
  },
  async "admin.list_topics"(command: Command) {
    const topics = await admin(command).listTopics({ prefix: command.prefix });
    return { topics: topics.map((topic) => toJson(proto.TopicInfoSchema, topic)) };
  },
  "admin.delete_topic": (command: Command) => admin(command).deleteTopic(command.topic, command),
  "admin.create_subscription": withSubscription("createSubscription"),
  "admin.declare_subscription": withSubscription("declareSubscription"),
  async "admin.alter_subscription"(command: Command) {
    await admin(command).alterSubscription(command.topic, command.subscription, subscriptionConfig(command));
  },
  async "admin.describe_subscription"(command: Command) {
    const description = await admin(command).describeSubscription(command.topic, command.subscription);
    return toJson(proto.DescribeSubscriptionResponseSchema, description);
  },
  async "admin.list_subscriptions"(command: Command) {
    const subscriptions = await admin(command).listSubscriptions(command.topic);
    return { subscriptions: subscriptions.map((info) => toJson(proto.SubscriptionInfoSchema, info)) };
  },
  "admin.delete_subscription": (command: Command) =>
    admin(command).deleteSubscription(command.topic, command.subscription),
  "admin.seek"(command: Command & Required<Pick<Command, "start">>) {
    return admin(command).seek(command.topic, command.subscription, toStart(command.start));
  },
  async "admin.purge"(command: Command) {
    return { purged_records: await admin(command).purge(command.topic, command.subscription) };
  },
  "admin.browse_records": withRequest("browseRecords"),
  "admin.cancel_records": withRequest("cancelRecords"),
  "admin.list_leases": withRequest("listLeases"),
  "admin.release_leases": withRequest("releaseLeases"),
  "admin.list_sessions": withRequest("listSessions"),
  "admin.kick_session": withRequest("kickSession"),
  "admin.summarize_dead_letters": withRequest("summarizeDeadLetters"),
  "admin.redrive": withRequest("redrive"),
  "admin.get_operation": withRequest("getOperation"),
  "admin.trace_record": withRequest("traceRecord"),
  "admin.list_transactions": withRequest("listTransactions"),
  "admin.describe_transaction": withRequest("describeTransaction"),
  "admin.abort_transaction": withRequest("abortTransaction"),
};
