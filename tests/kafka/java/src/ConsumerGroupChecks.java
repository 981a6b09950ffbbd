import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.ConsumerGroupDescription;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.GroupType;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Uses the Java client with {@code group.protocol=consumer}. A check throws if it fails. */
public final class ConsumerGroupChecks {
  private static final Duration PATIENCE = Duration.ofSeconds(60);
  private static final Duration POLL = Duration.ofMillis(20);
  private static final int PARTITIONS = 4;

  private final String bootstrap;
  private final String name;
  private final List<KafkaConsumer<String, String>> members = new ArrayList<>();
  private final List<String> received = new ArrayList<>();

  private ConsumerGroupChecks(String bootstrap, String name) {
    this.bootstrap = bootstrap;
    this.name = name;
  }

  /** Takes the check, the bootstrap servers, and a name for the topic and the group. */
  public static void main(String[] arguments) throws Exception {
    var checks = new ConsumerGroupChecks(arguments[1], arguments[2]);
    try (var admin = Admin.create(checks.settings(Map.of()))) {
      admin.createTopics(List.of(new NewTopic(checks.name, PARTITIONS, (short) -1))).all().get();
      switch (arguments[0]) {
        case "pattern" -> checks.pattern(admin);
        case "transactions" -> checks.transactions();
        case "rolling" -> checks.rolling(admin);
        default -> throw new IllegalArgumentException(arguments[0]);
      }
    } finally {
      checks.members.forEach(KafkaConsumer::close);
    }
  }

  /** A static member with a pattern finds a new topic, and restarts without a rebalance. */
  private void pattern(Admin admin) throws Exception {
    var settings = Map.of("group.instance.id", "one", "group.remote.assignor", "range");
    start("consumer", settings).subscribe(new SubscriptionPattern(name + ".*"));
    await(() -> members.get(0).assignment().size() == PARTITIONS);
    admin.createTopics(List.of(new NewTopic(name + "-new", 1, (short) -1))).all().get();
    send(name + "-new", 0, "found");
    await(() -> received.contains("found"));
    final var epoch = describe(admin).groupEpoch();
    members.remove(0).close();
    send(name + "-new", 0, "next");
    start("consumer", settings).subscribe(new SubscriptionPattern(name + ".*"));
    await(() -> received.contains("next"));
    expect(List.of("found", "next"), received);
    expect(epoch, describe(admin).groupEpoch());
    expect("range", describe(admin).partitionAssignor());
  }

  /** A transaction survives a rebalance that leaves its partition where it is. */
  private void transactions() {
    var first = start("consumer", Map.of("enable.auto.commit", "false"));
    first.subscribe(List.of(name));
    await(() -> first.assignment().size() == PARTITIONS);
    var before = first.groupMetadata();
    start("consumer", Map.of()).subscribe(List.of(name));
    awaitEvenShares();
    var kept = first.assignment().iterator().next();
    var offset = new OffsetAndMetadata(0, Optional.of(7), "note");
    try (var producer = producer(Map.of("transactional.id", name))) {
      producer.initTransactions();
      producer.beginTransaction();
      producer.sendOffsetsToTransaction(Map.of(kept, offset), before);
      producer.commitTransaction();
      expect(offset, first.committed(Set.of(kept)).get(kept));
      producer.beginTransaction();
      var moved = members.get(1).assignment().iterator().next();
      String outcome = "accepted";
      try {
        producer.sendOffsetsToTransaction(Map.of(moved, offset), before);
      } catch (CommitFailedException refused) {
        outcome = "refused";
      }
      expect("refused", outcome);
      producer.abortTransaction();
    }
  }

  /** Two members change to the new protocol and back, and read each record once. */
  private void rolling(Admin admin) throws Exception {
    var sent = new ArrayList<String>();
    for (String protocol : "classic classic consumer consumer classic classic".split(" ")) {
      if (members.size() == 2) {
        members.remove(0).close();
      }
      start(protocol, Map.of()).subscribe(List.of(name));
      awaitEvenShares();
      for (int partition = 0; partition < PARTITIONS; partition++) {
        sent.add("record " + sent.size());
        send(name, partition, sent.get(sent.size() - 1));
      }
      await(() -> received.containsAll(sent));
      members.forEach(KafkaConsumer::commitSync);
      if (protocol.equals("consumer")) {
        expect(GroupType.CONSUMER, describe(admin).type());
      }
    }
    expect(sent.size(), received.size());
    expect(GroupType.CLASSIC, describe(admin).type());
  }

  private void awaitEvenShares() {
    int share = PARTITIONS / members.size();
    await(() -> members.stream().allMatch(member -> member.assignment().size() == share));
  }

  private ConsumerGroupDescription describe(Admin admin) throws Exception {
    return admin.describeConsumerGroups(List.of(name)).all().get().get(name);
  }

  private void send(String topic, int partition, String value) throws Exception {
    try (var producer = producer(Map.of())) {
      producer.send(new ProducerRecord<>(topic, partition, null, value)).get();
    }
  }

  private Map<String, Object> settings(Map<String, String> own) {
    var settings = new HashMap<String, Object>(own);
    settings.put("bootstrap.servers", bootstrap);
    return settings;
  }

  private KafkaProducer<String, String> producer(Map<String, String> own) {
    return new KafkaProducer<>(settings(own), new StringSerializer(), new StringSerializer());
  }

  private KafkaConsumer<String, String> start(String protocol, Map<String, String> own) {
    var settings = settings(own);
    settings.put("group.id", name);
    settings.put("group.protocol", protocol);
    settings.put("auto.offset.reset", "earliest");
    if (protocol.equals("classic")) {
      settings.put("heartbeat.interval.ms", "200");
    }
    members.add(new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer()));
    return members.get(members.size() - 1);
  }

  /** Polls all members until the condition holds. No partition may have two owners meanwhile. */
  private void await(BooleanSupplier condition) {
    var deadline = Instant.now().plus(PATIENCE);
    while (!condition.getAsBoolean()) {
      expect(false, Instant.now().isAfter(deadline));
      members.forEach(member -> member.poll(POLL).forEach(record -> received.add(record.value())));
      var owned = new HashSet<TopicPartition>();
      members.forEach(member -> member.assignment().forEach(one -> expect(true, owned.add(one))));
    }
  }

  private static void expect(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + " but found " + actual);
    }
  }
}
