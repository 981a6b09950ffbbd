package io.quorumq.client;

import io.quorumq.v1.Assigned;
import io.quorumq.v1.CommitPosition;
import io.quorumq.v1.CommitResult;
import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.DeliveryRange;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.RecordFailure;
import io.quorumq.v1.RecordFailures;
import io.quorumq.v1.Retry;
import io.quorumq.v1.Settlement;
import io.quorumq.v1.Verdict;
import io.quorumq.v1.Verdicts;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.IntConsumer;
import java.util.function.LongConsumer;
import java.util.stream.Gatherers;

/** Tracks the partitions of a stream subscription, and commits each up to its first open record. */
final class StreamLedger extends Ledger {
  static final long RETRY_DELAY_MS = 1_000;

  private static final DeliveryRange FIRST_DELIVERY =
      DeliveryRange.newBuilder().setDeliveryCount(1).build();

  /** Limits one request, because each report may have 32 KiB of headers. */
  private static final int REPORTS_MAX = 64;

  /**
   * Keeps a failed record back until the node says to retry or to skip it. A rewind may replace the
   * next delivery, {@code again}. The node's first verdict confirms the settlement of {@code
   * failed}, which is null after an aborted transaction.
   */
  private record Report(Settlement action, LeasedRecord again, LeasedRecord failed) {
    RecordFailure toProto() {
      return RecordFailure.newBuilder()
          .setOffset(again.offset())
          .setFailedAttempts(again.failedAttempts())
          .setSettlement(action)
          .build();
    }
  }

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

    /** Whether the delay of a rewind still runs. The pause also lasts while there are reports. */
    boolean delayed;

    final Map<Long, Report> reports = new HashMap<>();

    /** The reports that the current stream's node has yet to get, and those without any verdict. */
    final Set<Long> unsent = new TreeSet<>();

    final Set<Long> unanswered = new HashSet<>();
    boolean acceptsFailures;

    /** Whether a transaction has acknowledged one of its records. */
    boolean transactional;

    /** Whether the node of the current stream has confirmed the assignment. */
    boolean confirmed = true;

