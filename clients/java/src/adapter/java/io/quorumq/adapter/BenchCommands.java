package io.quorumq.adapter;

import io.quorumq.client.LeasedRecord;
import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.RecordConsumer;
import io.quorumq.client.RecordProducer;
import io.quorumq.client.ResourceExhaustedException;
import io.quorumq.client.Runner;
import java.lang.management.BufferPoolMXBean;
import java.lang.management.ManagementFactory;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;

/** The loops that the benchmark runs inside the adapter. */
final class BenchCommands {
  private BenchCommands() {}

  static void register(Adapter adapter) {
    adapter.query(
        "bench.produce", c -> produce(adapter.producer(c), value(c), c.integer("records")));
    adapter.query(
        "bench.latency", c -> latency(adapter.producer(c), value(c), c.integer("records")));
    adapter.query("bench.drain", c -> drain(adapter.consumer(c), c.integer("records")));
    adapter.query("bench.produce_values", c -> produceValues(adapter.producer(c), c));
    adapter.query("bench.handle", c -> handle(new Runner(adapter.client(c)), c));
    adapter.query("bench.fill", c -> fill(adapter.producer(c), value(c)));
    adapter.query("bench.memory", c -> memory());
  }

  private static byte[] value(Command command) {
    byte[] value = new byte[command.integer("value_bytes")];
    ThreadLocalRandom.current().nextBytes(value);
    return value;
  }

  private static Object produce(RecordProducer producer, byte[] value, int records) {
    long start = System.nanoTime();
    for (int sent = 0; sent < records; sent++) {
      producer.send(OutgoingRecord.of(value));
    }
    producer.flush();
    return secondsSince(start);
  }

  private static Object produceValues(RecordProducer producer, Command command) {
    String text = "x".repeat(command.integer("value_bytes"));
    Object value =
        switch (command.string("type")) {
          case "order" -> new Typed.Order(text, 1250);
          case "text" -> text;
          default -> value(command);
        };
    long start = System.nanoTime();
    for (int left = command.integer("records"); left > 0; left--) {
      producer.send(OutgoingRecord.of(value));
    }
    producer.flush();
    return secondsSince(start);
  }

  private static Object handle(Runner runner, Command command) {
    AtomicInteger left = new AtomicInteger(command.integer("records"));
    runner
        .on(command.string("topic"), command.string("subscription"), Typed.type(command, "type"))
        .handle(_ -> {
          if (left.decrementAndGet() == 0) {
            runner.stop();
          }
        });
    long start = System.nanoTime();
    runner.run();
    return secondsSince(start);
  }

  private static Object latency(RecordProducer producer, byte[] value, int records) {
    double[] latencies = new double[records];
    for (int index = 0; index < records; index++) {
      long start = System.nanoTime();
      producer.send(OutgoingRecord.of(value)).join();
      latencies[index] = (System.nanoTime() - start) / 1e6;
    }
    return Map.of("latencies_ms", latencies);
  }

  private static Object drain(RecordConsumer consumer, int records) {
    long start = System.nanoTime();
    for (int left = records; left > 0; left--) {
      LeasedRecord record = consumer.receive().orElseThrow();
      record.ack();
      if (left == 1) {
        record.confirmation().join();
      }
    }
    return secondsSince(start);
  }

  private static Object fill(RecordProducer producer, byte[] value) {
    for (int records = 0; ; records++) {
      try {
        producer.trySend(OutgoingRecord.of(value));
      } catch (ResourceExhaustedException full) {
        return Map.of("records", records);
      }
    }
  }

  private static Object memory() {
    System.gc();
    long bytes = ManagementFactory.getMemoryMXBean().getHeapMemoryUsage().getUsed();
    for (BufferPoolMXBean pool : ManagementFactory.getPlatformMXBeans(BufferPoolMXBean.class)) {
      bytes += pool.getMemoryUsed();
    }
    return Map.of("bytes", bytes);
  }

  private static Object secondsSince(long start) {
    return Map.of("seconds", (System.nanoTime() - start) / 1e9);
  }
}
