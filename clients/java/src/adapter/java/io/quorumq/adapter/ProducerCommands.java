package io.quorumq.adapter;

import io.quorumq.client.Compression;
import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.QuorumqException;
import io.quorumq.client.RecordProducer;
import io.quorumq.client.SendResult;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/** The commands for producers. */
final class ProducerCommands {
  private ProducerCommands() {}

  static void register(Adapter adapter) {
    adapter.query("producer.open", c -> open(adapter, c));
    adapter.query("producer.send", c -> send(adapter.producer(c), c));
    adapter.action(
        "producer.try_send", c -> adapter.producer(c).trySend(outgoing(c.object("record"))));
    adapter.action("producer.flush", c -> adapter.producer(c).flush());
    adapter.action("producer.close", c -> adapter.producer(c).close());
  }

  private static Object open(Adapter adapter, Command command) {
    RecordProducer.Builder builder = adapter.client(command).producer(command.string("topic"));
    command.option("name", Command::string, builder::name);
    command.option("linger_ms", Command::duration, builder::linger);
    command.option("batch_bytes_max", Command::integer, builder::batchBytes);
    command.option("in_flight_max", Command::integer, builder::batchesInFlight);
    command.option("buffer_bytes_max", Command::number, builder::bufferBytes);
    command.option(
        "compression",
        (c, name) -> Compression.valueOf(c.string(name).toUpperCase(Locale.ROOT)),
        builder::compression);
    command.option("delivery_timeout_ms", Command::duration, builder::deliveryTimeout);
    RecordProducer producer = builder.open();
    adapter.put(command, "producer", producer);
    Stream<Long> sequences =
        producer.lastSequences().stream().map(last -> last.isPresent() ? last.getAsLong() : null);
    return Map.of("last_sequences", sequences.toList());
  }

  private static Object send(RecordProducer producer, Command command) {
    List<CompletableFuture<SendResult>> futures = new ArrayList<>();
    for (Command record : command.objects("records")) {
      try {
        futures.add(producer.send(outgoing(record)));
      } catch (QuorumqException | IllegalArgumentException e) {
        futures.add(CompletableFuture.failedFuture(e));
      }
    }
    if (!command.flag("wait", true)) {
      return Map.of();
    }
    return Map.of(
        "results",
        futures.stream().map(future -> future.handle(ProducerCommands::result).join()).toList());
  }

  static Object result(SendResult result, Throwable error) {
    if (error != null) {
      return Map.of("error", Json.error(error));
    }
    return Map.of(
        "partition", result.partition(),
        "offset", result.offset(),
        "append_time_ms", result.appendTime().toEpochMilli(),
        "duplicate", result.duplicate());
  }

  static OutgoingRecord outgoing(Command json) {
    OutgoingRecord.Builder builder = OutgoingRecord.builder();
    builder.key(json.bytes("key")).value(json.bytes("value"));
    json.objects("headers").forEach(header -> builder.header(Json.parseHeader(header)));
    json.option("partition", Command::integer, builder::partition);
    json.option("timestamp_ms", Command::time, builder::timestamp);
    json.option("dedup_id", Command::string, builder::dedupId);
    json.option("subject", Command::string, builder::subject);
    json.option("priority", Command::integer, builder::priority);
    json.option("delay_ms", Command::duration, builder::delay);
    json.option("deliver_at_ms", Command::time, builder::deliverAt);
    json.option("ttl_ms", Command::duration, builder::ttl);
    json.option("expires_at_ms", Command::time, builder::expiresAt);
    return builder.build();
  }
}
