package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import io.quorumq.v1.PartitionStatus;
import io.quorumq.v1.Reason;
import org.junit.jupiter.api.Test;

class LeaderWatchTest {
  private static final long REPORT_DELAY = 10 * Time.SECOND;

  private final LeaderWatch watch = new LeaderWatch();

  private void reportNoLeader(long second) {
    PartitionStatus.Builder status = PartitionStatus.newBuilder();
    status.getErrorBuilder().setReason(Reason.REASON_NO_LEADER);
    watch.note(status.build(), second * Time.SECOND);
  }

  private long outageSecondsAt(long second) {
    watch.trackOutage(1, REPORT_DELAY, second * Time.SECOND);
    return watch.outageDuration() / Time.SECOND;
  }

  @Test
  void oneIsolatedNodeCausesNoLongOutage() {
    reportNoLeader(0);
    assertEquals(0, outageSecondsAt(0));
    assertEquals(1, outageSecondsAt(1));
    watch.beginStream();
    assertEquals(1, outageSecondsAt(9));
    assertEquals(0, outageSecondsAt(12));
  }

  @Test
  void anOutageThatTheNextNodeConfirmsLastsUntilTheRecovery() {
    reportNoLeader(0);
    outageSecondsAt(0);
    watch.beginStream();
    reportNoLeader(8);
    assertEquals(8, outageSecondsAt(8));
    watch.note(PartitionStatus.getDefaultInstance(), 9 * Time.SECOND);
    assertEquals(0, outageSecondsAt(9));
  }
}
