package io.quorumq.client;

import java.util.Optional;

/**
 * Tells whether one consumer can work.
 *
 * @param topic the topic's name as the program gave it
 * @param subscription the subscription's name
 * @param ready false while it opens, after a permanent failure, and after 5 seconds without a
 *     connection or a leader
 * @param error why a consumer that has opened is not ready
 */
public record ConsumerStatus(
    String topic, String subscription, boolean ready, Optional<QuorumqException> error) {}
