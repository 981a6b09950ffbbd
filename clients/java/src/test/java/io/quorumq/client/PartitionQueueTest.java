package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.InvalidProtocolBufferException;
import io.quorumq.v1.Error;
import io.quorumq.v1.ProduceResponse;
import io.quorumq.v1.ProducerIdentity;
import io.quorumq.v1.Reason;
import io.quorumq.v1.RecordBatch;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;

class PartitionQueueTest {
  private static final int BYTES_MAX = 10_000;

  private final SendBuffer buffer = new SendBuffer(1 << 20, Runnable::run);
  private final PartitionQueue queue =
      new PartitionQueue(0, ProducerIdentity.newBuilder().setProducerId(7).build(), buffer);
  private final List<CompletableFuture<SendResult>> futures = new ArrayList<>();

  /** Adds a sealed batch with values of these sizes. */
  private void add(int... sizes) {
    Batch batch = buffer.newBatch(0);
    queue.begin(batch, 0);
    for (int size : sizes) {
      OutgoingRecord record = OutgoingRecord.of(new byte[size]);
      buffer.charge(batch.growth(record.size(), BYTES_MAX));
      futures.add(batch.add(record, record.size(), BYTES_MAX));
    }
    queue.seal();
  }

  private void locked(Runnable action) {
    synchronized (buffer) {
      action.run();
    }
  }

  private void store(Batch batch, long offset) {
    locked(() -> queue.stored(batch, ProduceResponse.newBuilder().setBaseOffset(offset).build()));
  }

  private QuorumqException failure(int index) {
    return (QuorumqException) futures.get(index).handle((result, error) -> error).getNow(null);
  }

  private static QuorumqException gap(long expected) {
    return Errors.from(
        Error.newBuilder()
            .setReason(Reason.REASON_SEQUENCE_GAP)
            .setOutcomeKnown(true)
            .setExpectedSequence(expected)
            .build());
  }

  @Test
  void resendsInOrderWithTheSameSequencesOnceAllAttemptsHaveEnded() {
    add(1, 1);
    add(1);
    Batch first = queue.send(0);
    Batch second = queue.send(0);
    queue.retry(first, true);
    assertEquals(Time.NEVER, queue.dueAt(16));
    queue.rejected(second, gap(0));
    assertSame(first, queue.send(1));
    assertEquals(0, queue.dueAt(16));
    assertSame(second, queue.send(1));
    assertEquals(List.of(0L, 2L), List.of(first.baseSequence, second.baseSequence));
  }

  @Test
  void gapAtTheFirstBatchIsPermanent() {
    add(1);
    queue.rejected(queue.send(0), gap(0));
    assertInstanceOf(ProducerFailedException.class, queue.rejection());
  }

  @Test
  void rejectedBatchFailsAloneAndLaterOnesAreRenumbered() {
    add(1, 1);
    add(1);
    Batch first = queue.send(0);
    Batch second = queue.send(0);
    queue.rejected(first, Errors.rejected("QUOTA", "full"));
    queue.rejected(second, gap(0));
    assertTrue(queue.takeBack());
    locked(() -> queue.removeRejected(BYTES_MAX, BYTES_MAX));
    assertEquals("QUOTA", failure(1).reason());
    assertSame(second, queue.send(1));
    assertEquals(0, second.baseSequence);
  }

  @Test
  void batchInDoubtIsNeverRenumbered() {
    add(1);
    queue.retry(queue.send(0), true);
    queue.rejected(queue.send(1), Errors.rejected("QUOTA", "full"));
    assertFalse(queue.takeBack());
    locked(queue::failFirst);
    assertFalse(failure(0).isOutcomeKnown());
  }

  @Test
  void splitFailsOnlyTheOversizedRecordAndFreesAllMemory() throws InvalidProtocolBufferException {
    add(10, 11, 900, 12);
    queue.rejected(queue.send(0), Errors.rejected("RECORD_TOO_LARGE", "too large"));
    queue.takeBack();
    locked(() -> queue.removeRejected(500, 500));
    Batch first = queue.send(1);
    Batch second = queue.send(1);
    RecordBatch sent = RecordBatch.parseFrom(second.toMessage(Compression.NONE).toByteString());
    assertEquals(12, sent.getRecords().getRecords(0).getValue().size());
    assertEquals(2, second.baseSequence);
    store(first, 40);
    store(second, 42);
    assertEquals(41, futures.get(1).join().offset());
    assertEquals("RECORD_TOO_LARGE", failure(2).reason());
    assertEquals(42, futures.get(3).join().offset());
    assertTrue(buffer.hasRoom(1 << 20));
  }

  @Test
  void timeoutFreesTheBufferButKeepsTheBatchInDoubt() {
    add(1);
    add(1);
    Batch doubtful = queue.send(0);
    queue.retry(doubtful, true);
    locked(() -> queue.expire(1, () -> Errors.rejected("DELIVERY_TIMEOUT", "late")));
    assertFalse(failure(0).isOutcomeKnown());
    assertTrue(failure(1).isOutcomeKnown());
    assertTrue(buffer.hasRoom(1 << 20));
    assertSame(doubtful, queue.send(2));
  }

  @Test
  void abortTellsSentRecordsFromUnsentOnes() {
    add(1);
    add(1);
    queue.send(0);
    locked(() -> queue.abort(Errors.rejected("PRODUCER_FENCED", "fenced")));
    assertEquals("OUTCOME_UNKNOWN", failure(0).reason());
    assertEquals("NOT_SENT", failure(1).reason());
  }
}
