package io.quorumq.client;

import java.util.Optional;

/** Supplies the status of one consumer, from the start of its opening until it is closed. */
final class ConsumerHealth {
  private final String topic;
  private final String subscription;

  /** Is null until the session is open. */
  private volatile Session session;

  ConsumerHealth(String topic, String subscription) {
    this.topic = topic;
    this.subscription = subscription;
  }

  void opened(Session opened) {
    session = opened;
  }

  ConsumerStatus status() {
    if (session == null) {
      return new ConsumerStatus(topic, subscription, false, Optional.empty());
    }
    QuorumqException problem = session.problem();
    return new ConsumerStatus(topic, subscription, problem == null, Optional.ofNullable(problem));
  }
}
