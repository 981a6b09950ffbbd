package io.quorumq.client;

import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;

/** Decides whether, when and where one request or stream is tried again. Only the loop uses it. */
final class Retries {
  /** Returned in place of a delay if another attempt is pointless. */
  static final long GIVE_UP = -1;

  static final long OUTAGE_REPORTED = 30 * Time.SECOND;
  private static final int REJECTIONS_MAX = 3;
  private static final Set<String> NO_ANSWER = Set.of("UNREACHABLE", "CONNECTION_LOST", "TIMEOUT");
  private static final Set<String> WRONG_NODE =
      Set.of("WRONG_CLUSTER", "TLS_MISMATCH", "NODE_DRAINING");

  private final Cluster cluster;
  private int failures;
  private int rejections;
  private long failingSince;
  private Node throttling;
  private QuorumqException cause;

  Retries(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Returns a delay that doubles with each failure up to one second, with jitter. */
  static long backoff(int failures) {
    long ceiling = Math.min(Time.SECOND, 25 * Time.MILLISECOND << Math.min(failures, 6));
    return ThreadLocalRandom.current().nextLong(ceiling / 2, ceiling);
  }

  /** Returns whether another node might not have this problem. */
  static boolean blamesNode(QuorumqException error) {
    return NO_ANSWER.contains(error.reason()) || WRONG_NODE.contains(error.reason());
  }

  void succeeded() {
    failures = 0;
    rejections = 0;
    throttling = null;
    cause = null;
  }

  /** Records a failure and returns the delay before the next attempt, or {@link #GIVE_UP}. */
  long failed(Node node, QuorumqException error) {
    if (failures++ == 0) {
      failingSince = Time.now();
    }
    // A missing answer says less than the last error that a node reported.
    if (cause == null || !NO_ANSWER.contains(error.reason()) || isVague(cause)) {
      cause = error;
    }
    throttling = error.is("THROTTLED") ? node : null;
    if (error instanceof UnauthenticatedException) {
      return rejected(node, error);
    }
    if (!error.isTransient()) {
      return GIVE_UP;
    }
    if (error.details().hasRetryAfterMs()) {
      return error.details().getRetryAfterMs() * Time.MILLISECOND;
    }
    if (blamesNode(error) && cluster.hasHealthyNode() && failures <= cluster.size()) {
      return 0;
    }
    return backoff(failures);
  }

  /** Tries renewed credentials, and other nodes, whose catalogs may be newer. */
  private long rejected(Node node, QuorumqException error) {
    if (error.details().hasRetryAfterMs()) { // The client waits for other credentials.
      rejections = 0;
      node.avoid();
      return error.details().getRetryAfterMs() * Time.MILLISECOND;
    }
    rejections++;
    if (error.isRetriable()) {
      return rejections <= REJECTIONS_MAX ? 0 : GIVE_UP;
    }
    node.avoid();
    return rejections < Math.min(REJECTIONS_MAX, cluster.size()) ? 0 : GIVE_UP;
  }

  private static boolean isVague(QuorumqException error) {
    return NO_ANSWER.contains(error.reason()) || error.is("NODE_DRAINING");
  }

  /** Returns the node for the next attempt. Leaving a node that throttles would evade its quota. */
  Node node(Supplier<Node> preferred) {
    return throttling == null ? preferred.get() : throttling;
  }

  /** Returns the most informative error since the last success, or null. */
  QuorumqException cause() {
    return cause;
  }

  /** Returns true once for every 30 seconds of failures. */
  boolean shouldReportOutage() {
    if (Time.now() - failingSince < OUTAGE_REPORTED) {
      return false;
    }
    failingSince = Time.now();
    return true;
  }
}
