package io.quorumq.client;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.SequencedMap;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;

/**
 * Sends single records through one producer for each topic, so that concurrent calls share batches.
 *
 * <p>Each caller learns the outcome of its own record. A producer that no caller uses therefore has
 * nothing to flush or to report, and can be aborted at any time.
 */
final class SharedProducers {
  /** Each producer keeps a stream to the leaders of its topic. */
  private static final int IDLE_MAX = 256;

  private final Cluster cluster;
  private final Resources resources;

  /** The least recently used comes first. This object's monitor guards it and its entries. */
  private final SequencedMap<String, Shared> producers = new LinkedHashMap<>();

  private int callers;
  private boolean closed;

  private static final class Shared {
    final String topic;
    final CompletableFuture<RecordProducer> opening;
    int callers;

    /** Whether a caller has stopped waiting for a record that the producer is still sending. */
    boolean hasAbandonedRecord;

    Shared(String topic, CompletableFuture<RecordProducer> opening) {
      this.topic = topic;
      this.opening = opening;
    }

    void abort() {
      opening.thenAccept(RecordProducer::abort);
    }
  }

  SharedProducers(Cluster cluster, Resources resources) {
    this.cluster = cluster;
    this.resources = resources;
  }

  /** Returns when the record is stored. Throws DeliveryTimeoutException at the deadline. */
  SendResult send(String topic, OutgoingRecord record, long deadline) {
    OutgoingRecord encoded = cluster.values.encode(record);
    return cluster.telemetry == null
        ? deliver(topic, encoded, deadline)
        : cluster.telemetry.send(topic, encoded, traced -> deliver(topic, traced, deadline));
  }

  private SendResult deliver(String topic, OutgoingRecord record, long deadline) {
    SendResult result = attempt(topic, record, deadline, true);
    return result != null ? result : attempt(topic, record, deadline, false);
  }

  /**
   * With {@code mayRepeat}, returns null if the record was not stored and a new producer might
   * succeed. An older one may have failed, or may know a former topic of this name.
   */
  private SendResult attempt(
      String topic, OutgoingRecord record, long deadline, boolean mayRepeat) {
    Shared shared = acquire(topic);
    boolean isReused = shared.opening.isDone();
    CompletableFuture<SendResult> stored = null;
    try {
      RecordProducer producer = awaitOpen(shared, deadline);
      try {
        stored = producer.enqueue(record, deadline);
        return awaitStored(shared, stored, deadline);
      } catch (QuorumqException e) {
        boolean isOutdated = producer.hasStopped() || (isReused && stored == null);
        if (isOutdated && !(e instanceof DeliveryTimeoutException)) {
          retire(shared);
          if (mayRepeat && e.isOutcomeKnown()) {
            return null;
          }
        }
        throw e;
      }
    } finally {
      release(shared, stored != null && !stored.isDone());
    }
  }

  private RecordProducer awaitOpen(Shared shared, long deadline) {
    try {
      if (Time.awaitDone(shared.opening, deadline)) {
        return Time.await(shared.opening);
      }
    } catch (QuorumqException e) {
      retire(shared);
      throw e.withOutcomeKnown(true); // The record has not been sent.
    }
    throw timeout(shared.topic, null);
  }

  private SendResult awaitStored(
      Shared shared, CompletableFuture<SendResult> stored, long deadline) {
    if (stored != null && Time.awaitDone(stored, deadline)) {
      return Time.await(stored);
    }
    QuorumqException timeout = timeout(shared.topic, shared.opening.join().lastFailure());
    if (stored == null) { // The buffer had no room.
      throw timeout;
    }
    if (!abortIfAlone(shared)) {
      throw timeout.withOutcomeKnown(false);
    }
    try {
      return Time.await(stored); // The abort tells whether a node may have stored the record.
    } catch (QuorumqException e) {
      throw timeout.withOutcomeKnown(e.isOutcomeKnown());
    }
  }

  private static QuorumqException timeout(String topic, QuorumqException lastFailure) {
    String message = "the record for " + topic + " was not acknowledged in time";
    String cause =
        lastFailure == null ? "" : "; the last attempt failed: " + lastFailure.getMessage();
    return Errors.rejected("DELIVERY_TIMEOUT", message + cause);
  }

  private synchronized Shared acquire(String topic) {
    if (closed) {
      throw Errors.closed("the client");
    }
    Shared shared = producers.get(topic);
    if (shared == null || shared.opening.isCompletedExceptionally()) {
      var options = new RecordProducer.Builder(cluster, resources, topic).linger(Duration.ZERO);
      shared =
          new Shared(topic, CompletableFuture.supplyAsync(options::create, cluster.loop.workers));
    }
    producers.putLast(topic, shared);
    shared.callers++;
    callers++;
    return shared;
  }

  private synchronized boolean abortIfAlone(Shared shared) {
    if (shared.callers == 1) {
      retire(shared);
      shared.abort();
    }
    return shared.callers == 1;
  }

  /** Gives later calls a new producer. The last caller of this one aborts it. */
  private synchronized void retire(Shared shared) {
    producers.remove(shared.topic, shared);
  }

  private synchronized void release(Shared shared, boolean abandonsRecord) {
    shared.hasAbandonedRecord |= abandonsRecord;
    boolean isRetired = producers.get(shared.topic) != shared;
    if (--shared.callers == 0 && (isRetired || shared.hasAbandonedRecord)) {
      retire(shared);
      shared.abort();
    }
    if (producers.size() > IDLE_MAX) {
      evictIdle();
    }
    if (--callers == 0) {
      notifyAll();
    }
  }

  private void evictIdle() {
    List<Shared> idle = producers.values().stream().filter(one -> one.callers == 0).toList();
    for (Shared shared : idle.subList(0, Math.max(0, idle.size() - IDLE_MAX))) {
      retire(shared);
      shared.abort();
    }
  }

  /** Refuses further records, and waits for the calls that have begun unless it is interrupted. */
  synchronized void close() {
    closed = true;
    try {
      while (callers > 0) {
        Time.await(this, Time.NEVER);
      }
    } catch (CancellationException interrupted) {
      // The abort tells the remaining callers.
    }
    producers.values().forEach(Shared::abort);
    producers.clear();
  }
}
