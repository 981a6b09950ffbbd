package io.quorumq.client;

import io.quorumq.v1.AckRequest;
import io.quorumq.v1.CommitRequest;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.Settlement;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;

/**
 * Holds what a transaction consumes. It travels only with the commit, so the consumers go on
 * extending the leases, and an earlier abort finds them intact.
 */
final class TransactionInputs {
  private static final long PAUSE = StreamLedger.RETRY_DELAY_MS * Time.MILLISECOND;
  private static final Comparator<LeasedRecord> IN_ORDER =
      Comparator.comparingInt(LeasedRecord::partition).thenComparingLong(LeasedRecord::offset);

  /** Each acknowledgement has one range. */
  record Collected(List<AckRequest> acks, List<CommitRequest> positions) {}

  private final Map<Ledger, List<LeasedRecord>> pledged = new LinkedHashMap<>();
  private final Map<List<String>, Map<Integer, Long>> positions = new HashMap<>();
  private LeasedRecord refused;

  /** Reserves a record for the transaction. */
  void pledge(LeasedRecord record) {
    synchronized (record.ledger.inbox) {
      if (record.pledgedTo == null && record.isUnsettled()) {
        record.pledgedTo = this;
        if (record.ledger instanceof StreamLedger stream) {
          stream.markTransactional(record.partition());
        }
        pledged.computeIfAbsent(record.ledger, key -> new ArrayList<>()).add(record);
      } else if (record.pledgedTo != this) {
        refused = record;
      }
    }
  }

  void setPositions(String topic, String subscription, Map<Integer, Long> offsets) {
    if (!offsets.isEmpty()) {
      positions.computeIfAbsent(List.of(topic, subscription), k -> new HashMap<>()).putAll(offsets);
    }
  }

  /** Waits for the earlier records of streams, because a position covers them too. */
  Collected collect(long deadline) {
    if (refused != null) {
      throw notHeld(refused);
    }
    Collected all = new Collected(new ArrayList<>(), new ArrayList<>());
    pledged.forEach((ledger, records) -> {
      records.sort(IN_ORDER);
      CompletableFuture<Void> change = tryCollect(ledger, records, deadline, all);
      for (; change != null; change = tryCollect(ledger, records, deadline, all)) {
        Time.await(change);
      }
    });
    positions.forEach((key, offsets) -> {
      var request = CommitRequest.newBuilder().setTopic(key.get(0)).setSubscription(key.get(1));
      offsets.forEach((partition, offset) ->
          request.addPositionsBuilder().setPartition(partition).setPosition(offset));
      all.positions().add(request.build());
    });
    return all;
  }

  /** Returns null on success, and otherwise a future after which to try again. */
  private CompletableFuture<Void> tryCollect(
      Ledger ledger, List<LeasedRecord> records, long deadline, Collected all) {
    synchronized (ledger.inbox) {
      for (LeasedRecord record : records) {
        if (!record.isUnsettled()) {
          throw notHeld(record);
        }
      }
      OpenSession session = ledger.origin.identity();
      if (ledger instanceof StreamLedger stream) {
        Map<Integer, LeasedRecord> last = new HashMap<>();
        records.forEach(record -> last.put(record.partition(), record));
        var request = CommitRequest.newBuilder().setTopic(session.getTopic());
        for (LeasedRecord record : last.values()) {
          LeasedRecord earlier = stream.openBefore(record);
          if (earlier != null) {
            return awaiting(stream, earlier, deadline - Time.now());
          }
          request.addPositions(stream.positionAfter(record));
        }
        request.setTopicId(session.getTopicId()).setSubscription(session.getSubscription());
        all.positions().add(request.setSubscriptionId(session.getSubscriptionId()).build());
      } else {
        addAcks(session, records, all.acks());
      }
      records.forEach(record -> record.inDoubt = true);
      return null;
    }
  }

  private static CompletableFuture<Void> awaiting(
      StreamLedger stream, LeasedRecord earlier, long left) {
    if (earlier.state == LeasedRecord.State.BUFFERED) {
      // It was retried, and this worker may be the only one that could process it.
      stream.rewind(earlier, 0, record -> null);
      return CompletableFuture.completedFuture(null);
    }
    if (left > 0) {
      return stream.inbox.nextChange().completeOnTimeout(null, left, TimeUnit.NANOSECONDS);
    }
    if (earlier.pledgedTo == null) { // The program may have dropped it.
      stream.rewind(earlier, PAUSE, record -> null);
    }
    throw Errors.rejected(
        "TRANSACTION_TIMED_OUT", "the earlier " + earlier + " was not acknowledged in time");
  }

  private static void addAcks(
      OpenSession session, List<LeasedRecord> records, List<AckRequest> to) {
    for (int first = 0, end = 1; first < records.size(); end++) {
      LeasedRecord last = records.get(end - 1);
      if (end < records.size() && continues(last, records.get(end))) {
        continue;
      }
      Settlement.Builder ack = LeasedRecord.ACK.toBuilder().setPartition(last.partition());
      ack.addRangesBuilder().setFirst(records.get(first).offset()).setLast(last.offset());
      to.add(
          AckRequest.newBuilder()
              .setTopic(session.getTopic())
              .setTopicId(session.getTopicId())
              .setSubscription(session.getSubscription())
              .setSubscriptionId(session.getSubscriptionId())
              .addSettlements(ack.setLeaseId(last.leaseId))
              .build());
      first = end;
    }
  }

  private static boolean continues(LeasedRecord previous, LeasedRecord record) {
    return record.partition() == previous.partition()
        && record.leaseId == previous.leaseId
        && record.offset() == previous.offset() + 1;
  }

  private static QuorumqException notHeld(LeasedRecord record) {
    return Errors.rejected("LEASE_LOST", record + " is no longer held");
  }

  void committed() {
    end((ledger, record) -> {
      if (ledger instanceof StreamLedger) {
        record.pledgedTo = null;
        record.ack(); // The ordinary commit of the same position frees the window.
      } else {
        ledger.inbox.move(record, LeasedRecord.State.CONFIRMED);
      }
    });
  }

  /** Gives the records back with a release or a retry. */
  void aborted(Settlement action) {
    end((ledger, record) -> {
      if (ledger instanceof StreamLedger stream) {
        boolean failed = action.hasRetry();
        stream.rewind(record, 0, other -> failed && other.pledgedTo == this ? action : null);
      } else {
        record.pledgedTo = null;
        ledger.settle(record, action);
      }
    });
  }

  /**
   * Gives up on learning the outcome. A queue knows whether its records are acknowledged, but the
   * consumer of a stream cannot tell where to continue, so it ends.
   */
  void abandon(QuorumqException error) {
    end((ledger, record) -> {
      if (ledger instanceof StreamLedger) {
        ledger.origin.fail(error);
      } else {
        record.pledgedTo = null;
        record.release();
      }
    });
  }

  /** Applies the action, in order, to each record that its consumer still holds by then. */
  private void end(BiConsumer<Ledger, LeasedRecord> action) {
    pledged.forEach((ledger, records) -> {
      records.sort(IN_ORDER);
      synchronized (ledger.inbox) {
        ledger.inbox.markActive();
        for (LeasedRecord record : records) {
          if (record.isUnsettled()) {
            action.accept(ledger, record);
          }
        }
      }
    });
    pledged.clear();
  }
}
