package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;

class CredentialWaitTest {
  private final CredentialWait wait = new CredentialWait("file");

  private boolean waitsAt(long seconds) {
    QuorumqException rejection = Errors.rejected("UNAUTHENTICATED", "revoked");
    return wait.rejected("node:1", "old", rejection, seconds * Time.SECOND).isRetriable();
  }

  @Test
  void waitsTenMinutesAfterTheFirstConnection() {
    assertFalse(waitsAt(0));
    wait.accepted();
    assertTrue(waitsAt(0));
    assertThrows(UnauthenticatedException.class, () -> wait.withhold("node:1", "old", 0));
    wait.withhold("node:1", "new", 0);
    assertTrue(waitsAt(599));
    assertFalse(waitsAt(600));
  }
}