    Assignment(Assigned event) {
      generation = event.getGeneration();
      acceptsFailures = event.getAcceptsFailures();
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
      known.acceptsFailures = event.getAcceptsFailures();
      known.unsent.addAll(known.reports.keySet());
      hurry();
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
    for (Report report : assignment.reports.values()) {
      if (report.failed() != null) {
        report.failed().inDoubt = true;
        inbox.move(report.failed(), LeasedRecord.State.LOST);
      }
    }
    assignment.reports.clear();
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
    DeliveryRange counts = delivery.getRangesCount() > 0 ? delivery.getRanges(0) : FIRST_DELIVERY;
    for (StoredRecord stored : records) {
      if (stored.offset() >= assignment.nextOffset && stored.offset() < delivery.getNextOffset()) {
        var record =
            new LeasedRecord(
                stored, this, 0, counts.getDeliveryCount(), counts.getFailedAttempts(), now);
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
    // The consumer keeps the record after a release, a retry and a dead letter alike.
    boolean failed = !action.hasRelease();
    int failures = record.failedAttempts() + (failed ? 1 : 0);
    var again = new LeasedRecord(record, this, 0, record.deliveryCount() + 1, failures, Time.now());
    assignment.open.put(record.offset(), again);
    inbox.track(again);
    if (failed) {
      report(assignment, new Report(action, again, record));
    } else {
      inbox.move(record, LeasedRecord.State.CONFIRMED);
    }
    if (assignment.transactional) { // The transactions of later records could only wait for it.
      rewind(again, 0, other -> null);
    } else if (!failed) {
      inbox.offer(again, true);
    }
  }

  private void report(Assignment assignment, Report report) {
    long offset = report.again().offset();
    assignment.reports.put(offset, report);
    assignment.unsent.add(offset);
    assignment.unanswered.add(offset);
    hurry();
  }

  /** A node of release 0.9.0 accepts no reports, so the consumer then times the retries itself. */
  private void sendReports(int partition, Assignment assignment, Consumer<ConsumeRequest> send) {
    List<Report> reports = assignment.unsent.stream().map(assignment.reports::get).toList();
    assignment.unsent.clear();
    if (!assignment.acceptsFailures) {
      reports.forEach(report -> retryLater(assignment, report));
      return;
    }
    reports.stream()
        .map(Report::toProto)
        .gather(Gatherers.windowFixed(REPORTS_MAX))
        .forEach(some -> {
          var failures = RecordFailures.newBuilder().setPartition(partition).addAllFailures(some);
          send.accept(
              ConsumeRequest.newBuilder()
                  .setFailures(failures.setGeneration(assignment.generation))
                  .build());
        });
  }

  private void retryLater(Assignment assignment, Report report) {
    Retry retry = report.action().getRetry();
    long delayMs = retry.hasDelayMs() ? retry.getDelayMs() : RETRY_DELAY_MS;
    apply(assignment, report, Verdict.VERDICT_WAIT);
    loop.schedule(
        delayMs * Time.MILLISECOND,
        () -> {
          synchronized (inbox) {
            if (assignment.reports.get(report.again().offset()) == report) {
              apply(assignment, report, Verdict.VERDICT_RETRY);
            }
          }
        });
  }

  void verdicts(Verdicts event) {
    Assignment assignment = assignments.get(event.getPartition());
    if (assignment == null || assignment.generation != event.getGeneration()) {
      return;
    }
    for (long offset : event.getOffsetsList()) {
      Report report = assignment.reports.get(offset);
      if (report != null) {
        apply(assignment, report, event.getVerdict());
      }
    }
    hurry();
  }

  private void apply(Assignment assignment, Report report, Verdict verdict) {
    long offset = report.again().offset();
    assignment.unanswered.remove(offset);
    if (report.failed() != null) {
      inbox.move(report.failed(), LeasedRecord.State.CONFIRMED);
    }
    if (verdict != Verdict.VERDICT_RETRY && verdict != Verdict.VERDICT_SKIP) {
      return;
    }
    assignment.reports.remove(offset);
    assignment.unsent.remove(offset);
    if (verdict == Verdict.VERDICT_SKIP) {
      inbox.move(assignment.open.remove(offset), LeasedRecord.State.CONFIRMED);
    } else if (report.failed() != null) { // Otherwise, a rewind withholds the record.
      inbox.offer(report.again(), false); // Retries that went first could starve other partitions.
    }
    endPause(assignment);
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
   * deliveries of these records are lost. {@code failureOf} returns the retry for those that count
   * a failed attempt, and null for the others.
   */
  void rewind(LeasedRecord first, long delay, Function<LeasedRecord, Settlement> failureOf) {
    Assignment assignment = assignments.get(first.partition());
    Map<Long, LeasedRecord> acked = assignment.acked.tailMap(first.offset());
    assignment.open.putAll(acked);
    acked.clear();
    assignment.withheld = new ArrayList<>();
    for (var entry : assignment.open.tailMap(first.offset()).entrySet()) {
      LeasedRecord old = entry.getValue();
      int deliveries = old.deliveryCount() + (old.state == LeasedRecord.State.BUFFERED ? 0 : 1);
      Settlement failure = failureOf.apply(old);
      int failures = old.failedAttempts() + (failure == null ? 0 : 1);
      var again = new LeasedRecord(old, this, 0, deliveries, failures, Time.now());
      entry.setValue(again);
      assignment.withheld.add(again);
      inbox.track(again);
      if (failure != null) {
        report(assignment, new Report(failure, again, null));
      }
      old.inDoubt = false;
      inbox.move(old, LeasedRecord.State.LOST);
    }
    inbox.dropLost();
    List<LeasedRecord> withheld = assignment.withheld;
    assignment.delayed = true;
    loop.schedule(
        delay,
        () -> {
          synchronized (inbox) {
            if (assignment.withheld == withheld) { // Otherwise, the partition was rewound again.
              assignment.delayed = false;
              endPause(assignment);
            }
          }
        });
  }

  /** Delivers what a rewind has withheld, once its delay is over and no report awaits a verdict. */
  private void endPause(Assignment assignment) {
    if (assignment.withheld != null && !assignment.delayed && assignment.reports.isEmpty()) {
      assignment.withheld.forEach(record -> inbox.offer(record, false));
      assignment.withheld = null;
    }
  }

  @Override
  void extend(LeasedRecord record, Duration lease) {
    // A stream's records are held for as long as their partition.
  }

  @Override
  void sendDue(Consumer<ConsumeRequest> send, long now) {
    assignments.forEach((partition, assignment) -> {
      if (assignment.confirmed && !assignment.unsent.isEmpty()) {
        sendReports(partition, assignment, send);
      }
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

  /**
   * Returns whether all commits were sent, and no verdict can add to them. The node completes them
   * before it closes a session.
   */
  boolean isSent() {
    return assignments.values().stream()
        .allMatch(one -> one.reached() <= one.sent && (!one.confirmed || one.unanswered.isEmpty()));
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
    return assignments.values().stream()
        .allMatch(one -> one.reached() <= one.committed && one.unanswered.isEmpty());
  }
}
