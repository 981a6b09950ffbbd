package io.quorumq.client;

import io.quorumq.v1.ProduceResponse;
import io.quorumq.v1.ProduceResult;
import java.time.Instant;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Consumer;

/**
 * Accounts for the batches of a producer from their creation until their futures are complete. Its
 * monitor guards all state of the producer.
 */
final class SendBuffer {
  final Callbacks callbacks;

  private final long capacity;
  private final Set<Batch> unresolved = new HashSet<>();
  private long used;
  private long lastNumber;
  private QuorumqException firstFailure;
  private long failedRecords;

  SendBuffer(long capacity, Executor threads) {
    this.capacity = capacity;
    callbacks = new Callbacks(threads);
  }

  /** Returns whether the memory is available. An empty buffer takes a record of any size. */
  boolean hasRoom(long memory) {
    return used == 0 || used + memory <= capacity;
  }

  void charge(long memory) {
    used += memory;
  }

  Batch newBatch(long now) {
    Batch batch = new Batch(++lastNumber, now);
    register(batch);
    return batch;
  }

  private void register(Batch batch) {
    unresolved.add(batch);
    used += batch.memory();
  }

  void replace(Batch batch, Collection<Batch> pieces) {
    unresolved.remove(batch);
    used -= batch.memory();
    pieces.forEach(this::register);
  }

  void stored(Batch batch, ProduceResponse response) {
    if (batch.isResolved()) {
      return;
    }
    for (ProduceResult result : response.getResultsList()) {
      if (result.hasError()) {
        noteFailure(Errors.from(result.getError()), 1);
      }
    }
    resolve(batch, futures -> complete(futures, response));
  }

  private static void complete(List<CompletableFuture<SendResult>> futures, ProduceResponse batch) {
    Instant appendTime = Instant.ofEpochMilli(batch.getAppendTimeMs());
    for (int index = 0; index < futures.size(); index++) {
      if (batch.getResultsCount() > 0) {
        complete(futures.get(index), batch.getResults(index));
      } else {
        long offset = batch.getBaseOffset() + index;
        futures
            .get(index)
            .complete(
                new SendResult(batch.getPartition(), offset, appendTime, batch.getDuplicate()));
      }
    }
  }

  private static void complete(CompletableFuture<SendResult> future, ProduceResult result) {
    if (result.hasError()) {
      future.completeExceptionally(Errors.from(result.getError()));
    } else {
      Instant appendTime = Instant.ofEpochMilli(result.getAppendTimeMs());
      future.complete(
          new SendResult(
              result.getPartition(), result.getOffset(), appendTime, result.getDuplicate()));
    }
  }

  void failed(Batch batch, QuorumqException error) {
    if (!batch.isResolved()) {
      noteFailure(error, batch.count());
      resolve(batch, futures -> futures.forEach(future -> future.completeExceptionally(error)));
    }
  }

  private void noteFailure(QuorumqException error, int records) {
    firstFailure = firstFailure == null ? error : firstFailure;
    failedRecords += records;
  }

  /** Frees the memory only after the callbacks, so that slow ones cause back-pressure. */
  private void resolve(Batch batch, Consumer<List<CompletableFuture<SendResult>>> completion) {
    List<CompletableFuture<SendResult>> futures = batch.takeFutures();
    long memory = batch.memory();
    unresolved.remove(batch);
    notifyAll();
    callbacks.execute(() -> {
      completion.accept(futures);
      synchronized (this) {
        used -= memory;
        notifyAll();
      }
    });
  }

  /** Waits until all current batches have an outcome, or until the deadline. */
  void awaitResolved(long deadline) {
    long last = lastNumber;
    while (hasUnresolved(last)) {
      if (!Time.await(this, deadline)) {
        return;
      }
    }
  }

  private boolean hasUnresolved(long last) {
    return unresolved.stream().anyMatch(batch -> batch.number <= last);
  }

  /** Returns the first failure since the previous call, or null. */
  QuorumqException takeFailure() {
    QuorumqException failure = firstFailure;
    firstFailure = null;
    failedRecords = 0;
    return failure;
  }

  /** Returns the number of records that are pending, or that failed since the last flush. */
  long unacknowledgedRecords() {
    return failedRecords + unresolved.stream().mapToLong(Batch::count).sum();
  }
}
