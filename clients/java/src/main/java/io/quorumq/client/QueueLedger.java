package io.quorumq.client;

import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.DeliveryRange;
import io.quorumq.v1.Extend;
import io.quorumq.v1.Heartbeat;
import io.quorumq.v1.OffsetRange;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.ReceivedLeases;
import io.quorumq.v1.Settle;
import io.quorumq.v1.Settled;
import io.quorumq.v1.Settlement;
import io.quorumq.v1.SettlementResult;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.Consumer;
import java.util.function.LongConsumer;

/**
 * Settles the records of a queue in ranges, and extends their leases.
 *
 * <p>A node replies to a request when all its partitions have. Each request therefore covers one
 * partition, so that one without a leader does not hold up the others.
 */
final class QueueLedger extends Ledger {
  private static final int RANGES_MAX = 5_000;
  private static final int REQUEST_BYTES_MAX = 512 << 10;
  private static final int PARTITION_IN_FLIGHT_MAX = 32;

  /** A node stops reading, heartbeats included, at 1,000 unanswered requests. */
  private static final int IN_FLIGHT_MAX = 900;

  /** A node may delay a reply that nobody waits for by this much. */
  private static final long DEFERRAL_MAX = 250 * Time.MILLISECOND;

  /** One action for consecutive records of a lease. */
  private static final class Range {
    final Settlement action;
    final List<LeasedRecord> records = new ArrayList<>();

    Range(Settlement action, LeasedRecord first) {
      this.action = action;
      records.add(first);
    }

    LeasedRecord first() {
      return records.getFirst();
    }

    LeasedRecord last() {
      return records.getLast();
    }

    boolean continuesWith(LeasedRecord record, Settlement other) {
      return record.offset() == last().offset() + 1
          && record.leaseId == last().leaseId
          && action.equals(other);
    }
  }

  private static final class Partition {
    final Deque<Range> unsent = new ArrayDeque<>();
    int inFlight;
    long pausedUntil;
    long lastLeaseId;
    long lastOffset;
  }

  private record Sent(Partition partition, List<Range> ranges, long dueAt) {}

  private final long lease;
  private final long maxProcessing;
  private final Map<Integer, Partition> partitions = new HashMap<>();
  private final NavigableMap<Long, Sent> unanswered = new TreeMap<>();
  private final List<LeasedRecord> leased = new ArrayList<>();
  private long lastId;
  private long lostLeases;
  private boolean hasDeferred;

  /** The times are in nanoseconds. A lease of 0 lasts as long as the session. */
  QueueLedger(Inbox inbox, LongConsumer wakeAt, long lease, long maxProcessing) {
    super(inbox, wakeAt);
    this.lease = lease;
    this.maxProcessing = maxProcessing;
  }

  /** Returns the partitions from which records have arrived. */
  Set<Integer> partitions() {
    return partitions.keySet();
  }

  /** Takes the records in the delivery's ranges, except those that arrived on an earlier stream. */
  void deliver(Delivery delivery, List<StoredRecord> records, long now) {
    Partition partition =
        partitions.computeIfAbsent(delivery.getPartition(), key -> new Partition());
    long leaseId = delivery.getLeaseId();
    if (leaseId < partition.lastLeaseId) {
      return;
    }
    if (leaseId > partition.lastLeaseId) {
      partition.lastLeaseId = leaseId;
      partition.lastOffset = -1;
    }
    if (leased.size() > 2 * (inbox.unsettled() + inbox.count(LeasedRecord.State.SETTLING))) {
      leased.removeIf(LeasedRecord::isFinished);
    }
    int index = 0;
    for (DeliveryRange range : delivery.getRangesList()) {
      for (; index < records.size() && records.get(index).offset() <= range.getLast(); index++) {
        StoredRecord stored = records.get(index);
        if (stored.offset() >= range.getFirst() && stored.offset() > partition.lastOffset) {
          partition.lastOffset = stored.offset();
          var record =
              new LeasedRecord(
                  stored, this, leaseId, range.getDeliveryCount(), range.getFailedAttempts(), now);
          record.leaseEndsAt = now + lease;
          leased.add(record);
          inbox.track(record);
          inbox.offer(record, false);
        }
      }
    }
  }

  /** Returns a request that counts an unreadable delivery as a failed attempt. */
  ConsumeRequest refusal(Delivery delivery, QuorumqException error) {
    Settlement.Builder retry = LeasedRecord.retryAction(error.getMessage()).toBuilder();
    retry.setPartition(delivery.getPartition()).setLeaseId(delivery.getLeaseId());
    return ConsumeRequest.newBuilder()
        .setSettle(Settle.newBuilder().setSettleId(++lastId).addSettlements(retry))
        .build();
  }

