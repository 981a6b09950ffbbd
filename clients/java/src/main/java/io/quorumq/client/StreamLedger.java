package io.quorumq.client;

import io.quorumq.v1.Assigned;
import io.quorumq.v1.CommitPosition;
import io.quorumq.v1.CommitResult;
import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.Settlement;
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
import java.util.function.IntConsumer;
import java.util.function.LongConsumer;
import java.util.function.Predicate;

/** Tracks the partitions of a stream subscription, and commits each up to its first open record. */
final class StreamLedger extends Ledger {
  static final long RETRY_DELAY_MS = 1_000;

  private static final class Assignment {
    final long generation;

    /** The records that are not acknowledged, and those that await their commit, by offset. */
    final NavigableMap<Long, LeasedRecord> open = new TreeMap<>();

    final NavigableMap<Long, LeasedRecord> acked = new TreeMap<>();
    long nextOffset;
    long committed;

    /** The offset after the last batch that could not be decoded. */
    long unreadableEnd;

    /** The highest position that was sent on the current stream, and on any stream. */
    long sent;

    long everSent;
    long pausedUntil;

    /** What waits for the end of the pause after a rewind, or null. */
    List<LeasedRecord> withheld;

    /** When the latest retry is due, before which a rewind delivers nothing. */
    long resumeAt;

    /** Whether a transaction has acknowledged one of its records. */
    boolean transactional;

    /** Whether the node of the current stream has confirmed the assignment. */
    boolean confirmed = true;

    Assignment(Assigned event) {
      generation = event.getGeneration();
      nextOffset = event.getPosition();
      committed = nextOffset;
      sent = nextOffset;
    }

    /** Returns whether committing the delivery would skip records that could not be decoded. */
    boolean isBlocked(Delivery delivery) {
      return nextOffset < unreadableEnd && unreadableEnd <= delivery.getBaseOffset();
    }

    long reached() {
      return open.isEmpty() ? nextOffset : open.firstKey();
    }
  }

  private final Loop loop;
  private final IntConsumer onAssigned;
  private final IntConsumer onRevoked;
  private final Map<Integer, Assignment> assignments = new HashMap<>();

  /** A reply does not name its generation, so the commits of each partition are kept in order. */
  private final Map<Integer, Deque<Assignment>> unanswered = new HashMap<>();

  StreamLedger(
      Inbox inbox, LongConsumer wakeAt, Loop loop, IntConsumer onAssigned, IntConsumer onRevoked) {
    super(inbox, wakeAt);
    this.loop = loop;
    this.onAssigned = onAssigned;
    this.onRevoked = onRevoked;
  }

  Set<Integer> partitions() {
    return assignments.keySet();
  }

  /** With an unchanged generation nobody else had the partition, so its records stay valid. */
  void assigned(Assigned event) {
    Assignment known = assignments.get(event.getPartition());
    if (known != null && known.generation == event.getGeneration()) {
      known.confirmed = true;
      return;
    }
    revoked(event.getPartition());
    assignments.put(event.getPartition(), new Assignment(event));
    inbox.announce(onAssigned, event.getPartition());
  }

  void revoked(int partition) {
    Assignment assignment = assignments.remove(partition);
    if (assignment == null) {
      return;
    }
    for (var records : List.of(assignment.acked, assignment.open)) {
      for (LeasedRecord record : records.values()) {
        record.inDoubt |= record.offset() < assignment.everSent;
        inbox.move(record, LeasedRecord.State.LOST);
      }
    }
    inbox.dropLost();
    inbox.announce(onRevoked, partition);
  }

  /** Returns the assignment that takes the delivery, or null if it must be ignored. */
  private Assignment recipientOf(Delivery delivery) {
    Assignment assignment = assignments.get(delivery.getPartition());
    boolean isCurrent = assignment != null && assignment.generation == delivery.getGeneration();
    return isCurrent && !assignment.isBlocked(delivery) && !inbox.isStopped() ? assignment : null;
  }

