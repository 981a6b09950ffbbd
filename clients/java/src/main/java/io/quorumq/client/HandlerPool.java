package io.quorumq.client;

import com.google.protobuf.ByteString;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.atomic.AtomicInteger;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Runs a handler on several threads, and in order for each key. A thread that gets a record whose
 * key is busy leaves it to the thread that has the key, so a hot key occupies only one.
 */
final class HandlerPool {
  private static final Logger LOG = LoggerFactory.getLogger(RecordConsumer.class);
  private static final long WATCH_INTERVAL = 100 * Time.MILLISECOND;

  final CompletableFuture<Void> finished = new CompletableFuture<>();

  private final Session session;
  private final Inbox inbox;
  private final RecordHandler handler;
  private final long maxProcessing;
  private final List<Worker> workers = new ArrayList<>();
  private final AtomicInteger running;
  private volatile boolean cancelled;

  /** The records that wait behind each busy key. The monitor of the inbox guards them. */
  private final Map<ByteString, Deque<LeasedRecord>> busyKeys = new HashMap<>();

  HandlerPool(Session session, RecordHandler handler, int concurrency, long maxProcessing) {
    this.session = session;
    this.handler = handler;
    this.maxProcessing = maxProcessing;
    inbox = session.inbox;
    running = new AtomicInteger(concurrency);
    ThreadFactory threads = Loop.daemons("quorumq-handler");
    for (int index = 0; index < concurrency; index++) {
      workers.add(new Worker(threads));
    }
  }

  /** Runs the workers, and uses the calling thread to interrupt those that take too long. */
  void run() {
    workers.forEach(worker -> worker.thread.start());
    while (!finished.isDone()) {
      Time.awaitQuietly(finished, Time.now() + WATCH_INTERVAL);
      if (Thread.currentThread().isInterrupted()) {
        cancel();
        throw Time.interrupted();
      }
      workers.forEach(worker -> worker.interruptIfStartedBefore(Time.now() - maxProcessing));
    }
  }

  /** Stops the consumer and interrupts the handlers, whose failures then count as releases. */
  void cancel() {
    cancelled = true;
    session.stop();
    workers.forEach(worker -> worker.interruptIfStartedBefore(Time.NEVER));
  }

  boolean isCancelled() {
    return cancelled;
  }

  boolean isCurrentThread() {
    return workers.stream().anyMatch(worker -> worker.thread == Thread.currentThread());
  }

  /** Returns the next record of the key that the caller has, or else one whose key is free. */
  private LeasedRecord next(LeasedRecord previous) {
    synchronized (inbox) {
      if (previous != null && previous.record.hasKey()) {
        Deque<LeasedRecord> waiting = busyKeys.get(previous.record.getKey());
        while (!waiting.isEmpty()) {
          LeasedRecord record = waiting.remove();
          if (inbox.admit(record)) {
            return record;
          }
        }
        busyKeys.remove(previous.record.getKey());
      }
      LeasedRecord record = take();
      while (record != null && !claimKey(record)) {
        record = take();
      }
      return record;
    }
  }

  private boolean claimKey(LeasedRecord record) {
    Deque<LeasedRecord> waiting =
        record.record.hasKey()
            ? busyKeys.putIfAbsent(record.record.getKey(), new ArrayDeque<>(1))
            : null;
    if (waiting != null) {
      waiting.add(record);
    }
    return waiting == null;
  }

  private LeasedRecord take() {
    while (inbox.failure() == null) {
      try {
        return session.take(Time.NEVER);
      } catch (QuorumqException e) {
        LOG.warn("The {} reported: {}", session.name(), e.getMessage());
      } catch (CancellationException strayInterrupt) {
        Thread.interrupted();
      }
    }
    return null;
  }

  private final class Worker {
    final Thread thread;
    private long startedAt = Time.NEVER;

    Worker(ThreadFactory threads) {
      thread = threads.newThread(this::work);
    }

    private void work() {
      try {
        for (LeasedRecord record = next(null); record != null; record = next(record)) {
          handle(record);
        }
      } finally {
        if (running.decrementAndGet() == 0) {
          finished.complete(null);
        }
      }
    }

    private void handle(LeasedRecord record) {
      setStartedAt(Time.now());
      try {
        handler.handle(record);
        record.ack();
      } catch (Throwable e) { // An Error of one job must not end the worker either.
        if (cancelled) {
          record.release();
        } else {
          record.retry(e.toString());
          LOG.warn("The handler of the {} failed at {}", session.name(), record, e);
        }
      } finally {
        setStartedAt(Time.NEVER);
        Thread.interrupted(); // An interrupt was meant for this record only.
      }
    }

    private synchronized void setStartedAt(long time) {
      startedAt = time;
    }

    synchronized void interruptIfStartedBefore(long time) {
      if (startedAt < time) {
        startedAt = Time.NEVER;
        thread.interrupt();
      }
    }
  }
}
