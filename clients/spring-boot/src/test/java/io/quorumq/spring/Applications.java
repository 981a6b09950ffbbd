package io.quorumq.spring;

import static java.util.Objects.requireNonNull;

import io.quorumq.client.DevCluster;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.RecordReader;
import io.quorumq.client.Start;
import io.quorumq.client.StoredRecord;
import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;
import org.springframework.boot.Banner;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;

/** Starts applications against one node that all tests share, and that ends with the JVM. */
final class Applications {
  static final Duration PATIENCE = Duration.ofSeconds(30);
  static final DevCluster CLUSTER = DevCluster.builder().secure(true).start();

  /** A client without the application's codec and observations. */
  static final QuorumqClient OTHER = CLUSTER.client();

  record Order(String id, long cents) {}

  @EnableAutoConfiguration
  static class Defaults {}

  private Applications() {}

  /** Returns a Boot application that finds the node through its properties. */
  static SpringApplicationBuilder application(Class<?>... beans) {
    return new SpringApplicationBuilder(Defaults.class)
        .sources(beans)
        .bannerMode(Banner.Mode.OFF)
        .properties(
            "quorumq.servers=" + CLUSTER.servers(),
            "quorumq.ca-file=" + CLUSTER.environment().get("QUORUMQ_CA_FILE"),
            "quorumq.token-file=" + CLUSTER.environment().get("QUORUMQ_TOKEN_FILE"));
  }

  /** Returns a context that has only the starter, and finds the node as a bean. */
  static ApplicationContextRunner starterAlone() {
    return new ApplicationContextRunner()
        .withConfiguration(AutoConfigurations.of(QuorumqAutoConfiguration.class))
        // A context does not close a singleton that it has not created.
        .withInitializer(context -> context.getBeanFactory().registerSingleton("cluster", CLUSTER));
  }

  static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
    return requireNonNull(queue.poll(PATIENCE.toSeconds(), TimeUnit.SECONDS), "nothing arrived");
  }

  static StoredRecord firstRecord(String topic) {
    try (RecordReader reader = OTHER.reader(topic).start(Start.EARLIEST).open()) {
      return reader.read(PATIENCE).orElseThrow();
    }
  }
}
