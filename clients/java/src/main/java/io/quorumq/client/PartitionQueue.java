package io.quorumq.client;

import io.quorumq.v1.ProduceResponse;
import io.quorumq.v1.ProducerIdentity;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * The batches of one partition and the rules for their order and sequences. It does no I/O.
 *
 * <p>A batch gets its sequence when it is first sent, and keeps it while any copy may be stored.
 * After a failure, nothing is sent until every attempt in flight has ended; then the batches are
 * resent in order. Records with dedup ids have queues of their own, without sequences.
 */
final class PartitionQueue {
  /** A batch that has room waits this long for the reply to its predecessor (Nagle's algorithm). */
  private static final long REPLY_AWAITED = 5 * Time.MILLISECOND;

  final int partition;

  /** The producer's id and epoch with the next sequence, or null for records with dedup ids. */
  private ProducerIdentity identity;

  private final SendBuffer buffer;
  private final Deque<Batch> sent = new ArrayDeque<>();
  private final Deque<Batch> sealed = new ArrayDeque<>();
  private Batch open;
  private long openDueAt;
  private int inFlight;
  private int passingBytes = BodyLimit.PASSING_BYTES;
  private boolean draining;
  private QuorumqException firstLoss;

  PartitionQueue(int partition, ProducerIdentity identity, SendBuffer buffer) {
    this.partition = partition;
    this.identity = identity;
    this.buffer = buffer;
  }

  /** Returns the batch that takes records, or null. */
  Batch open() {
    return open;
  }

  void begin(Batch batch, long dueAt) {
    seal();
    open = batch;
    openDueAt = dueAt;
  }

  void seal() {
    if (open != null) {
      sealed.add(open);
      open = null;
    }
  }

  /** All records of a batch share the time limit of the first, so it must not stay open long. */
  void sealIfOverdue(long dueBefore) {
    if (open != null && Math.max(openDueAt, open.createdAt) < dueBefore) {
      seal();
    }
  }

  void endLinger() {
    openDueAt = 0;
  }

  int backlog() {
    return sent.size() + sealed.size();
  }

  boolean isEmpty() {
    return open == null && backlog() == 0;
  }

  int inFlight() {
    return inFlight;
  }

  /** Returns when the oldest batch in flight was sent. */
  long waitingSince() {
    for (Batch batch : sent) {
      if (batch.inFlight) {
        return batch.sentAt;
      }
    }
    return Time.NEVER;
  }

  /** Returns when the next batch may be sent, provided that no reply arrives before. */
  long dueAt(int inFlightMax) {
    if (inFlight >= inFlightMax) {
      return Time.NEVER;
    }
    if (inFlight < sent.size()) {
      Batch retry = firstWaiting();
      return retry.rejection != null || (draining && inFlight > 0) ? Time.NEVER : 0;
    }
    if (!sealed.isEmpty()) {
      return 0;
    }
    if (open == null) {
      return Time.NEVER;
    }
    return sent.isEmpty() ? openDueAt : Math.max(openDueAt, sent.getLast().sentAt + REPLY_AWAITED);
  }

  private Batch firstWaiting() {
    return sent.stream().filter(batch -> !batch.inFlight).findFirst().orElseThrow();
  }

  /** Returns the batch that is due, and marks it as in flight. */
  Batch send(long now) {
    Batch batch = inFlight < sent.size() ? firstWaiting() : numberNext();
    batch.inFlight = true;
    batch.stale = false;
    batch.rejection = null;
    batch.sentAt = now;
    batch.wasFirst = batch == sent.getFirst();
    inFlight++;
    draining = false;
    return batch;
  }

  private Batch numberNext() {
    if (sealed.isEmpty()) {
      seal();
    }
    Batch batch = sealed.remove();
    if (identity != null) {
      batch.baseSequence = identity.getBaseSequence();
      identity = identityAt(batch.baseSequence + batch.count());
    }
    sent.add(batch);
    return batch;
  }

  /** Returns the identity with this sequence, or null if the queue has none. */
  ProducerIdentity identityAt(long sequence) {
    return identity == null ? null : identity.toBuilder().setBaseSequence(sequence).build();
  }

  /** Continues under a new identity. No batch may have a sequence of the old one. */
  void renew(ProducerIdentity renewed) {
    identity = renewed;
  }

  void stored(Batch batch, ProduceResponse response) {
    inFlight--;
    sent.remove(batch);
    passingBytes = Math.max(passingBytes, batch.size());
    buffer.stored(batch, response);
  }

  /** Ends an attempt that did not succeed. */
  void retry(Batch batch, boolean mayBeStored) {
    batch.inFlight = false;
    batch.inDoubt |= mayBeStored;
    inFlight--;
    draining = true;
  }

  /** Returns whether a proxy's body limit may be too low for the batch that is due. */
  boolean nextGoesAlone() {
    Batch next = inFlight < sent.size() ? firstWaiting() : sealed.isEmpty() ? open : sealed.peek();
    return next.wasCut || next.size() > passingBytes;
  }

  /** Returns whether only one batch has sequences, and may be stored under them. */
  boolean isBlockedByOneBatch() {
    return identity != null && sent.size() == 1 && sent.getFirst().inDoubt;
  }

