package io.quorumq.adapter;

import io.quorumq.client.LeasedRecord;
import io.quorumq.client.RecordConsumer;
import io.quorumq.client.RecordHeader;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;

/** The commands for consumers and their records. */
final class ConsumerCommands {
  private final Adapter adapter;
  private final AtomicLong lastToken = new AtomicLong();
  private final Map<Long, LeasedRecord> records = new ConcurrentHashMap<>();
  private final Map<Long, CompletableFuture<Command>> handlers = new ConcurrentHashMap<>();

  ConsumerCommands(Adapter adapter) {
    this.adapter = adapter;
  }

  void register() {
    adapter.action("consumer.open", c -> adapter.put(c, "consumer", open(c)));
    adapter.query("consumer.receive", this::receive);
    adapter.action(
        "consumer.run",
        c -> adapter.consumer(c).run(c.integer("concurrency"), record -> handle(c, record)));
    adapter.action("handler.finish", c -> handlers.remove(c.number("token")).complete(c));
    adapter.action("record.settle", this::settle);
    adapter.action("consumer.stop", c -> adapter.consumer(c).stop());
    adapter.action("consumer.close", c -> adapter.consumer(c).close());
  }

  LeasedRecord record(long token) {
    return records.get(token);
  }

  private RecordConsumer open(Command command) {
    RecordConsumer.Builder builder =
        adapter.client(command).consumer(command.string("topic"), command.string("subscription"));
    command.option("window_records", Command::integer, builder::windowRecords);
    command.option("lease_ms", Command::duration, builder::lease);
    command.option("max_processing_ms", Command::duration, builder::maxProcessingTime);
    command.option("session_timeout_ms", Command::duration, builder::sessionTimeout);
    command.option("priority", Command::integer, builder::priority);
    command.option("name", Command::string, builder::name);
    command.option("selector", Command::string, builder::selector);
    command.option("max_message_bytes", Command::integer, builder::maxMessageBytes);
    builder.onAssigned(partition -> emit("assigned", command, "partition", partition));
    builder.onRevoked(partition -> emit("revoked", command, "partition", partition));
    return builder.open();
  }

  private void emit(String event, Command command, String field, Object value) {
    adapter.emit(Map.of("event", event, "consumer", command.string("consumer"), field, value));
  }

  private Object receive(Command command) {
    Optional<LeasedRecord> record =
        adapter.consumer(command).receive(command.duration("timeout_ms"));
    return Collections.singletonMap(
        "record", record.map(one -> leased(one, lastToken.incrementAndGet())).orElse(null));
  }

  private void handle(Command command, LeasedRecord record) throws Exception {
    throwFailure(awaitFinish(Map.of("consumer", command.string("consumer")), record));
  }

  /** Emits the event of a handler with these fields, and returns its {@code handler.finish}. */
  Command awaitFinish(Map<String, ?> fields, LeasedRecord record) throws Exception {
    long token = lastToken.incrementAndGet();
    CompletableFuture<Command> finish = new CompletableFuture<>();
    handlers.put(token, finish);
    Map<String, Object> event = new HashMap<>(fields);
    event.put("event", "handle");
    event.put("record", leased(record, token));
    adapter.emit(event);
    return finish.get();
  }

  static void throwFailure(Command finish) throws Exception {
    if (finish.has("failure")) {
      throw new Exception(finish.string("failure"));
    }
  }

  private Map<String, Object> leased(LeasedRecord record, long token) {
    records.put(token, record);
    Map<String, Object> json = Json.record(record);
    json.put("delivery_count", record.deliveryCount());
    json.put("failed_attempts", record.failedAttempts());
    json.put("token", token);
    return json;
  }

  private void settle(Command command) {
    LeasedRecord record = records.get(command.number("token"));
    String reason = command.string("reason");
    switch (command.string("action")) {
      case "ack" -> record.ack();
      case "release" -> record.release();
      case "retry" -> {
        if (command.has("delay_ms")) {
          record.retry(reason, command.duration("delay_ms"));
        } else {
          record.retry(reason);
        }
      }
      case "discard" -> record.discard();
      case "dead_letter" ->
          record.deadLetter(
              reason,
              command.objects("headers").stream()
                  .map(Json::parseHeader)
                  .toArray(RecordHeader[]::new));
      default -> {
        record.extend(command.duration("lease_ms"));
        return;
      }
    }
    if (command.flag("confirm", false)) {
      record.confirmation().join();
    }
  }
}
