package io.quorumq.adapter;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonParser;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.RecordConsumer;
import io.quorumq.client.RecordProducer;
import io.quorumq.client.RecordReader;
import io.quorumq.client.Runner;
import io.quorumq.client.Transaction;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Consumer;
import java.util.function.Function;

/** Translates the JSON commands of the conformance suite into calls of the public API. */
public final class Adapter {
  private final Map<String, Function<Command, Object>> operations = new HashMap<>();
  private final Map<String, Object> objects = new ConcurrentHashMap<>();
  private final Gson gson = new GsonBuilder().serializeNulls().disableHtmlEscaping().create();
  private final PrintStream output =
      new PrintStream(new FileOutputStream(FileDescriptor.out), false, UTF_8);

  private Adapter() {
    DevCommands.register(this);
    ClientCommands.register(this);
    ProducerCommands.register(this);
    ReaderCommands.register(this);
    ConsumerCommands consumers = new ConsumerCommands(this);
    consumers.register();
    new TransactionCommands(this, consumers).register();
    new ServiceCommands(this, consumers).register();
    new RoutingCommands(this).register();
    new ScheduleCommands(this).register();
    BenchCommands.register(this);
    action("exit", command -> System.exit(0));
  }

  /** Runs the commands on standard input concurrently, and exits when it ends. */
  public static void main(String[] arguments) throws IOException {
    Adapter adapter = new Adapter();
    ExecutorService threads = Executors.newCachedThreadPool();
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      Command command = new Command(JsonParser.parseString(line).getAsJsonObject());
      threads.execute(() -> adapter.execute(command));
    }
    System.exit(0);
  }

  void query(String name, Function<Command, Object> operation) {
    operations.put(name, operation);
  }

  void action(String name, Consumer<Command> operation) {
    query(
        name,
        command -> {
          operation.accept(command);
          return Map.of();
        });
  }

  /** Stores an object under the name in the command's argument of this kind. */
  void put(Command command, String kind, Object object) {
    objects.put(kind + " " + command.string(kind), object);
  }

  QuorumqClient client(Command command) {
    return (QuorumqClient) get(command, "client");
  }

  RecordProducer producer(Command command) {
    return (RecordProducer) get(command, "producer");
  }

  RecordReader reader(Command command) {
    return (RecordReader) get(command, "reader");
  }

  RecordConsumer consumer(Command command) {
    return (RecordConsumer) get(command, "consumer");
  }

  Transaction transaction(Command command) {
    return (Transaction) get(command, "transaction");
  }

  Runner runner(Command command) {
    return (Runner) get(command, "runner");
  }

  private Object get(Command command, String kind) {
    return requireNonNull(objects.get(kind + " " + command.string(kind)), kind);
  }

  void emit(Map<String, ?> message) {
    output.writeBytes((gson.toJson(message) + "\n").getBytes(UTF_8));
  }

  private void execute(Command command) {
    long id = command.number("id");
    try {
      emit(Map.of("id", id, "ok", operations.get(command.string("op")).apply(command)));
    } catch (RuntimeException e) {
      emit(Map.of("id", id, "error", Json.error(e)));
    }
  }
}
