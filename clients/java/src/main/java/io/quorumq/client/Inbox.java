package io.quorumq.client;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.IntConsumer;

/**
 * Buffers the records and errors of a consumer and tracks the state of each record. Its monitor
 * guards all state of the consumer, and only threads that want a record wait on it.
 */
final class Inbox {
  /** Releasing a new delivery as expired could loop if its leader's clock is behind. */
  private static final long FRESH = 100 * Time.MILLISECOND;

  private static final int ERRORS_MAX = 1_000;

  /** These are separate, so that a listener can wait for a confirmation. */
  final Callbacks listeners;

  final Callbacks confirmations;

  private final Deque<LeasedRecord> records = new ArrayDeque<>();
  private final Deque<QuorumqException> errors = new ArrayDeque<>();
  private final int[] counts = new int[LeasedRecord.State.values().length];
  private long received;
  private long activeAt = Time.now();
  private int waiters;
  private int pendingListeners;
  private long brokerOffsetMs = Long.MIN_VALUE;
  private boolean stopped;
  private QuorumqException failure;
  private CompletableFuture<Void> change;

  Inbox(Executor threads) {
    listeners = new Callbacks(threads);
    confirmations = new Callbacks(threads);
  }

  int count(LeasedRecord.State state) {
    return counts[state.ordinal()];
  }

  int unsettled() {
    return count(LeasedRecord.State.BUFFERED) + count(LeasedRecord.State.HELD);
  }

  AdaptiveWindow.Load load() {
    return new AdaptiveWindow.Load(
        received, count(LeasedRecord.State.BUFFERED), count(LeasedRecord.State.HELD), waiters);
  }

  /** Returns how long the program has had records without taking, settling or wanting one. */
  long stuckFor(long now) {
    return waiters > 0 || activeAt == Time.NEVER ? 0 : now - activeAt;
  }

  /** Is called periodically, so that the hot paths need not read the clock. */
  void noteActivity(long now) {
    activeAt = activeAt == Time.NEVER || waiters > 0 ? now : activeAt;
  }

  void markActive() {
    activeAt = Time.NEVER;
  }

  boolean isStopped() {
    return stopped;
  }

  /** Returns why the consumer cannot continue, or null. */
  QuorumqException failure() {
    return failure;
  }

  /** Begins to track a record, which {@link #offer} then makes available. */
  void track(LeasedRecord record) {
    counts[record.state.ordinal()]++;
    received++;
  }

  void offer(LeasedRecord record, boolean first) {
    if (record.state != LeasedRecord.State.BUFFERED) {
      return;
    }
    if (stopped) {
      giveBack(record);
    } else if (first) {
      records.addFirst(record);
    } else {
      records.addLast(record);
    }
    if (records.size() <= waiters) {
      notify();
    }
  }

  void report(QuorumqException error) {
    if (errors.size() < ERRORS_MAX) {
      errors.add(error);
      notifyAll();
    }
  }

  /** Runs a listener, and hands out no record until it has returned. */
  void announce(IntConsumer listener, int partition) {
    pendingListeners++;
    listeners.execute(() -> {
      try {
        listener.accept(partition);
      } finally {
        synchronized (this) {
          pendingListeners--;
          notifyAll();
        }
      }
    });
  }

  /** Returns the next record, or null after the deadline or once the consumer has stopped. */
  LeasedRecord take(long deadline, Runnable onDemand) {
    markActive();
    while (!stopped) {
      if (!errors.isEmpty() || failure != null) {
        throw (errors.isEmpty() ? failure : errors.remove()).copy();
      }
      while (pendingListeners == 0 && !records.isEmpty()) {
        LeasedRecord record = records.remove();
        if (admit(record)) {
          return record;
        }
      }
      waiters++;
      try {
        onDemand.run();
        if (!Time.await(this, deadline)) {
          return null;
        }
      } finally {
        waiters--;
      }
    }
    return null;
  }

  /** Gives a record to the program, unless it was lost or has expired while it waited. */
  boolean admit(LeasedRecord record) {
    if (!record.isUnsettled()) {
      return false;
    }
    long now = Time.now();
    if (stopped || hasExpired(record, now)) {
      giveBack(record);
      return false;
    }
    record.takenAt = now;
    move(record, LeasedRecord.State.HELD);
    return true;
  }

  private boolean hasExpired(LeasedRecord record, long now) {
    return record.leaseId != 0
        && record.expiresAtMs() != 0
        && now - record.arrivedAt >= FRESH
        && record.expiresAtMs() <= now / Time.MILLISECOND + brokerOffsetMs
        // A dead letter keeps its expiry field, but the broker does not enforce it.
        && record.header("quorumq-dead-letter-reason").isEmpty();
  }

  /** Adopts the broker's time, so that expiry does not depend on this machine's wall clock. */
  void synchronizeClock(long brokerTimeMs) {
    if (brokerTimeMs != 0) {
      brokerOffsetMs = brokerTimeMs - Time.now() / Time.MILLISECOND;
    }
  }

  /** A stream's record needs no release, because the position stays in front of it. */
  private static void giveBack(LeasedRecord record) {
    if (record.leaseId != 0) {
      record.ledger.settle(record, LeasedRecord.RELEASE_UNSEEN);
    }
  }

  void releaseBuffered() {
    records.forEach(Inbox::giveBack);
    records.clear();
  }

  void dropLost() {
    records.removeIf(LeasedRecord::isFinished);
  }

  void stop() {
    stopped = true;
    releaseBuffered();
    notifyAll();
  }

  void fail(QuorumqException error) {
    failure = error;
    notifyAll();
  }

  /** Returns a future that completes, under the monitor, when some record changes its state. */
  CompletableFuture<Void> nextChange() {
    change = change == null ? new CompletableFuture<>() : change;
    return change.copy();
  }

  void move(LeasedRecord record, LeasedRecord.State state) {
    if (record.isFinished()) {
      return;
    }
    if (change != null) {
      change.complete(null);
      change = null;
    }
    counts[record.state.ordinal()]--;
    record.state = state;
    if (!record.isFinished()) {
      counts[state.ordinal()]++;
    } else if (record.confirmation != null) {
      confirmations.execute(completion(record));
    }
  }

  /** Returns a task that completes the confirmation of a finished record. */
  static Runnable completion(LeasedRecord record) {
    CompletableFuture<Void> future = record.confirmation;
    if (record.state == LeasedRecord.State.CONFIRMED) {
      return () -> future.complete(null);
    }
    QuorumqException lost =
        Errors.rejected("LEASE_LOST", record + " is no longer held, and may be delivered again")
            .withOutcomeKnown(!record.inDoubt);
    return () -> future.completeExceptionally(lost);
  }
}
