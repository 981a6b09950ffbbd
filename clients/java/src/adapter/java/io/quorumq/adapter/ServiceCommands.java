package io.quorumq.adapter;

import io.quorumq.client.ClientStatus;
import io.quorumq.client.ClosedException;
import io.quorumq.client.ConsumerStatus;
import io.quorumq.client.LeasedRecord;
import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.QuorumqException;
import io.quorumq.client.Runner;
import io.quorumq.client.Transaction;
import io.quorumq.v1.SecurityServiceGrpc;
import io.quorumq.v1.WhoAmIRequest;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** The commands for single sends, requests, runners, the status and stubs. */
final class ServiceCommands {
  private final Adapter adapter;
  private final ConsumerCommands consumers;

  ServiceCommands(Adapter adapter, ConsumerCommands consumers) {
    this.adapter = adapter;
    this.consumers = consumers;
  }

  void register() {
    adapter.query("client.send", this::send);
    adapter.query("client.request", c -> Map.of("value", Typed.json(request(c))));
    adapter.action("runner.open", c -> adapter.put(c, "runner", open(c)));
    adapter.action("runner.run", this::run);
    adapter.action("runner.stop", c -> adapter.runner(c).stop());
    adapter.query("client.status", c -> json(adapter.client(c).status()));
    adapter.action("client.watch_status", this::watchStatus);
    adapter.query("client.who_am_i", this::whoAmI);
  }

  private Object send(Command command) {
    OutgoingRecord.Builder builder = OutgoingRecord.builder().key(command.bytes("key"));
    command.objects("headers").forEach(header -> builder.header(Json.parseHeader(header)));
    command.option("dedup_id", Command::string, builder::dedupId);
    OutgoingRecord record = builder.value(Typed.parse(command, "value")).build();
    QuorumqClient client = adapter.client(command);
    String topic = command.string("topic");
    return ProducerCommands.result(
        command.has("timeout_ms")
            ? client.send(topic, record, command.duration("timeout_ms"))
            : client.send(topic, record),
        null);
  }

  private Object request(Command command) {
    QuorumqClient client = adapter.client(command);
    String topic = command.string("topic");
    String replyTopic = command.string("reply_topic");
    Object value = Typed.parse(command, "value");
    Class<?> type = Typed.type(command, "reply_type");
    return command.has("timeout_ms")
        ? client.request(topic, replyTopic, value, type, command.duration("timeout_ms"))
        : client.request(topic, replyTopic, value, type);
  }

  private Runner open(Command command) {
    Runner runner = new Runner(adapter.client(command));
    for (Command handler : command.objects("handlers")) {
      Runner.Subscription<?> subscription =
          runner.on(
              handler.string("topic"), handler.string("subscription"), Typed.type(handler, "type"));
      handler.option("concurrency", Command::integer, subscription::concurrency);
      if (handler.flag("declare", false)) {
        subscription.declare();
      }
      if (handler.flag("replies", false)) {
        subscription.reply((value, record) -> handle(command, value, record));
      } else {
        subscription.handle((value, record) -> handle(command, value, record));
      }
    }
    return runner;
  }

  private void run(Command command) {
    Runner runner = adapter.runner(command);
    command.option("shutdown_timeout_ms", Command::duration, runner::shutdownTimeout);
    runner.run();
  }

  private Object handle(Command opening, Object value, LeasedRecord record) throws Exception {
    var event = Map.of("consumer", opening.string("runner"), "value", Typed.json(value));
    Command finish = consumers.awaitFinish(event, record);
    if (finish.has("forward")) {
      forward(adapter.client(opening), finish.object("forward"), record);
    }
    ConsumerCommands.throwFailure(finish);
    return Typed.parse(finish, "reply");
  }

  private static void forward(QuorumqClient client, Command forward, LeasedRecord record) {
    Object value = Typed.parse(forward, "value");
    if (!forward.flag("transactional", false)) {
      client.send(forward.string("topic"), value);
      return;
    }
    try (Transaction transaction = client.transaction().begin()) {
      transaction.ack(record);
      transaction.send(forward.string("topic"), OutgoingRecord.of(value));
      transaction.commit();
    }
  }

  private void watchStatus(Command command) {
    CompletableFuture<Void> closed = new CompletableFuture<>();
    String name = command.string("client");
    adapter
        .client(command)
        .watchStatus(status -> {
          adapter.emit(Map.of("event", "status", "consumer", name, "status", json(status)));
          if (status.error().orElse(null) instanceof ClosedException) {
            closed.complete(null);
          }
        });
    closed.join();
  }

  private Object whoAmI(Command command) {
    var stub = SecurityServiceGrpc.newBlockingStub(adapter.client(command).channel());
    return Json.message(stub.whoAmI(WhoAmIRequest.getDefaultInstance()));
  }

  private static Map<String, Object> json(ClientStatus status) {
    List<?> all = status.consumers().stream().map(ServiceCommands::json).toList();
    return withError(Map.of("ready", status.ready(), "consumers", all), status.error());
  }

  private static Map<String, Object> json(ConsumerStatus status) {
    return withError(
        Map.of(
            "topic",
            status.topic(),
            "subscription",
            status.subscription(),
            "ready",
            status.ready()),
        status.error());
  }

  private static Map<String, Object> withError(
      Map<String, Object> fields, Optional<QuorumqException> error) {
    Map<String, Object> json = new HashMap<>(fields);
    error.ifPresent(present -> json.put("error", Json.error(present)));
    return json;
  }
}
