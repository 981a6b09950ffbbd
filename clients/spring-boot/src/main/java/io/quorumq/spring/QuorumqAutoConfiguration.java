package io.quorumq.spring;

import io.micrometer.observation.ObservationRegistry;
import io.quorumq.client.DevCluster;
import io.quorumq.client.JsonCodec;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.Telemetry;
import io.quorumq.client.ValueCodec;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import tools.jackson.databind.json.JsonMapper;

/** Provides the client, its codec and telemetry, the listeners and the health indicator. */
@AutoConfiguration(
    afterName =
        "org.springframework.boot.micrometer.observation.autoconfigure.ObservationAutoConfiguration")
@EnableConfigurationProperties(QuorumqProperties.class)
public final class QuorumqAutoConfiguration {
  QuorumqAutoConfiguration() {}

  @Bean
  @ConditionalOnMissingBean
  ValueCodec quorumqCodec(ObjectProvider<JsonMapper> mapper) {
    return new JsonCodec(mapper.getIfAvailable(JsonMapper::new));
  }

  @Bean
  @ConditionalOnBean(ObservationRegistry.class)
  @ConditionalOnMissingBean
  Telemetry quorumqTelemetry(ObservationRegistry registry) {
    return new ObservationTelemetry(registry);
  }

  /** A test's cluster replaces all properties, so that a test never reaches a real cluster. */
  @Bean
  @ConditionalOnMissingBean
  QuorumqClient quorumqClient(
      QuorumqProperties properties,
      ValueCodec codec,
      Optional<Telemetry> telemetry,
      Optional<DevCluster> cluster) {
    QuorumqClient.Builder builder =
        cluster.map(DevCluster::clientBuilder).orElseGet(properties::clientBuilder);
    telemetry.ifPresent(builder::telemetry);
    return builder.codec(codec).connect();
  }

  @Bean
  QuorumqListeners quorumqListeners(
      ConfigurableApplicationContext context, QuorumqClient client, QuorumqProperties properties) {
    return new QuorumqListeners(context, client, properties.listener());
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(HealthIndicator.class)
  static class HealthConfiguration {
    @Bean
    @ConditionalOnEnabledHealthIndicator("quorumq")
    @ConditionalOnMissingBean(name = "quorumqHealthIndicator")
    HealthIndicator quorumqHealthIndicator(QuorumqClient client) {
      return new QuorumqHealthIndicator(client);
    }
  }
}
