package io.quorumq.adapter;

import com.google.protobuf.Message;
import io.quorumq.client.Admin;
import io.quorumq.client.Partitioner;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.Start;
import io.quorumq.v1.BrowseRecordsRequest;
import io.quorumq.v1.CancelRecordsRequest;
import io.quorumq.v1.GetOperationRequest;
import io.quorumq.v1.KickSessionRequest;
import io.quorumq.v1.ListLeasesRequest;
import io.quorumq.v1.ListSessionsRequest;
import io.quorumq.v1.RedriveRequest;
import io.quorumq.v1.ReleaseLeasesRequest;
import io.quorumq.v1.SubscriptionConfig;
import io.quorumq.v1.SummarizeDeadLettersRequest;
import io.quorumq.v1.TopicConfig;
import io.quorumq.v1.TopicMetadata;
import io.quorumq.v1.TraceRecordRequest;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import java.util.function.Function;

/** The commands for clients and administration. */
final class ClientCommands {
  private ClientCommands() {}

  static void register(Adapter adapter) {
    adapter.query("partition", ClientCommands::partition);
    Map<String, RecordedTelemetry> recorded = new ConcurrentHashMap<>();
    adapter.action("client.open", c -> adapter.put(c, "client", connect(c, recorded)));
    adapter.query("client.telemetry", c -> recorded.get(c.string("client")).json());
    adapter.action("client.close", c -> adapter.client(c).close());
    Function<Command, Admin> admin =
        c ->
            c.has("timeout_ms")
                ? adapter.client(c).admin().withTimeout(c.duration("timeout_ms"))
                : adapter.client(c).admin();
    registerTopics(adapter, admin);
    registerSubscriptions(adapter, admin);
    registerQueues(adapter);
  }

  private static void registerTopics(Adapter adapter, Function<Command, Admin> admin) {
    Function<Command, TopicConfig> config =
        c -> c.message("config", TopicConfig.newBuilder()).build();
    adapter.query(
        "admin.create_topic",
        c -> Json.message(admin.apply(c).createTopic(topic(c), config.apply(c))));
    adapter.action(
        "admin.declare_topic", c -> admin.apply(c).declareTopic(topic(c), config.apply(c)));
    adapter.action(
        "admin.alter_topic",
        c ->
            admin.apply(c).alterTopic(topic(c), config.apply(c), c.flag("allow_data_loss", false)));
    adapter.query(
        "admin.describe_topic", c -> Json.message(admin.apply(c).describeTopic(topic(c))));
    adapter.query(
        "admin.list_topics",
        c -> Map.of("topics", Json.messages(admin.apply(c).listTopics(c.string("prefix")))));
    adapter.action("admin.delete_topic", c -> admin.apply(c).deleteTopic(topic(c)));
  }

  private static void registerSubscriptions(Adapter adapter, Function<Command, Admin> admin) {
    Function<Command, SubscriptionConfig> config =
        c -> c.message("config", SubscriptionConfig.newBuilder()).build();
    adapter.query(
        "admin.create_subscription",
        c ->
            Json.message(
                admin.apply(c).createSubscription(topic(c), name(c), config.apply(c), start(c))));
    adapter.action(
        "admin.declare_subscription",
        c -> admin.apply(c).declareSubscription(topic(c), name(c), config.apply(c), start(c)));
    adapter.action(
        "admin.alter_subscription",
        c -> admin.apply(c).alterSubscription(topic(c), name(c), config.apply(c)));
    adapter.query(
        "admin.describe_subscription",
        c -> Json.message(admin.apply(c).describeSubscription(topic(c), name(c))));
    adapter.query(
        "admin.list_subscriptions",
        c -> Map.of("subscriptions", Json.messages(admin.apply(c).listSubscriptions(topic(c)))));
    adapter.action(
        "admin.delete_subscription", c -> admin.apply(c).deleteSubscription(topic(c), name(c)));
    adapter.action("admin.seek", c -> admin.apply(c).seek(topic(c), name(c), c.start("start")));
    adapter.query(
        "admin.purge", c -> Map.of("purged_records", admin.apply(c).purge(topic(c), name(c))));
  }

  private static void registerQueues(Adapter adapter) {
    withRequest(
        adapter, "browse_records", BrowseRecordsRequest.getDefaultInstance(), Admin::browseRecords);
    withRequest(
        adapter, "cancel_records", CancelRecordsRequest.getDefaultInstance(), Admin::cancelRecords);
    withRequest(adapter, "list_leases", ListLeasesRequest.getDefaultInstance(), Admin::listLeases);
    withRequest(
        adapter, "release_leases", ReleaseLeasesRequest.getDefaultInstance(), Admin::releaseLeases);
    withRequest(
        adapter, "list_sessions", ListSessionsRequest.getDefaultInstance(), Admin::listSessions);
    withRequest(
        adapter, "kick_session", KickSessionRequest.getDefaultInstance(), Admin::kickSession);
    withRequest(
        adapter,
        "summarize_dead_letters",
        SummarizeDeadLettersRequest.getDefaultInstance(),
        Admin::summarizeDeadLetters);
    withRequest(adapter, "redrive", RedriveRequest.getDefaultInstance(), Admin::redrive);
    withRequest(
        adapter, "get_operation", GetOperationRequest.getDefaultInstance(), Admin::getOperation);
    withRequest(
        adapter, "trace_record", TraceRecordRequest.getDefaultInstance(), Admin::traceRecord);
  }

  @SuppressWarnings("unchecked") // A message's builder builds a message of the same class.
  static <Q extends Message> void withRequest(
      Adapter adapter, String name, Q empty, BiFunction<Admin, Q, Message> call) {
    adapter.query(
        "admin." + name,
        c -> {
          Q request = (Q) c.message("request", empty.toBuilder()).build();
          return Json.message(call.apply(adapter.client(c).admin(), request));
        });
  }

  private static String topic(Command command) {
    return command.string("topic");
  }

  private static String name(Command command) {
    return command.string("subscription");
  }

  private static Start start(Command command) {
    return command.has("start") ? command.start("start") : Start.LATEST;
  }

  private static Object partition(Command command) {
    TopicMetadata topic =
        TopicMetadata.newBuilder()
            .setPartitionCount(command.integer("partitions"))
            .setHashSlots(command.integer("hash_slots"))
            .build();
    return Map.of("partition", Partitioner.partition(command.bytes("key"), topic));
  }

  private static QuorumqClient connect(Command command, Map<String, RecordedTelemetry> recorded) {
    QuorumqClient.Builder builder = QuorumqClient.builder();
    command.option("servers", Command::string, builder::servers);
    command.option("timeout_ms", Command::duration, builder::connectTimeout);
    command.option("tls", (c, name) -> c.flag(name, false), builder::tls);
    command.option("ca_file", Command::path, builder::caFile);
    command.option("server_name", Command::string, builder::serverName);
    command.option("cert_file", Command::path, builder::certFile);
    command.option("key_file", Command::path, builder::keyFile);
    command.option("token", Command::string, builder::token);
    command.option("token_file", Command::path, builder::tokenFile);
    command.option("user", Command::string, builder::user);
    command.option("password", Command::string, builder::password);
    command.option("password_file", Command::path, builder::passwordFile);
    if (command.string("codec").equals("csv")) {
      builder.codec(new Typed.CsvCodec());
    }
    if (command.flag("telemetry", false)) {
      RecordedTelemetry telemetry = new RecordedTelemetry();
      recorded.put(command.string("client"), telemetry);
      builder.telemetry(telemetry.telemetry());
    }
    return builder.connect();
  }
}
