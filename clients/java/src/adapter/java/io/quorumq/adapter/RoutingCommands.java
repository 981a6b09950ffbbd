package io.quorumq.adapter;

import io.quorumq.client.Publication;
import io.quorumq.client.RoutingClient;
import io.quorumq.v1.Binding;
import io.quorumq.v1.DeclareExchangeResponse;
import io.quorumq.v1.DeclareQueueResponse;
import io.quorumq.v1.DeleteQueueResponse;
import io.quorumq.v1.ExchangeConfig;
import io.quorumq.v1.ExchangeType;
import io.quorumq.v1.QueueConfig;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.BiFunction;
import java.util.stream.Stream;

/** The commands for exchanges, named queues and bindings. */
record RoutingCommands(Adapter adapter) {
  void register() {
    add("declare_exchange", (r, c) -> Json.message(declareExchange(r, c)));
    add("get_exchange", (r, c) -> Json.message(r.getExchange(c.string("name"))));
    add(
        "list_exchanges",
        (r, c) -> Map.of("exchanges", Json.messages(r.listExchanges(c.string("prefix")))));
    add(
        "delete_exchange",
        (r, c) ->
            Map.of("existed", r.deleteExchange(c.string("name"), c.flag("if_unused", false))));
    add("declare_queue", (r, c) -> Json.message(declareQueue(r, c)));
    add("get_queue", (r, c) -> Json.message(r.getQueue(c.string("name"))));
    add(
        "list_queues",
        (r, c) -> {
          var queues = r.listQueues(c.string("prefix"), c.flag("with_counts", false));
          return Map.of("queues", Json.messages(queues));
        });
    add("purge_queue", (r, c) -> Map.of("purged_messages", r.purgeQueue(c.string("name"))));
    add("delete_queue", (r, c) -> Json.message(deleteQueue(r, c)));
    add("bind", (r, c) -> Map.of("added", r.bind(List.of(binding(c)))));
    add("unbind", (r, c) -> Map.of("removed", r.unbind(List.of(binding(c)))));
    add("list_bindings", (r, c) -> Map.of("bindings", Json.messages(r.listBindings(binding(c)))));
    add(
        "publish",
        (r, c) ->
            json(r.publish(c.string("exchange"), ProducerCommands.outgoing(c.object("record")))));
    add(
        "publish_many",
        (r, c) -> {
          var records = c.objects("records").stream().map(ProducerCommands::outgoing).toList();
          var results = r.publish(c.string("exchange"), records);
          return Map.of("results", results.stream().map(RoutingCommands::json).toList());
        });
  }

  private void add(String name, BiFunction<RoutingClient, Command, Object> operation) {
    adapter.query(
        "routing." + name,
        c -> operation.apply(adapter.client(c).routing(c.string("namespace")), c));
  }

  private static DeclareExchangeResponse declareExchange(RoutingClient routing, Command command) {
    String name = command.string("name");
    return command.has("config")
        ? routing.declareExchange(
            name, command.message("config", ExchangeConfig.newBuilder()).build())
        : routing.declareExchange(name, ExchangeType.EXCHANGE_TYPE_DIRECT);
  }

  private static DeclareQueueResponse declareQueue(RoutingClient routing, Command command) {
    String name = command.string("name");
    QueueConfig config = command.message("config", QueueConfig.newBuilder()).build();
    QueueConfig policy = command.message("policy", QueueConfig.newBuilder()).build();
    if (command.has("partitions") || command.has("replication_factor")) {
      RoutingClient.QueueBuilder builder = routing.queue(name);
      command.option("config", (c, key) -> config, builder::config);
      command.option("policy", (c, key) -> policy, builder::policy);
      command.option("partitions", Command::integer, builder::partitions);
      command.option("replication_factor", Command::integer, builder::replicationFactor);
      return builder.declare();
    }
    if (command.has("policy")) {
      return routing.declareQueue(name, config, policy);
    }
    return command.has("config") ? routing.declareQueue(name, config) : routing.declareQueue(name);
  }

  private static DeleteQueueResponse deleteQueue(RoutingClient routing, Command command) {
    return routing.deleteQueue(
        command.string("name"),
        Stream.of(RoutingClient.DeleteOption.values())
            .filter(option -> command.flag(option.name().toLowerCase(Locale.ROOT), false))
            .toArray(RoutingClient.DeleteOption[]::new));
  }

  private static Binding binding(Command command) {
    return command.message("binding", Binding.newBuilder()).build();
  }

  private static Map<String, Object> json(Publication result) {
    Map<String, Object> json = new HashMap<>();
    json.put("queue_count", result.queueCount());
    json.put("queues", result.queues());
    json.put("refused_count", result.refusedCount());
    result.error().ifPresent(error -> json.put("error", Json.error(error)));
    return json;
  }
}
