package io.quorumq.client;

import java.util.HashMap;
import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Bridges the time between the change of a password or token and that of its file, in either order.
 * Meanwhile a rejection is retriable, and most attempts fail without reaching a node. Only the loop
 * uses it.
 */
final class CredentialWait {
  private static final Logger LOG = LoggerFactory.getLogger(CredentialWait.class);

  /** Kubernetes updates a mounted Secret within about two minutes. */
  private static final long WAIT_MAX = 600 * Time.SECOND;

  /** A node allows one failed login per second. */
  private static final long PROBE_INTERVAL = 5 * Time.SECOND;

  private static final long RETRY_AFTER_MS = 1_000;

  /** Keeps rejected credentials from one node. */
  private record Hold(String authorization, QuorumqException rejection, long until) {}

  private final String source;
  private final Map<String, Hold> holds = new HashMap<>();
  private boolean wasAccepted;
  private long since = Time.NEVER;

  /** The source is the file with the credentials, or null if they cannot change. */
  CredentialWait(String source) {
    this.source = source;
  }

  void accepted() {
    wasAccepted = true;
    if (since != Time.NEVER) {
      LOG.info("The credentials are accepted again");
      since = Time.NEVER;
      holds.clear();
    }
  }

  /** Returns a node's rejection, which is retriable after a delay if the client waits. */
  QuorumqException rejected(
      String endpoint, String authorization, QuorumqException rejection, long now) {
    if (source == null || !wasAccepted) {
      return rejection;
    }
    if (since == Time.NEVER) {
      since = now;
      LOG.warn(
          "The credentials were rejected. Waiting up to 10 minutes for valid ones in {}: {}",
          source,
          rejection.getMessage());
    }
    if (now - since >= WAIT_MAX) {
      return rejection;
    }
    var details = rejection.details().toBuilder().setRetriable(true);
    QuorumqException waiting =
        Errors.create(rejection.reason(), details.setRetryAfterMs(RETRY_AFTER_MS).build());
    holds.put(endpoint, new Hold(authorization, waiting, now + PROBE_INTERVAL));
    return waiting;
  }

  /** Throws the node's last rejection, unless the credentials are worth trying. */
  void withhold(String endpoint, String authorization, long now) {
    Hold hold = holds.get(endpoint);
    if (hold == null || !hold.authorization().equals(authorization)) {
      return;
    }
    if (now < hold.until()) {
      throw hold.rejection().copy();
    }
    holds.put(endpoint, new Hold(authorization, hold.rejection(), now + PROBE_INTERVAL));
  }
}
