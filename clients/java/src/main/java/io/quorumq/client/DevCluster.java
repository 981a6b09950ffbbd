package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/**
 * A real cluster for tests, which runs {@code quorumq dev} from the path on free ports and in a
 * temporary directory. It ends and deletes its data when it is closed or the JVM dies.
 *
 * {@snippet :
 * @AutoClose static final DevCluster cluster = DevCluster.start(); // JUnit closes it.
 * }
 *
 * <p>The cluster and its clients ignore the {@code QUORUMQ_*} variables of the environment.
 */
public final class DevCluster implements AutoCloseable {
  private static final Duration START_TIMEOUT = Duration.ofMinutes(2);
  private static final Duration STOP_TIMEOUT = Duration.ofSeconds(30);
  private static final Executor READERS =
      task -> Loop.daemons("quorumq-dev").newThread(task).start();

  private final Process process;
  private final Map<String, String> environment;
  private final QuorumqClient client;

  private DevCluster(Process process) {
    this.process = process;
    environment = environmentOf(awaitAnnouncement(process));
    client = clientBuilder().connect();
  }

  /** Starts one node without TLS, and returns when it is ready. */
  public static DevCluster start() {
    return builder().start();
  }

  /** Returns a builder for a cluster with other settings. */
  public static Builder builder() {
    return new Builder();
  }

  /** Returns the nodes' addresses, separated by commas. */
  public String servers() {
    return environment.get("QUORUMQ_SERVERS");
  }

  /** Returns the variables with which another process connects to this cluster. */
  public Map<String, String> environment() {
    return environment;
  }

  /** Returns a connected client with all rights, which is closed with the cluster. */
  public QuorumqClient client() {
    return client;
  }

  /** Returns a builder for another client of this cluster, such as one with a codec. */
  public QuorumqClient.Builder clientBuilder() {
    return QuorumqClient.builder().environment(environment);
  }

  /** Closes {@link #client}, stops the nodes and deletes their data. */
  @Override
  public void close() {
    try {
      client.close();
    } finally {
      stop(process);
    }
  }

  /** Returns the line of JSON that the command prints when it is ready. */
  private static String awaitAnnouncement(Process process) {
    // Standard error is read to its end, so that a full pipe never blocks the command.
    CompletableFuture<String> log =
        read(() -> new String(process.getErrorStream().readAllBytes(), UTF_8));
    CompletableFuture<String> line = read(() -> process.inputReader(UTF_8).readLine());
    Time.awaitQuietly(line, Time.after(START_TIMEOUT));
    if (!line.isDone()) {
      throw new IllegalStateException(
          "quorumq dev was not ready within " + START_TIMEOUT.toSeconds() + " s");
    }
    if (line.join() == null) {
      Time.awaitQuietly(log, Time.after(STOP_TIMEOUT));
      throw new IllegalStateException("quorumq dev failed: " + log.getNow("").strip());
    }
    return line.join();
  }

  private static Map<String, String> environmentOf(String announcement) {
    JsonNode fields = JsonMapper.shared().readTree(announcement);
    Map<String, String> variables = new HashMap<>();
    for (Map.Entry<String, JsonNode> variable : fields.path("client_environment").properties()) {
      variables.put(variable.getKey(), variable.getValue().asString());
    }
    variables.put("QUORUMQ_SERVERS", fields.required("servers").asString());
    return Map.copyOf(variables);
  }

  private static CompletableFuture<String> read(Output output) {
    return CompletableFuture.supplyAsync(
        () -> {
          try {
            return output.read();
          } catch (IOException e) {
            throw new UncheckedIOException(e);
          }
        },
        READERS);
  }

  /** Closes standard input, which asks the command to stop its nodes and clean up. */
  private static void stop(Process process) {
    try {
      process.getOutputStream().close();
      Time.awaitQuietly(process.onExit(), Time.after(STOP_TIMEOUT));
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    } finally {
      process.descendants().forEach(ProcessHandle::destroyForcibly);
      process.destroyForcibly();
    }
  }

  private interface Output {
    String read() throws IOException;
  }

  /** Collects the settings of a cluster. */
  public static final class Builder {
    private int nodes = 1;
    private boolean secure;
    private Path definitions;

    private Builder() {}

    /** Sets the number of nodes. The default is 1. */
    public Builder nodes(int count) {
      nodes = Arguments.within("nodes", count, 1, Integer.MAX_VALUE);
      return this;
    }

    /** Requires TLS and authentication if true. */
    public Builder secure(boolean enabled) {
      secure = enabled;
      return this;
    }

    /** Applies this definitions file before the cluster is ready. */
    public Builder definitions(Path file) {
      definitions = requireNonNull(file, "file");
      return this;
    }

    /**
     * Starts the cluster, and returns when it is ready.
     *
     * @throws IllegalStateException if the server is not installed or does not start
     */
    public DevCluster start() {
      Process process = launch();
      try {
        return new DevCluster(process);
      } catch (RuntimeException e) {
        stop(process);
        throw e;
      }
    }

    private Process launch() {
      List<String> command = new ArrayList<>(List.of("quorumq", "dev", "--control"));
      command.add("--nodes=" + nodes);
      if (secure) {
        command.add("--secure");
      }
      if (definitions != null) {
        command.add("--definitions=" + definitions);
      }
      ProcessBuilder launcher = new ProcessBuilder(command);
      launcher.environment().keySet().removeIf(name -> name.startsWith("QUORUMQ_"));
      try {
        return launcher.start();
      } catch (IOException e) {
        throw new IllegalStateException(
            "cannot run the command quorumq. Install the server with `pip install .`"
                + " in a checkout of quorumq, and add the command to the PATH",
            e);
      }
    }
  }
}
