package io.quorumq.spring;

import static io.quorumq.spring.Applications.CLUSTER;
import static io.quorumq.spring.Applications.OTHER;
import static io.quorumq.spring.Applications.firstRecord;
import static io.quorumq.spring.Applications.starterAlone;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import io.quorumq.client.QuorumqClient;
import io.quorumq.client.Telemetry;
import io.quorumq.client.ValueCodec;
import io.quorumq.spring.Applications.Order;
import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.FilteredClassLoader;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.core.env.SystemEnvironmentPropertySource;
import org.springframework.core.io.ClassPathResource;
import org.springframework.scheduling.annotation.Async;

/** Tests the properties, the beans that replace the starter's, and the listeners it rejects. */
class ConfigurationTest {
  private final ApplicationContextRunner withoutCluster =
      new ApplicationContextRunner()
          .withConfiguration(AutoConfigurations.of(QuorumqAutoConfiguration.class));

  static class TwoBodies {
    @QuorumqListener(topic = "invalid", subscription = "workers")
    void work(Order order, String header) {}
  }

  static class ReturnsAFuture {
    @QuorumqListener(topic = "invalid", subscription = "workers")
    CompletableFuture<Void> work(Order order) {
      return new CompletableFuture<>();
    }
  }

  static class RunsElsewhere {
    @Async
    @QuorumqListener(topic = "invalid", subscription = "workers")
    void work(Order order) {}
  }

  static class NoThreads {
    @QuorumqListener(topic = "invalid", subscription = "workers", concurrency = "0")
    void work(Order order) {}
  }

  static class Undeclared {
    @QuorumqListener(topic = "missing", subscription = "workers")
    void work(Order order) {}
  }

  static class TextCodec implements ValueCodec {
    @Override
    public byte[] encode(Object value) {
      return value.toString().getBytes(UTF_8);
    }

    @Override
    public Object decode(byte[] body, Type type) {
      throw new UnsupportedOperationException();
    }
  }

  @Test
  void theVariablesOfTheLibraryAreProperties() {
    Map<String, Object> variables = new HashMap<>(CLUSTER.environment());
    variables.put("QUORUMQ_USER", "");
    var environment = new SystemEnvironmentPropertySource("test-systemEnvironment", variables);
    withoutCluster
        .withInitializer(
            context -> context.getEnvironment().getPropertySources().addFirst(environment))
        .run(context -> assertThat(context.getBean(QuorumqClient.class).status().ready()).isTrue());
  }

  @Test
  void thePropertiesHaveMetadata() throws Exception {
    // Other jars have a file of this name, but the starter's classes come first.
    var metadata = new ClassPathResource("META-INF/spring-configuration-metadata.json");
    assertThat(metadata.getContentAsString(UTF_8))
        .contains("quorumq.listener.shutdown-timeout", "Password of the user.");
  }

  @Test
  void theClientOfTheApplicationIsUsed() {
    QuorumqClient own = CLUSTER.clientBuilder().connect();
    withoutCluster
        .withBean(QuorumqClient.class, () -> own)
        .run(context -> assertThat(context).getBean(QuorumqClient.class).isSameAs(own));
  }

  @Test
  void theCodecOfTheApplicationIsUsed() {
    OTHER.admin().createTopic("texts");
    starterAlone()
        .withBean(TextCodec.class)
        .run(context -> context.getBean(QuorumqClient.class).send("texts", new Order("a", 1)));
    assertThat(firstRecord("texts").valueAsString()).isEqualTo("Order[id=a, cents=1]");
  }

  @Test
  void actuatorAndObservationsAreOptional() {
    starterAlone()
        .withClassLoader(new FilteredClassLoader("org.springframework.boot.health"))
        .run(context ->
            assertThat(context)
                .hasSingleBean(QuorumqClient.class)
                .doesNotHaveBean("quorumqHealthIndicator")
                .doesNotHaveBean(Telemetry.class));
  }

  @ParameterizedTest
  @ValueSource(
      classes = {TwoBodies.class, ReturnsAFuture.class, RunsElsewhere.class, NoThreads.class})
  void anInvalidListenerPreventsTheStart(Class<?> listener) {
    starterAlone()
        .withBean(listener)
        .run(context ->
            assertThat(context)
                .getFailure()
                .cause()
                .hasMessageContainingAll("Invalid @QuorumqListener", listener.getName()));
  }

  @Test
  void aMissingTopicPreventsTheStart() {
    starterAlone()
        .withBean(Undeclared.class)
        .run(
            context -> assertThat(context).getFailure().hasStackTraceContaining("TOPIC_NOT_FOUND"));
  }
}
