package io.quorumq.adapter;

import io.quorumq.client.DevCluster;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** The commands for the test helper. */
final class DevCommands {
  private DevCommands() {}

  static void register(Adapter adapter) {
    Map<String, DevCluster> clusters = new ConcurrentHashMap<>();
    adapter.query(
        "dev.open",
        c -> {
          DevCluster cluster = start(c);
          clusters.put(c.string("dev"), cluster);
          return Map.of("servers", cluster.servers());
        });
    adapter.action(
        "dev.connect", c -> adapter.put(c, "client", clusters.get(c.string("dev")).client()));
    adapter.action("dev.close", c -> clusters.get(c.string("dev")).close());
  }

  private static DevCluster start(Command command) {
    DevCluster.Builder builder = DevCluster.builder().secure(command.flag("secure", false));
    command.option("nodes", Command::integer, builder::nodes);
    command.option("definitions", Command::path, builder::definitions);
    try {
      return builder.start();
    } catch (IllegalStateException e) {
      throw new NotStarted(e);
    }
  }

  /** Marks the helper's error as one that the suite expects. */
  static final class NotStarted extends RuntimeException {
    private static final long serialVersionUID = 1;

    NotStarted(IllegalStateException cause) {
      super(cause.getMessage(), cause);
    }
  }
}
