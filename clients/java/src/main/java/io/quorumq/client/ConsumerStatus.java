package io.quorumq.client;

import java.util.Optional;

/**
 * Tells whether one consumer can work.
 *
 * @param topic the topic's name as the program gave it
 * @param subscription the subscription's name
 * @param ready false after a permanent failure, or after 5 seconds without a connection or a leader
 * @param error why the consumer is not ready
 */
public record ConsumerStatus(
    String topic, String subscription, boolean ready, Optional<QuorumqException> error) {}
