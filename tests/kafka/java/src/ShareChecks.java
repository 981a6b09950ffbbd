import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Function;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Uses the share consumer on a topic that holds the numbers below 100. */
public final class ShareChecks {
  private static final Duration PATIENCE = Duration.ofSeconds(60);
  private static final Duration POLL = Duration.ofMillis(50);
  private static final int RECORDS = 100;

  private ShareChecks() {}

  /** Takes the acknowledgement mode, the acquire mode, the servers, and the topic and group. */
  public static void main(String[] arguments) {
    var settings = new HashMap<String, Object>();
    settings.put("share.acknowledgement.mode", arguments[0]);
    settings.put("share.acquire.mode", arguments[1]);
    settings.put("bootstrap.servers", arguments[2]);
    settings.put("group.id", arguments[3]);
    settings.put("max.poll.records", 20);
    settings.put("fetch.max.wait.ms", 50);
    var text = new StringDeserializer();
    try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
      consumer.subscribe(List.of(arguments[3]));
      boolean isExplicit = arguments[0].equals("explicit");
      var counts = consume(consumer, isExplicit ? new Decisions() : record -> null);
      for (int number : IntStream.range(0, RECORDS).toArray()) {
        List<Integer> expected = List.of(1);
        if (isExplicit && number % 10 == 1) {
          expected = List.of(1, 2);
        } else if (isExplicit && number == 3) {
          expected = List.of(1, 1);
        }
        expect(expected, counts.get(number));
      }
      expect(Optional.of(30_000), consumer.acquisitionLockTimeoutMs());
    }
  }

  /** Returns the delivery counts with which each number has arrived. */
  private static Map<Integer, List<Integer>> consume(
      KafkaShareConsumer<String, String> consumer,
      Function<ConsumerRecord<String, String>, AcknowledgeType> decide) {
    var counts = new HashMap<Integer, List<Integer>>();
    var deadline = Instant.now().plus(PATIENCE);
    int settled = 0;
    while (settled < RECORDS) {
      expect(true, Instant.now().isBefore(deadline));
      for (var record : consumer.poll(POLL)) {
        var seen = counts.computeIfAbsent(Integer.valueOf(record.value()), n -> new ArrayList<>());
        seen.add((int) record.deliveryCount().orElseThrow());
        var type = decide.apply(record);
        if (type != null) {
          consumer.acknowledge(record, type);
        }
        if (type != AcknowledgeType.RELEASE && type != AcknowledgeType.RENEW) {
          settled++;
        }
      }
    }
    consumer.commitSync().values().forEach(error -> expect(Optional.empty(), error));
    return counts;
  }

  private static void expect(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + " but found " + actual);
    }
  }

  /** Releases some numbers once, rejects 2, and renews 3 once. */
  private static final class Decisions
      implements Function<ConsumerRecord<String, String>, AcknowledgeType> {
    private boolean hasRenewed;

    @Override
    public AcknowledgeType apply(ConsumerRecord<String, String> record) {
      int number = Integer.parseInt(record.value());
      if (number % 10 == 1 && record.deliveryCount().orElseThrow() == 1) {
        return AcknowledgeType.RELEASE;
      }
      if (number == 3 && !hasRenewed) {
        hasRenewed = true;
        return AcknowledgeType.RENEW;
      }
      return number == 2 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT;
    }
  }
}
