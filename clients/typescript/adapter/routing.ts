import { type DescMessage, fromJson, type JsonValue, toJson } from "@bufbuild/protobuf";
import type { BindingInit, Publication } from "@quorumq/client";
import * as proto from "@quorumq/client/proto";
import { type Command, fromError, type Handlers, type Overloaded, toOutgoing } from "./json.js";
import { clients } from "./objects.js";

interface RoutingCommand extends Omit<Command, "config"> {
  namespace?: string;
  name: string;
  exchange: string;
  config?: JsonValue;
  policy?: JsonValue;
  binding?: JsonValue;
}

const routing = ({ client }: RoutingCommand) => clients.named(client).routing;
const listing = (c: RoutingCommand) => ({
  ...c,
  namespace: c.namespace === "*" ? undefined : (c.namespace ?? "default"),
});

function optional<T extends DescMessage>(schema: T, json: JsonValue | undefined) {
  return json === undefined ? undefined : fromJson(schema, json);
}

function toBinding({ binding = {} }: RoutingCommand): BindingInit {
  const { source, destination, routingKey, arguments: headers } = fromJson(proto.BindingSchema, binding);
  const texts = headers.map(({ name, value }) => [name, Buffer.from(value ?? []).toString()] as const);
  return { source, routingKey, arguments: texts, ...(destination.case && { [destination.case]: destination.value }) };
}

function fromPublication({ queueCount, queues, refusedCount, error }: Publication): object {
  return { queue_count: queueCount, queues, refused_count: refusedCount, error: error && fromError(error) };
}

export const routingHandlers: Handlers = {
  async "routing.declare_exchange"(c: RoutingCommand) {
    const response = await routing(c).declareExchange(c.name, optional(proto.ExchangeConfigSchema, c.config), c);
    return toJson(proto.DeclareExchangeResponseSchema, response);
  },
  async "routing.get_exchange"(c: RoutingCommand) {
    return toJson(proto.ExchangeInfoSchema, await routing(c).getExchange(c.name, c));
  },
  async "routing.list_exchanges"(c: RoutingCommand) {
    const exchanges = await routing(c).listExchanges(listing(c));
    return { exchanges: exchanges.map((info) => toJson(proto.ExchangeInfoSchema, info)) };
  },
  "routing.delete_exchange": async (c: RoutingCommand) => ({ existed: await routing(c).deleteExchange(c.name, c) }),
  async "routing.declare_queue"(c: RoutingCommand) {
    const [config, policy] = [c.config, c.policy].map((json) => optional(proto.QueueConfigSchema, json));
    return toJson(proto.DeclareQueueResponseSchema, await routing(c).declareQueue(c.name, config, { ...c, policy }));
  },
  "routing.get_queue": async (c: RoutingCommand) => toJson(proto.QueueInfoSchema, await routing(c).getQueue(c.name, c)),
  async "routing.list_queues"(c: RoutingCommand) {
    return { queues: (await routing(c).listQueues(listing(c))).map((info) => toJson(proto.QueueInfoSchema, info)) };
  },
  "routing.purge_queue": async (c: RoutingCommand) => ({ purged_messages: await routing(c).purgeQueue(c.name, c) }),
  async "routing.delete_queue"(c: RoutingCommand) {
    return toJson(proto.DeleteQueueResponseSchema, await routing(c).deleteQueue(c.name, c));
  },
  "routing.bind": async (c: RoutingCommand) => ({ added: await routing(c).bind(toBinding(c), c) }),
  "routing.unbind": async (c: RoutingCommand) => ({ removed: await routing(c).unbind(toBinding(c), c) }),
  async "routing.list_bindings"(c: RoutingCommand) {
    const bindings = await routing(c).listBindings({ ...listing(c), ...toBinding(c) });
    return { bindings: bindings.map((binding) => toJson(proto.BindingSchema, binding)) };
  },
  async "routing.publish"(c: RoutingCommand) {
    return fromPublication(await routing(c).publish(c.exchange, toOutgoing(c.record), c));
  },
  async "routing.publish_many"(c: RoutingCommand & Overloaded) {
    return { results: (await routing(c).publishMany(c.exchange, c.records.map(toOutgoing), c)).map(fromPublication) };
  },
};
