package io.quorumq.client;

import io.quorumq.v1.PartitionStatus;
import io.quorumq.v1.Reason;
import java.util.Collection;
import java.util.HashSet;
import java.util.Set;

/**
 * Decides when to leave a node that reports partitions without a leader. That node may be isolated.
 * If all nodes report the same, the watch becomes more patient with each one.
 */
final class LeaderWatch {
  private static final long PATIENCE_MIN = Time.SECOND;
  private static final long PATIENCE_MAX = 60 * Time.SECOND;

  private final Set<Integer> leaderless = new HashSet<>();
  private long since;
  private long patience = PATIENCE_MIN;
  private long leftAt;

  /** The first and the last time of the present outage at which no partition had a leader. */
  private long outageSince = Time.NEVER;

  private long outageSeenAt;
  private long reportedAt;

  void beginStream() {
    leaderless.clear();
  }

  void note(PartitionStatus status, long now) {
    if (status.getError().getReason() != Reason.REASON_NO_LEADER) {
      leaderless.remove(status.getPartition());
      outageSince = Time.NEVER;
    } else if (leaderless.add(status.getPartition()) && leaderless.size() == 1) {
      since = now;
      patience = now - leftAt > 2 * PATIENCE_MAX ? PATIENCE_MIN : patience;
    }
  }

  /** A node that still serves some of the wanted partitions is given the longest time. */
  boolean shouldLeave(Collection<Integer> wanted, long now) {
    if (leaderless.isEmpty()
        || now - since < (leaderless.containsAll(wanted) ? patience : PATIENCE_MAX)) {
      return false;
    }
    patience = Math.min(2 * patience, PATIENCE_MAX);
    leftAt = now;
    return true;
  }

  /**
   * Is called periodically. The node of a new stream needs up to {@code reportDelay} to report an
   * outage again, so its silence ends the outage only after that time.
   */
  void trackOutage(int partitions, long reportDelay, long now) {
    if (leaderless.size() == partitions) {
      outageSince = Math.min(outageSince, now);
      outageSeenAt = now;
    } else if (now - outageSeenAt > reportDelay) {
      outageSince = Time.NEVER;
    }
  }

  /** Returns for how long nodes have confirmed that no partition has a leader. */
  long outageDuration() {
    return Math.max(0, outageSeenAt - outageSince);
  }

  /** Returns true once for every 30 seconds of an outage. */
  boolean shouldReportOutage() {
    if (outageSeenAt - Math.max(outageSince, reportedAt) < Retries.OUTAGE_REPORTED) {
      return false;
    }
    reportedAt = outageSeenAt;
    return true;
  }

  QuorumqException error(Node node) {
    return Errors.retriable(
        "NO_LEADER", node.endpoint + " knows no leader of the partitions " + leaderless);
  }
}