  @Override
  void enqueue(LeasedRecord record, Settlement action) {
    Deque<Range> unsent = partitions.get(record.partition()).unsent;
    if (!unsent.isEmpty() && unsent.getLast().continuesWith(record, action)) {
      unsent.getLast().records.add(record);
    } else {
      unsent.add(new Range(action, record));
    }
  }

  @Override
  void extend(LeasedRecord record, Duration duration) {
    synchronized (inbox) {
      if (lease != 0 && record.isUnsettled()) {
        extend(record, extension(duration.toNanos()), Time.now());
      }
    }
  }

  private void extend(LeasedRecord record, Settlement action, long now) {
    record.extension = action;
    record.leaseEndsAt = now + action.getExtend().getLeaseMs() * Time.MILLISECOND;
    enqueue(record, action);
    hurry();
  }

  private static Settlement extension(long duration) {
    return Settlement.newBuilder()
        .setExtend(Extend.newBuilder().setLeaseMs(duration / Time.MILLISECOND))
        .build();
  }

  /** Extends the leases of which a third has passed, up to the maximum processing time. */
  void renewLeases(long now) {
    leased.removeIf(LeasedRecord::isFinished);
    if (lease == 0) {
      return;
    }
    Settlement action = extension(lease);
    for (LeasedRecord record : leased) {
      if (!record.isUnsettled() || record.extension != null) {
        continue;
      }
      boolean overdue =
          record.state == LeasedRecord.State.HELD && now - record.takenAt >= maxProcessing;
      if (!overdue && record.leaseEndsAt - now < lease * 2 / 3) {
        extend(record, action, now);
      } else if (overdue && now > record.leaseEndsAt + lease) {
        lose(record); // The program may never settle it.
      }
    }
  }

  @Override
  void sendDue(Consumer<ConsumeRequest> send, long now) {
    if (awaited && hasDeferred && !unanswered.isEmpty()) {
      // A heartbeat ends the node's deferral.
      send.accept(ConsumeRequest.newBuilder().setHeartbeat(Heartbeat.getDefaultInstance()).build());
    }
    hasDeferred &= !awaited;
    for (Partition partition : partitions.values()) {
      while (!partition.unsent.isEmpty()
          && partition.inFlight < PARTITION_IN_FLIGHT_MAX
          && unanswered.size() < IN_FLIGHT_MAX) {
        if (now < partition.pausedUntil) {
          wakeAt.accept(partition.pausedUntil);
          break;
        }
        send.accept(nextRequest(partition, now));
      }
    }
  }

  private ConsumeRequest nextRequest(Partition partition, long now) {
    boolean mayDefer = !awaited && partition.inFlight < PARTITION_IN_FLIGHT_MAX / 2;
    hasDeferred |= mayDefer;
    Settle.Builder settle = Settle.newBuilder().setSettleId(++lastId).setMayDefer(mayDefer);
    List<Range> ranges = new ArrayList<>();
    Settlement.Builder settlement = null;
    Range previous = null;
    int bytes = 0;
    while (!partition.unsent.isEmpty() && ranges.size() < RANGES_MAX && bytes < REQUEST_BYTES_MAX) {
      Range range = partition.unsent.remove();
      // The ranges of an extension would share one outcome, so each gets its own settlement.
      if (previous == null
          || range.action.hasExtend()
          || range.first().leaseId != previous.last().leaseId
          || range.first().offset() < previous.last().offset()
          || !range.action.equals(previous.action)) {
        settlement = settle.addSettlementsBuilder().mergeFrom(range.action);
        settlement.setPartition(range.first().partition()).setLeaseId(range.first().leaseId);
        bytes += range.action.getSerializedSize();
      }
      settlement.addRanges(
          OffsetRange.newBuilder().setFirst(range.first().offset()).setLast(range.last().offset()));
      ranges.add(range);
      previous = range;
    }
    partition.inFlight++;
    unanswered.put(lastId, new Sent(partition, ranges, mayDefer ? now + DEFERRAL_MAX : now));
    return ConsumeRequest.newBuilder().setSettle(settle).build();
  }

  void answered(Settled settled, long now) {
    Sent sent = unanswered.remove(settled.getSettleId());
    if (sent == null) {
      return;
    }
    boolean wasBlocked =
        sent.partition().inFlight-- == PARTITION_IN_FLIGHT_MAX
            || unanswered.size() + 1 == IN_FLIGHT_MAX;
    for (int index = 0; index < sent.ranges().size(); index++) {
      Range range = sent.ranges().get(index);
      SettlementResult result = settled.getResults(index);
      switch (result.getOutcome()) {
        case SETTLEMENT_OUTCOME_SETTLED, SETTLEMENT_OUTCOME_ALREADY_SETTLED -> confirm(range);
        case SETTLEMENT_OUTCOME_LEASE_TOO_LONG -> confirm(range); // The former deadline holds.
        case SETTLEMENT_OUTCOME_UNSPECIFIED ->
            failed(sent.partition(), range, Errors.from(result.getError()), now);
        default -> lose(range);
      }
    }
    if (wasBlocked) {
      hurry();
    }
  }

