package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.quorumq.v1.Assigned;
import io.quorumq.v1.CommitResult;
import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.DeliveryRange;
import io.quorumq.v1.Error;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.Reason;
import io.quorumq.v1.Record;
import io.quorumq.v1.Settle;
import io.quorumq.v1.Settled;
import io.quorumq.v1.Settlement;
import io.quorumq.v1.SettlementOutcome;
import io.quorumq.v1.SettlementResult;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class LedgerTest {
  private static final long LEASE = 3 * Time.SECOND;
  private static final long MAX_PROCESSING = 60 * Time.SECOND;

  private final Inbox inbox = new Inbox(Runnable::run);
  private final List<String> events = new ArrayList<>();
  private final QueueLedger queue = new QueueLedger(inbox, time -> {}, LEASE, MAX_PROCESSING);
  private final StreamLedger stream =
      new StreamLedger(
          inbox,
          time -> {},
          null,
          partition -> events.add("assigned"),
          partition -> events.add("revoked"));

  private static List<StoredRecord> stored(int count) {
    return IntStream.range(0, count)
        .mapToObj(offset ->
            new StoredRecord(Values.JSON, "topic", 0, offset, 0, Record.getDefaultInstance()))
        .toList();
  }

  private List<LeasedRecord> takeAll(Runnable arrival) {
    List<LeasedRecord> records = new ArrayList<>();
    synchronized (inbox) {
      arrival.run();
      for (var record = inbox.take(0, () -> {}); record != null; record = inbox.take(0, () -> {})) {
        records.add(record);
      }
    }
    return records;
  }

  private List<LeasedRecord> lease(int first, int last) {
    var range = DeliveryRange.newBuilder().setFirst(first).setLast(last);
    Delivery delivery = Delivery.newBuilder().setLeaseId(5).addRanges(range).build();
    return takeAll(() -> queue.deliver(delivery, stored(10), Time.now()));
  }

  private List<LeasedRecord> assign(int generation, int count) {
    Delivery delivery =
        Delivery.newBuilder().setGeneration(generation).setNextOffset(count).build();
    return takeAll(() -> {
      stream.assigned(Assigned.newBuilder().setGeneration(generation).build());
      stream.deliver(delivery, stored(count), 0);
    });
  }

  private static List<ConsumeRequest> requests(Ledger ledger, long now) {
    List<ConsumeRequest> requests = new ArrayList<>();
    ledger.collect(requests::add, now);
    return requests;
  }

  private static List<String> ranges(Settle settle) {
    List<String> ranges = new ArrayList<>();
    for (Settlement one : settle.getSettlementsList()) {
      one.getRangesList()
          .forEach(range ->
              ranges.add(one.getActionCase() + " " + range.getFirst() + "-" + range.getLast()));
    }
    return ranges;
  }

  private void answer(Settle settle, SettlementResult.Builder result) {
    queue.answered(
        Settled.newBuilder().setSettleId(settle.getSettleId()).addResults(result).build(), 0);
  }

  @Test
  void onlyNewRecordsWithinTheRangesAreHandedOut() {
    assertEquals(List.of(2L, 3L), lease(2, 3).stream().map(LeasedRecord::offset).toList());
    assertEquals(List.of(4L), lease(2, 4).stream().map(LeasedRecord::offset).toList());
  }

  @Test
  void settlementsAreMergedIntoRangesAndOnlyTheFirstCounts() {
    List<LeasedRecord> records = lease(0, 4);
    records.get(3).release();
    records.forEach(LeasedRecord::ack);
    assertEquals(
        List.of("RELEASE 3-3", "ACK 0-2", "ACK 4-4"),
        ranges(requests(queue, 0).get(0).getSettle()));
  }

  @Test
  void retriableResultIsSentAgainAfterItsDelay() {
    LeasedRecord record = lease(0, 0).get(0);
    record.ack();
    var error = Error.newBuilder().setReason(Reason.REASON_NO_LEADER).setRetriable(true);
    answer(requests(queue, 0).get(0).getSettle(), SettlementResult.newBuilder().setError(error));
    assertEquals(List.of(), requests(queue, 0));
    assertFalse(record.confirmation().isDone());
    answer(
        requests(queue, Time.SECOND).get(0).getSettle(),
        SettlementResult.newBuilder().setOutcome(SettlementOutcome.SETTLEMENT_OUTCOME_SETTLED));
    assertNull(record.confirmation().join());
    assertTrue(queue.isIdle());
  }

  @Test
  void lossAfterRepeatedSettlementHasUnknownOutcome() {
    LeasedRecord record = lease(0, 0).get(0);
    record.retry("busy");
    requests(queue, 0);
    OpenSession.Builder open = OpenSession.newBuilder();
    queue.beginStream(open);
    assertEquals(5, open.getLastLeaseIds(0).getLeaseId());
    answer(
        requests(queue, 0).get(0).getSettle(),
        SettlementResult.newBuilder().setOutcome(SettlementOutcome.SETTLEMENT_OUTCOME_LEASE_LOST));
    Throwable error = record.confirmation().handle((result, thrown) -> thrown).join();
    assertFalse(assertInstanceOf(LeaseLostException.class, error).isOutcomeKnown());
  }

  @Test
  void leasesAreRenewedUntilTheMaximumProcessingTime() {
    List<LeasedRecord> records = lease(0, 2);
    long start = records.get(2).takenAt;
    var settled =
        SettlementResult.newBuilder().setOutcome(SettlementOutcome.SETTLEMENT_OUTCOME_SETTLED);
    records.forEach(record -> record.extend(Duration.ofSeconds(3)));
    answer(requests(queue, 0).get(0).getSettle(), settled);
    queue.renewLeases(start + MAX_PROCESSING - 10 * Time.SECOND);
    Settle renewal = requests(queue, 0).get(0).getSettle();
    assertEquals(List.of("EXTEND 0-2"), ranges(renewal));
    answer(renewal, settled);
    queue.renewLeases(start + MAX_PROCESSING);
    assertEquals(List.of(), requests(queue, 0));
    assertEquals(3, queue.takeLostLeases());
  }

  @Test
  void streamCommitsUpToTheFirstUnacknowledgedRecord() {
    List<LeasedRecord> records = assign(1, 3);
    records.get(0).ack();
    records.get(2).ack();
    LeasedRecord again = takeAll(records.get(1)::release).get(0);
    assertEquals(1, requests(stream, 0).get(0).getCommit().getPosition());
    assertEquals(2, again.deliveryCount());
    again.ack();
    assertEquals(3, requests(stream, 0).get(0).getCommit().getPosition());
  }

  @Test
  void replyForAnOldGenerationConfirmsNothing() {
    assign(1, 1).get(0).ack();
    requests(stream, 0);
    LeasedRecord record = assign(2, 1).get(0);
    record.ack();
    stream.committed(CommitResult.newBuilder().setPosition(1).build(), 0);
    assertFalse(record.confirmation().isDone());
    assertEquals(List.of("assigned", "revoked", "assigned"), events);
  }
}
