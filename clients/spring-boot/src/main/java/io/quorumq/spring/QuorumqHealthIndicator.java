package io.quorumq.spring;

import io.quorumq.client.ClientStatus;
import io.quorumq.client.ConsumerStatus;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.QuorumqException;
import java.util.LinkedHashMap;
import java.util.Map;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;

/** Reports UP while the client and all its consumers are ready. */
final class QuorumqHealthIndicator implements HealthIndicator {
  private final QuorumqClient client;

  QuorumqHealthIndicator(QuorumqClient client) {
    this.client = client;
  }

  @Override
  public Health health() {
    ClientStatus status = client.status();
    Health.Builder health = status.ready() ? Health.up() : Health.down();
    status.error().ifPresent(error -> health.withDetails(describe(error)));
    health.withDetail(
        "consumers", status.consumers().stream().map(QuorumqHealthIndicator::describe).toList());
    return health.build();
  }

  private static Map<String, Object> describe(ConsumerStatus consumer) {
    Map<String, Object> details = new LinkedHashMap<>();
    details.put("topic", consumer.topic());
    details.put("subscription", consumer.subscription());
    details.put("ready", consumer.ready());
    consumer.error().ifPresent(error -> details.putAll(describe(error)));
    return details;
  }

  private static Map<String, Object> describe(QuorumqException error) {
    return Map.of("reason", error.reason(), "error", error.getMessage());
  }
}
