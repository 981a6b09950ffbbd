import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Uses the Java client as an application would. A check throws if it fails. */
public final class ClientChecks {
  private static final Duration PATIENCE = Duration.ofSeconds(60);
  private static final Duration POLL = Duration.ofMillis(50);
  private static final List<String> CODECS = List.of("none", "gzip", "snappy", "lz4", "zstd");
  private static final int PER_CODEC = 200;

  private final String bootstrap;
  private final String name;

  private ClientChecks(String bootstrap, String name) {
    this.bootstrap = bootstrap;
    this.name = name;
  }

  /** Takes the check, the bootstrap servers, and a name for the topic and the group. */
  public static void main(String[] arguments) throws Exception {
    var checks = new ClientChecks(arguments[1], arguments[2]);
    try (var admin = Admin.create(checks.settings(Map.of()))) {
      admin.createTopics(List.of(new NewTopic(checks.name, 4, (short) -1))).all().get();
    }
    switch (arguments[0]) {
      case "records" -> checks.records();
      case "cooperative" -> checks.cooperative();
      case "transactions" -> checks.transactions();
      default -> throw new IllegalArgumentException(arguments[0]);
    }
  }

  private void records() {
    long start = System.currentTimeMillis();
    int sent = 0;
    for (String codec : CODECS) {
      try (var producer = producer(Map.of("compression.type", codec))) {
        for (int end = sent + PER_CODEC; sent < end; sent++) {
          var record = new ProducerRecord<>(name, 0, start + sent, "key" + sent, codec.repeat(50));
          record.headers().add("empty", null);
          producer.send(record);
        }
      }
    }
    var partition = new TopicPartition(name, 0);
    try (var consumer = consumer(Map.of())) {
      var records = new ArrayList<ConsumerRecord<String, String>>();
      consumer.subscribe(List.of(name));
      await(() -> {
        consumer.poll(POLL).forEach(records::add);
        return records.size() >= CODECS.size() * PER_CODEC;
      });
      for (int offset = 0; offset < records.size(); offset++) {
        var record = records.get(offset);
        expect((long) offset, record.offset());
        expect("key" + offset, record.key());
        expect(CODECS.get(offset / PER_CODEC).repeat(50), record.value());
        expect(start + offset, record.timestamp());
        expect(null, record.headers().lastHeader("empty").value());
      }
      expect(77L, consumer.offsetsForTimes(Map.of(partition, start + 77)).get(partition).offset());
    }
    // Closing the first consumer has committed its position.
    try (var consumer = consumer(Map.of())) {
      consumer.assign(List.of(partition));
      expect((long) sent, consumer.position(partition));
    }
  }

  private void cooperative() {
    var strategy =
        Map.of("partition.assignment.strategy", CooperativeStickyAssignor.class.getName());
    try (var first = consumer(strategy);
        var second = consumer(strategy)) {
      first.subscribe(List.of(name));
      await(() -> assigned(first) == 4);
      second.subscribe(List.of(name));
      await(() -> {
        int kept = assigned(first);
        expect(true, kept >= 2);
        return assigned(second) == 2 && kept == 2;
      });
    }
  }

  private void transactions() {
    var partition = new TopicPartition(name, 0);
    try (var producer = producer(Map.of("transactional.id", name));
        var consumer = consumer(Map.of("isolation.level", "read_committed"))) {
      consumer.assign(List.of(partition));
      producer.initTransactions();
      for (long offset = 0; offset < 3; offset++) {
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(name, 0, null, "value" + offset));
        producer.sendOffsetsToTransaction(
            Map.of(partition, new OffsetAndMetadata(offset)), consumer.groupMetadata());
        producer.flush();
        if (offset == 1) {
          producer.commitTransaction();
        } else {
          producer.abortTransaction();
        }
      }
      expect(1L, consumer.committed(Set.of(partition)).get(partition).offset());
      var values = new ArrayList<String>();
      consumer.seek(partition, 0);
      await(() -> {
        consumer.poll(POLL).forEach(record -> values.add(record.value()));
        return consumer.position(partition) == 3;
      });
      expect(List.of("value1"), values);
    }
  }

  private static int assigned(KafkaConsumer<String, String> consumer) {
    consumer.poll(POLL);
    return consumer.assignment().size();
  }

  private Map<String, Object> settings(Map<String, String> own) {
    var settings = new HashMap<String, Object>(own);
    settings.put("bootstrap.servers", bootstrap);
    return settings;
  }

  private KafkaProducer<String, String> producer(Map<String, String> own) {
    return new KafkaProducer<>(settings(own), new StringSerializer(), new StringSerializer());
  }

  private KafkaConsumer<String, String> consumer(Map<String, String> own) {
    var settings = settings(own);
    settings.put("group.id", name);
    settings.put("auto.offset.reset", "earliest");
    return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
  }

  private static void await(BooleanSupplier step) {
    var deadline = Instant.now().plus(PATIENCE);
    while (!step.getAsBoolean()) {
      if (Instant.now().isAfter(deadline)) {
        throw new AssertionError("the condition was not met in " + PATIENCE);
      }
    }
  }

  private static void expect(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + " but found " + actual);
    }
  }
}
