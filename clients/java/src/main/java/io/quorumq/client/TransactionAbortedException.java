package io.quorumq.client;

import io.quorumq.v1.Error;
import io.quorumq.v1.Reason;
import java.util.Set;

/**
 * Nothing of the transaction takes effect, now or later. {@link #isRetriable} says whether a new
 * transaction may succeed.
 */
public final class TransactionAbortedException extends QuorumqException {
  private static final long serialVersionUID = 1;
  private static final String REASON = "TRANSACTION_ABORTED";
  private static final Set<String> PASSING =
      Set.of(
          "TRANSACTION_TIMED_OUT",
          "OPERATION_CONFLICT",
          "PRODUCER_EXPIRED",
          "TRANSACTION_NOT_OPEN",
          "TRANSACTION_NOT_FOUND",
          "STALE_PARTITIONS",
          "BATCH_TOO_LARGE");

  private final String abortReason;

  TransactionAbortedException(Error details) {
    this(details, Errors.name(details.getCause(), details.getCauseValue()));
  }

  private TransactionAbortedException(Error details, String abortReason) {
    super(REASON, details);
    this.abortReason = abortReason;
  }

  /** Returns the exception of a transaction that this failure has ended. */
  static TransactionAbortedException by(QuorumqException cause) {
    Error.Builder details = cause.details().toBuilder().setOutcomeKnown(true);
    String abortReason = cause.reason();
    if (cause instanceof TransactionAbortedException reported) {
      abortReason = reported.abortReason;
    } else {
      details.setMessage("the transaction is aborted: " + cause.getMessage());
    }
    details.setReason(Reason.REASON_TRANSACTION_ABORTED).setRetriable(mayPass(abortReason));
    return new TransactionAbortedException(details.build(), abortReason);
  }

  private static boolean mayPass(String reason) {
    QuorumqException kind = Errors.rejected(reason, "");
    return PASSING.contains(reason)
        || kind instanceof UnavailableException
        || (kind instanceof ResourceExhaustedException && !kind.is("QUOTA"))
        || kind instanceof OutcomeUnknownException
        || kind instanceof LeaseLostException
        || kind instanceof SessionLostException;
  }

  /**
   * Returns the reason of the failure that aborted the transaction, such as {@code LEASE_LOST}, or
   * {@code UNSPECIFIED} if its program or an operator did.
   */
  public String abortReason() {
    return abortReason;
  }

  @Override
  QuorumqException copy() {
    return new TransactionAbortedException(details(), abortReason);
  }
}