  /** Keeps the position in front of a batch that could not be decoded. */
  void stopBefore(Delivery delivery) {
    Assignment assignment = recipientOf(delivery);
    if (assignment != null && assignment.nextOffset < delivery.getNextOffset()) {
      assignment.unreadableEnd = delivery.getNextOffset();
    }
  }

  void deliver(Delivery delivery, List<StoredRecord> records, long now) {
    Assignment assignment = recipientOf(delivery);
    if (assignment == null) {
      return;
    }
    for (StoredRecord stored : records) {
      if (stored.offset() >= assignment.nextOffset && stored.offset() < delivery.getNextOffset()) {
        LeasedRecord record = new LeasedRecord(stored, this, 0, 1, 0, now);
        assignment.open.put(record.offset(), record);
        inbox.track(record);
        if (assignment.withheld == null) {
          inbox.offer(record, false);
        } else {
          assignment.withheld.add(record);
        }
      }
    }
    assignment.nextOffset = Math.max(assignment.nextOffset, delivery.getNextOffset());
    if (assignment.open.isEmpty()) {
      hurry();
    }
  }

  @Override
  void enqueue(LeasedRecord record, Settlement action) {
    Assignment assignment = assignments.get(record.partition());
    if (action.hasAck()) {
      assignment.open.remove(record.offset());
      assignment.acked.put(record.offset(), record);
      return;
    }
    long delayMs = action.getRetry().hasDelayMs() ? action.getRetry().getDelayMs() : RETRY_DELAY_MS;
    long delay = action.hasRetry() ? delayMs * Time.MILLISECOND : 0;
    inbox.move(record, LeasedRecord.State.CONFIRMED);
    if (assignment.transactional) { // The transactions of later records could only wait for it.
      rewind(record, delay, other -> action.hasRetry() && other == record);
      return;
    }
    // The broker knows only positions, so the consumer redelivers the record itself.
    int failures = record.failedAttempts() + (action.hasRetry() ? 1 : 0);
    var again = new LeasedRecord(record, this, 0, record.deliveryCount() + 1, failures, Time.now());
    assignment.open.put(record.offset(), again);
    inbox.track(again);
    if (!action.hasRetry()) {
      inbox.offer(again, true);
      return;
    }
    assignment.resumeAt = Math.max(assignment.resumeAt, Time.now() + delay);
    loop.schedule(
        delay,
        () -> {
          synchronized (inbox) {
            inbox.offer(again, true);
          }
        });
  }

  void markTransactional(int partition) {
    assignments.get(partition).transactional = true;
  }

  /** Returns an earlier record that neither is acknowledged nor shares the transaction, or null. */
  LeasedRecord openBefore(LeasedRecord record) {
    return assignments.get(record.partition()).open.headMap(record.offset()).values().stream()
        .filter(earlier -> earlier.pledgedTo != record.pledgedTo)
        .findFirst()
        .orElse(null);
  }

  CommitPosition positionAfter(LeasedRecord record) {
    return CommitPosition.newBuilder()
        .setPartition(record.partition())
        .setGeneration(assignments.get(record.partition()).generation)
        .setPosition(record.offset() + 1)
        .build();
  }

