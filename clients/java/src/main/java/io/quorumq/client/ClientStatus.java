package io.quorumq.client;

import java.util.List;
import java.util.Optional;

/**
 * Tells a readiness probe whether a client and its consumers can work.
 *
 * @param error why the cluster cannot be used, if that is so
 * @param consumers the consumers that are not closed, ordered by topic and subscription
 */
public record ClientStatus(Optional<QuorumqException> error, List<ConsumerStatus> consumers) {
  /** Returns whether the cluster can be used and all consumers are ready. */
  public boolean ready() {
    return error.isEmpty() && consumers.stream().allMatch(ConsumerStatus::ready);
  }
}
