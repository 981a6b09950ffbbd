package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.quorumq.v1.Acknowledge;
import io.quorumq.v1.DeadLetter;
import io.quorumq.v1.Release;
import io.quorumq.v1.Retry;
import io.quorumq.v1.Settlement;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/**
 * A record that a consumer holds until it is settled. Settlements do not block, and only the first
 * one counts. Use {@link #confirmation} to learn the outcome.
 */
public final class LeasedRecord extends StoredRecord {
  static final Settlement ACK =
      Settlement.newBuilder().setAck(Acknowledge.getDefaultInstance()).build();
  static final Settlement RELEASE =
      Settlement.newBuilder().setRelease(Release.getDefaultInstance()).build();

  /** Releases a record that the program has not received, which therefore uses no attempt. */
  static final Settlement RELEASE_UNSEEN =
      Settlement.newBuilder().setRelease(Release.newBuilder().setUndelivered(true)).build();

  private static final int REASON_BYTES_MAX = 1_000;

  /** A record only moves forward through these states, and can skip any of them. */
  enum State {
    BUFFERED,
    HELD,
    SETTLING,
    CONFIRMED,
    LOST
  }

  /** Names the lease in a queue, and is 0 in a stream. */
  final long leaseId;

  final long arrivedAt;
  final Ledger ledger;
  private final int deliveryCount;
  private final int failedAttempts;

  // The monitor of the consumer's inbox guards the remaining fields.
  State state = State.BUFFERED;
  long takenAt;

  /** When the lease ends by the local clock, and the extension that is under way, if any. */
  long leaseEndsAt;

  Settlement extension;

  /** Whether a settlement that was sent without a reply may have taken effect. */
  boolean inDoubt;

  /** The first settlement, or null. */
  Settlement settlement;

  CompletableFuture<Void> confirmation;

  /** The transaction that settles the record, if any. */
  TransactionInputs pledgedTo;

  LeasedRecord(
      StoredRecord stored,
      Ledger ledger,
      long leaseId,
      int deliveryCount,
      int failedAttempts,
      long now) {
    super(stored);
    this.ledger = ledger;
    this.leaseId = leaseId;
    this.deliveryCount = deliveryCount;
    this.failedAttempts = failedAttempts;
    arrivedAt = now;
  }

  /** Returns how often the record was delivered, including this time. */
  public int deliveryCount() {
    return deliveryCount;
  }

  /** Returns how often its processing has failed. */
  public int failedAttempts() {
    return failedAttempts;
  }

  /** Marks the record as processed. */
  public void ack() {
    ledger.settle(this, ACK);
  }

  /** Makes the record available again without counting a failure. */
  public void release() {
    ledger.settle(this, RELEASE);
  }

  /** Counts a failure and redelivers the record after the subscription's backoff. */
  public void retry(String reason) {
    ledger.settle(this, retryAction(reason));
  }

  /** Counts a failure and redelivers the record after this delay. */
  public void retry(String reason, Duration delay) {
    Settlement.Builder action = retryAction(reason).toBuilder();
    action
        .getRetryBuilder()
        .setDelayMs(Arguments.within("delay", delay, Duration.ZERO, Arguments.YEAR).toMillis());
    ledger.settle(this, action.build());
  }

  /**
   * Makes the record a dead letter, with up to 100 more headers of 32,000 bytes in all. A stream
   * subscription without a dead-letter topic retries it instead.
   */
  public void deadLetter(String reason, RecordHeader... headers) {
    DeadLetter.Builder letter = DeadLetter.newBuilder();
    Stream.of(headers).map(RecordHeader::outgoing).forEach(letter::addHeaders);
    Arguments.require(
        headers.length <= 100 && letter.build().getSerializedSize() <= 32_000,
        "a dead letter gets at most 100 headers of 32000 bytes together");
    giveUp(letter.setReason(cut(reason)));
  }

  /**
   * Removes the record from its queue for good, without making it a dead letter.
   *
   * @throws FeatureNotEnabledException in a stream subscription
   */
  public void discard() {
    if (leaseId == 0) {
      throw Errors.rejected(
          "FEATURE_NOT_ENABLED", "a stream subscription cannot discard a record: acknowledge it");
    }
    giveUp(DeadLetter.newBuilder().setDiscard(true));
  }

  private void giveUp(DeadLetter.Builder letter) {
    ledger.settle(this, Settlement.newBuilder().setDeadLetter(letter).build());
  }

  /**
   * Makes the lease of this record last for 1 second to 12 hours from now. This has no effect on a
   * lease that lasts as long as the session.
   */
  public void extend(Duration lease) {
    ledger.extend(this, Arguments.lease(lease));
  }

  /**
   * Sends the record's settlement without delay, and returns a future that completes when it is
   * durable. It fails with {@link LeaseLostException} if the consumer no longer held the record.
   */
  public CompletableFuture<Void> confirmation() {
    return ledger.confirmation(this);
  }

  Settlement settlement() {
    synchronized (ledger.inbox) {
      return settlement;
    }
  }

  boolean isUnsettled() {
    return state == State.BUFFERED || state == State.HELD;
  }

  boolean isFinished() {
    return state == State.CONFIRMED || state == State.LOST;
  }

  static Settlement retryAction(String reason) {
    return Settlement.newBuilder().setRetry(Retry.newBuilder().setReason(cut(reason))).build();
  }

  /** Cuts a reason to the size that nodes accept, at a character boundary. */
  static String cut(String reason) {
    byte[] bytes = Objects.requireNonNullElse(reason, "").getBytes(UTF_8);
    int end = Math.min(bytes.length, REASON_BYTES_MAX);
    while (end < bytes.length && (bytes[end] & 0xC0) == 0x80) {
      end--;
    }
    return new String(bytes, 0, end, UTF_8);
  }
}
