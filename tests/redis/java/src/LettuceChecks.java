import io.lettuce.core.Consumer;
import io.lettuce.core.Range;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.StreamMessage;
import io.lettuce.core.XAutoClaimArgs;
import io.lettuce.core.XGroupCreateArgs;
import io.lettuce.core.XReadArgs;
import io.lettuce.core.XReadArgs.StreamOffset;
import io.lettuce.core.api.StatefulRedisConnection;
import io.lettuce.core.api.sync.RedisCommands;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** Uses Lettuce with its default settings against three nodes. It throws if a check fails. */
@SuppressWarnings("unchecked") // Lettuce takes stream offsets as generic varargs.
public final class LettuceChecks {
  private static final Map<String, String> FIELDS = Map.of("item", "tea");
  private static final String GROUP = "workers";
  private static final int PIPELINED = 100;

  private final StatefulRedisConnection<String, String> connection;
  private final RedisCommands<String, String> first;
  private final RedisCommands<String, String> second;
  private final RedisCommands<String, String> third;

  private LettuceChecks(RedisClient client, String[] addresses) {
    connection = connect(client, addresses[0]);
    first = connection.sync();
    second = connect(client, addresses[1]).sync();
    third = connect(client, addresses[2]).sync();
  }

  /** Takes the addresses of the nodes, and prints the name of each check that has passed. */
  public static void main(String[] arguments) throws Exception {
    try (var client = RedisClient.create()) {
      var checks = new LettuceChecks(client, arguments[0].split(","));
      checks.ranges();
      checks.blockingReads();
      checks.groups();
      checks.pipelines();
    }
  }

  private static StatefulRedisConnection<String, String> connect(
      RedisClient client, String address) {
    return client.connect(RedisURI.create("redis://" + address));
  }

  private String newStream() {
    var key = "java:" + UUID.randomUUID();
    first.xgroupCreate(StreamOffset.latest(key), GROUP, XGroupCreateArgs.Builder.mkstream());
    return key;
  }

  private void ranges() {
    var key = newStream();
    var ids = List.of(first.xadd(key, FIELDS), second.xadd(key, FIELDS));
    requireEntries(third.xrange(key, Range.unbounded()), ids);
    require(first.xdel(key, ids.get(0)), 1L);
    require(second.xlen(key), 1L);
    System.out.println("ranges");
  }

  private void blockingReads() throws Exception {
    var key = newStream();
    require(first.xread(XReadArgs.Builder.block(20), StreamOffset.latest(key)), List.of());
    var reading = connection.async().xread(XReadArgs.Builder.block(0), StreamOffset.from(key, "0"));
    var id = second.xadd(key, FIELDS);
    requireEntries(reading.get(), List.of(id));
    System.out.println("blocking reads");
  }

  private void groups() {
    var key = newStream();
    var id = first.xadd(key, FIELDS);
    var ids = List.of(id);
    var ann = Consumer.from(GROUP, "ann");
    requireEntries(second.xreadgroup(ann, StreamOffset.lastConsumed(key)), ids);
    requireEntries(third.xclaim(key, Consumer.from(GROUP, "bob"), 0, id), ids);
    var claim = XAutoClaimArgs.Builder.xautoclaim(Consumer.from(GROUP, "cy"), 0, "0");
    requireEntries(first.xautoclaim(key, claim).getMessages(), ids);
    require(second.xpending(key, GROUP).getConsumerMessageCount(), Map.of("cy", 1L));
    require(third.xack(key, GROUP, id), 1L);
    System.out.println("groups");
  }

  private void pipelines() throws Exception {
    var key = newStream();
    for (int count = 0; count < PIPELINED; count++) {
      connection.async().xadd(key, FIELDS);
    }
    require(connection.async().xlen(key).get(), (long) PIPELINED);
    var read = second.xreadgroup(Consumer.from(GROUP, "ann"), StreamOffset.lastConsumed(key));
    second.multi();
    second.xadd(key, FIELDS);
    second.xack(key, GROUP, read.get(0).getId());
    var results = second.exec();
    require(results.get(1), 1L);
    String added = results.get(0);
    requireEntries(third.xrange(key, Range.create(added, "+")), List.of(added));
    System.out.println("pipelines");
  }

  private static void requireEntries(
      List<StreamMessage<String, String>> entries, List<String> ids) {
    require(entries.stream().map(StreamMessage::getId).toList(), ids);
    entries.forEach(entry -> require(entry.getBody(), FIELDS));
  }

  private static void require(Object actual, Object expected) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + ", but got " + actual);
    }
  }
}