  /**
   * Ends an attempt with STALE_PARTITIONS. A partition looks for repeats first, so no copy of the
   * batch or of a later sequence is stored, or ever will be. Dedup ids have results of their own.
   * Those that are stored must stay in the partition that knows them.
   */
  void stale(Batch batch, ProduceResponse response) {
    retry(batch, false);
    if (identity != null) {
      sent.forEach(other -> other.inDoubt &= other.baseSequence < batch.baseSequence);
    }
    batch.stale = true;
    batch.inDoubt = false;
    for (int index = 0; index < response.getResultsCount(); index++) {
      if (!response.getResults(index).hasError()) {
        batch.inDoubt = true;
        batch.pinned.set(index);
      }
    }
  }

  /** Returns whether it is unknown which records earlier attempts have stored. */
  boolean hasDoubt() {
    return Stream.concat(sent.stream(), sealed.stream()).anyMatch(one -> one.inDoubt && !one.stale);
  }

  /** Returns the first error with which records of this queue have failed, or null. */
  QuorumqException firstLoss() {
    return firstLoss;
  }

  boolean hasIdentity() {
    return identity != null;
  }

  /** Empties a queue that has nothing in flight or in doubt, and frees its sequences. */
  List<Batch> takeAll() {
    takeBack();
    seal();
    List<Batch> batches = List.copyOf(sealed);
    sealed.clear();
    return batches;
  }

  /** Appends a batch that takes no more records. */
  void addSealed(Batch batch) {
    sealed.add(batch);
  }

  /** Ends an attempt that a node has rejected for good. */
  void rejected(Batch batch, QuorumqException error) {
    retry(batch, !error.isOutcomeKnown());
    // A gap is expected behind a batch that failed, and closes when that batch is resent.
    boolean gapWillClose =
        error.is("SEQUENCE_GAP")
            && !batch.wasFirst
            && error.details().hasExpectedSequence()
            && error.details().getExpectedSequence() <= batch.baseSequence;
    if (!gapWillClose) {
      batch.rejection = error;
    }
  }

  /** Returns the rejection that blocks the queue, once nothing before or behind it is in flight. */
  QuorumqException rejection() {
    return inFlight == 0 && !sent.isEmpty() ? sent.getFirst().rejection : null;
  }

  /**
   * Makes all sent batches unsent and frees their sequences. Returns false, and changes nothing, if
   * a copy with one of those sequences may be stored.
   */
  boolean takeBack() {
    if (inFlight > 0 || (identity != null && sent.stream().anyMatch(batch -> batch.inDoubt))) {
      return false;
    }
    if (!sent.isEmpty()) {
      identity = identityAt(sent.getFirst().baseSequence);
    }
    while (!sent.isEmpty()) {
      Batch batch = sent.removeLast();
      if (!batch.isResolved()) {
        sealed.addFirst(batch);
      }
    }
    return true;
  }

  /**
   * After {@link #takeBack}, splits the batches that were too large and fails other rejected ones.
   */
  void removeRejected(int batchBytesMax, int recordBytesMax) {
    for (int left = sealed.size(); left > 0; left--) {
      Batch batch = sealed.remove();
      QuorumqException error = batch.rejection;
      if (error != null
          && error.reason().endsWith("_TOO_LARGE")
          && batch.count() > 1
          && !batch.inDoubt) {
        // The known limits may be outdated, so the pieces are smaller than the batch in any case.
        List<Batch> pieces = batch.split(Math.min(batchBytesMax, batch.size() / 2), recordBytesMax);
        buffer.replace(batch, pieces);
        pieces.forEach(this::keepUnlessRejected);
      } else {
        keepUnlessRejected(batch);
      }
    }
  }

  private void keepUnlessRejected(Batch batch) {
    if (batch.rejection == null || batch.rejection.is("PRODUCER_EXPIRED")) {
      batch.rejection = null;
      sealed.add(batch);
    } else {
      fail(batch, batch.rejection);
    }
  }

  /**
   * Fails the records of batches created before the given time. Those that may be stored are still
   * resent, because later sequences cannot be stored without them.
   */
  void expire(long createdBefore, Supplier<QuorumqException> timeout) {
    if (open != null && open.createdAt < createdBefore) {
      seal();
    }
    if (!sent.isEmpty() && sent.getFirst().createdAt < createdBefore && rejection() == null) {
      takeBack();
    }
    for (Batch batch : sent) {
      if (batch.createdAt < createdBefore && !batch.isResolved()) {
        report(batch, timeout.get().withOutcomeKnown(false));
      }
    }
    while (!sealed.isEmpty() && sealed.getFirst().createdAt < createdBefore) {
      fail(sealed.remove(), timeout.get());
    }
  }

  /** Fails the rejected batch at the head of the queue, without freeing its sequences. */
  void failFirst() {
    Batch batch = sent.remove();
    fail(batch, batch.rejection);
  }

  /** Fails all batches because the producer has stopped. */
  void abort(QuorumqException cause) {
    seal();
    boolean keepsClass =
        cause instanceof UnauthenticatedException || cause instanceof PermissionDeniedException;
    String message = "given up: " + cause.getMessage();
    for (Batch batch : Stream.concat(sent.stream(), sealed.stream()).toList()) {
      batch.inDoubt |= batch.inFlight;
      if (keepsClass) {
        fail(batch, cause);
      } else {
        fail(batch, Errors.rejected(batch.inDoubt ? "OUTCOME_UNKNOWN" : "NOT_SENT", message));
      }
    }
    sent.clear();
    sealed.clear();
    inFlight = 0;
  }

  private void fail(Batch batch, QuorumqException error) {
    report(batch, error.withOutcomeKnown(!batch.inDoubt));
  }

  private void report(Batch batch, QuorumqException error) {
    if (firstLoss == null) {
      firstLoss = error;
    }
    buffer.failed(batch, error);
  }
}