  /**
   * Pauses a partition, and then delivers it again in order from a record on. The earlier
   * deliveries of these records are lost.
   */
  void rewind(LeasedRecord first, long delay, Predicate<LeasedRecord> hasFailed) {
    Assignment assignment = assignments.get(first.partition());
    Map<Long, LeasedRecord> acked = assignment.acked.tailMap(first.offset());
    assignment.open.putAll(acked);
    acked.clear();
    assignment.withheld = new ArrayList<>();
    for (var entry : assignment.open.tailMap(first.offset()).entrySet()) {
      LeasedRecord old = entry.getValue();
      int deliveries = old.deliveryCount() + (old.state == LeasedRecord.State.BUFFERED ? 0 : 1);
      int failures = old.failedAttempts() + (hasFailed.test(old) ? 1 : 0);
      var again = new LeasedRecord(old, this, 0, deliveries, failures, Time.now());
      entry.setValue(again);
      assignment.withheld.add(again);
      inbox.track(again);
      old.inDoubt = false;
      inbox.move(old, LeasedRecord.State.LOST);
    }
    inbox.dropLost();
    List<LeasedRecord> withheld = assignment.withheld;
    assignment.resumeAt = Math.max(assignment.resumeAt, Time.now() + delay);
    loop.schedule(assignment.resumeAt - Time.now(), () -> resume(assignment, withheld));
  }

  private void resume(Assignment assignment, List<LeasedRecord> withheld) {
    synchronized (inbox) {
      if (assignment.withheld == withheld) { // Otherwise, the partition was rewound again.
        withheld.forEach(record -> inbox.offer(record, false));
        assignment.withheld = null;
      }
    }
  }

  @Override
  void extend(LeasedRecord record, Duration lease) {
    // A stream's records are held for as long as their partition.
  }

  @Override
  void sendDue(Consumer<ConsumeRequest> send, long now) {
    assignments.forEach((partition, assignment) -> {
      long position = assignment.reached();
      if (position > assignment.sent && now < assignment.pausedUntil) {
        wakeAt.accept(assignment.pausedUntil);
      } else if (position > assignment.sent) {
        assignment.sent = position;
        assignment.everSent = Math.max(assignment.everSent, position);
        unanswered.computeIfAbsent(partition, key -> new ArrayDeque<>()).add(assignment);
        var commit = CommitPosition.newBuilder().setPartition(partition).setPosition(position);
        send.accept(
            ConsumeRequest.newBuilder()
                .setCommit(commit.setGeneration(assignment.generation))
                .build());
      }
    });
  }

  void committed(CommitResult result, long now) {
    Assignment assignment =
        unanswered.getOrDefault(result.getPartition(), new ArrayDeque<>()).poll();
    if (assignment == null || assignment != assignments.get(result.getPartition())) {
      return;
    }
    if (!result.hasError()) {
      assignment.committed = Math.max(assignment.committed, result.getPosition());
      Map<Long, LeasedRecord> covered = assignment.acked.headMap(assignment.committed);
      covered.values().forEach(record -> inbox.move(record, LeasedRecord.State.CONFIRMED));
      covered.clear();
    } else if (result.getError().getRetriable() || !result.getError().getOutcomeKnown()) {
      assignment.sent = assignment.committed;
      assignment.pausedUntil = now + RESEND_DELAY;
      wakeAt.accept(assignment.pausedUntil);
    } else {
      revoked(result.getPartition());
    }
  }

  /** Returns whether all commits were sent. The node completes them before it closes a session. */
  boolean isSent() {
    return assignments.values().stream().allMatch(one -> one.reached() <= one.sent);
  }

  /** A node gives back only those partitions of a closing session that it knows about. */
  boolean areAssignmentsConfirmed() {
    return assignments.values().stream().allMatch(assignment -> assignment.confirmed);
  }

  @Override
  void beginStream(OpenSession.Builder open) {
    unanswered.clear();
    assignments.forEach((partition, assignment) -> {
      assignment.sent = assignment.committed;
      assignment.confirmed = false;
      open.addLastOffsetsBuilder()
          .setPartition(partition)
          .setGeneration(assignment.generation)
          .setNextOffset(assignment.nextOffset);
    });
  }

  @Override
  void sessionLost() {
    List.copyOf(assignments.keySet()).forEach(this::revoked);
  }

  @Override
  void abandon() {
    sessionLost();
  }

  @Override
  boolean isIdle() {
    return assignments.values().stream().allMatch(one -> one.reached() <= one.committed);
  }
}
