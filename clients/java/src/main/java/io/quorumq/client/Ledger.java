package io.quorumq.client;

import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.Settlement;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.LongConsumer;

/**
 * Turns the settlements of a consumer into requests, and their replies into confirmations. Except
 * for the entry points of {@link LeasedRecord}, callers hold the monitor of the inbox.
 */
abstract class Ledger {
  /** A partition that could not take a request is left alone for this long. */
  static final long RESEND_DELAY = 500 * Time.MILLISECOND;

  /** A settlement waits this long for others, unless the flow of records depends on it. */
  private static final long LINGER = 10 * Time.MILLISECOND;

  private static final int SMALL_WINDOW = 32;

  /** What a transaction needs from the consumer of its records. */
  interface Origin {
    /** Returns the names and ids of the topic and the subscription. */
    OpenSession identity();

    void fail(QuorumqException error);
  }

  final Inbox inbox;

  /** Is called with the time at which requests should be collected, or 0 for at once. */
  final LongConsumer wakeAt;

  /** The program has begun to wait for replies since requests were last collected. */
  boolean awaited;

  Origin origin;
  int window;
  private int unsent;
  private boolean urgent;

  Ledger(Inbox inbox, LongConsumer wakeAt) {
    this.inbox = inbox;
    this.wakeAt = wakeAt;
  }

  final void settle(LeasedRecord record, Settlement action) {
    synchronized (inbox) {
      if (!record.isUnsettled() || record.pledgedTo != null) {
        return;
      }
      if (record.state == LeasedRecord.State.HELD) {
        inbox.markActive();
      }
      inbox.move(record, LeasedRecord.State.SETTLING);
      record.settlement = action;
      enqueue(record, action);
      unsent++;
      awaited |= record.confirmation != null;
      // Settling each small delivery at once would keep the window split into small deliveries.
      boolean last = inbox.unsettled() == 0 && inbox.count(LeasedRecord.State.SETTLING) <= unsent;
      if (last || window <= SMALL_WINDOW || 2 * unsent >= window || record.confirmation != null) {
        hurry();
      } else if (unsent == 1) {
        wakeAt.accept(Time.now() + LINGER);
      }
    }
  }

  final CompletableFuture<Void> confirmation(LeasedRecord record) {
    synchronized (inbox) {
      if (record.confirmation == null) {
        record.confirmation = new CompletableFuture<>();
        if (record.isFinished()) {
          Inbox.completion(record).run(); // The new future has no dependent actions yet.
        } else {
          awaited = true;
          hurry();
        }
      }
      return record.confirmation;
    }
  }

  final void hurry() {
    if (!urgent) {
      urgent = true;
      wakeAt.accept(0);
    }
  }

  /** Passes on all requests that can be sent now. */
  final void collect(Consumer<ConsumeRequest> send, long now) {
    unsent = 0;
    urgent = false;
    sendDue(send, now);
    awaited = false;
  }

  /** Notes the first settlement of a record. */
  abstract void enqueue(LeasedRecord record, Settlement action);

  abstract void extend(LeasedRecord record, Duration lease);

  abstract void sendDue(Consumer<ConsumeRequest> send, long now);

  /** Prepares to repeat what the previous stream left unanswered, and says what had arrived. */
  abstract void beginStream(OpenSession.Builder open);

  /** Gives up the records that others may receive now that the session has ended. */
  abstract void sessionLost();

  /** Gives up all records, because no more replies will arrive. */
  abstract void abandon();

  /** Returns whether all that the program has settled is confirmed. */
  abstract boolean isIdle();
}