  private void confirm(Range range) {
    for (LeasedRecord record : range.records) {
      if (!range.action.hasExtend()) {
        inbox.move(record, LeasedRecord.State.CONFIRMED);
      } else if (range.action.equals(record.extension)) {
        record.extension = null;
      }
    }
  }

  private void failed(Partition partition, Range range, QuorumqException error, long now) {
    if (error.isRetriable() || !error.isOutcomeKnown()) {
      partition.pausedUntil = now + error.retryAfter().map(Duration::toNanos).orElse(RESEND_DELAY);
      requeue(range, !error.isOutcomeKnown());
      wakeAt.accept(partition.pausedUntil);
    } else if (range.action.hasExtend()) {
      confirm(range); // The next renewal tries again.
    } else {
      // Without some settlement, the records would stay leased for as long as the session.
      lose(range);
      if (!range.action.hasRetry()) {
        Settlement retry = LeasedRecord.retryAction(error.getMessage());
        range.records.forEach(record -> enqueue(record, retry));
        hurry();
      }
    }
  }

  private void requeue(Range range, boolean mayHaveApplied) {
    for (LeasedRecord record : range.records) {
      if (!range.action.hasExtend()) {
        record.inDoubt |= mayHaveApplied;
        enqueue(record, range.action);
      } else if (record.isUnsettled() && range.action.equals(record.extension)) {
        enqueue(record, range.action); // An older extension could shorten a newer one.
      }
    }
  }

  private void lose(Range range) {
    for (LeasedRecord record : range.records) {
      if (range.action.hasExtend() && record.pledgedTo != null) {
        record.extension = null; // The commit of its transaction may have ended the lease.
      } else if (!range.action.hasExtend() || record.isUnsettled()) {
        // A settlement that followed a failed extension has an outcome of its own.
        lose(record);
      }
    }
  }

  private void lose(LeasedRecord record) {
    lostLeases += record.inDoubt || record.isFinished() ? 0 : 1;
    inbox.move(record, LeasedRecord.State.LOST);
  }

  /** Returns the number of records whose lease has ended since the previous call. */
  long takeLostLeases() {
    long count = lostLeases;
    lostLeases = 0;
    return count;
  }

  /** Returns for how long the reply to the oldest unanswered request has been due. */
  long oldestRequestAge(long now) {
    return unanswered.isEmpty() ? 0 : now - unanswered.firstEntry().getValue().dueAt();
  }

  /** Returns whether some partition is slow to confirm settlements, or has refused them. */
  boolean isDelayed(long now) {
    return oldestRequestAge(now) > RESEND_DELAY / 2
        || partitions.values().stream().anyMatch(partition -> partition.pausedUntil > now);
  }

  @Override
  void beginStream(OpenSession.Builder open) {
    unanswered.values().forEach(sent -> sent.ranges().forEach(range -> requeue(range, true)));
    unanswered.clear();
    partitions.values().forEach(partition -> partition.inFlight = 0);
    open.addAllLastLeaseIds(received().getLastLeaseIdsList());
  }

  /** Returns the last lease that has arrived from each partition. */
  ReceivedLeases received() {
    ReceivedLeases.Builder leases = ReceivedLeases.newBuilder();
    partitions.forEach((number, partition) -> {
      if (partition.lastLeaseId != 0) {
        leases.addLastLeaseIdsBuilder().setPartition(number).setLeaseId(partition.lastLeaseId);
      }
    });
    return leases.build();
  }

  @Override
  void sessionLost() {
    leased.stream()
        .filter(LeasedRecord::isUnsettled)
        .forEach(record -> inbox.move(record, LeasedRecord.State.LOST));
    // Lease ids start again in a partition that was recovered without its majority.
    partitions.values().forEach(partition -> partition.lastLeaseId = 0);
  }

  @Override
  void abandon() {
    beginStream(OpenSession.newBuilder());
    leased.forEach(record -> inbox.move(record, LeasedRecord.State.LOST));
    leased.clear();
    partitions.clear();
  }

  @Override
  boolean isIdle() {
    return inbox.count(LeasedRecord.State.SETTLING) == 0 || partitions.isEmpty();
  }
}
