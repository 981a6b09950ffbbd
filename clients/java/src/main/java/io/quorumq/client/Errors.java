package io.quorumq.client;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import io.quorumq.v1.Error;
import io.quorumq.v1.Reason;
import io.quorumq.v1.RecordSkipped;
import java.util.Objects;

/** Creates exceptions from reasons, error messages and gRPC statuses. */
final class Errors {
  private Errors() {}

  /** Returns a permanent failure of a request that had no effect. */
  static QuorumqException rejected(String reason, String message) {
    return create(reason, message, false, true);
  }

  /** Returns a failure of a request that had no effect and may be sent again. */
  static QuorumqException retriable(String reason, String message) {
    return create(reason, message, true, true);
  }

  /** Returns a failure of a request that may have taken effect. */
  static QuorumqException inDoubt(String reason, String message) {
    return create(reason, message, false, false);
  }

  static QuorumqException closed(String what) {
    return rejected("CLOSED", what + " is closed");
  }

  /** Returns the kind and the text of an error, for a dead letter, a requester or a span. */
  static String describe(Throwable error) {
    if (error instanceof InvalidBodyException invalid) {
      return "InvalidBody: " + invalid.details().getMessage();
    }
    String kind = error.getClass().getSimpleName();
    return error.getMessage() == null ? kind : kind + ": " + error.getMessage();
  }

  static QuorumqException from(Error error) {
    return create(name(error.getReason(), error.getReasonValue()), error);
  }

  static String name(Reason reason, int number) {
    return reason == Reason.UNRECOGNIZED
        ? "REASON_" + number
        : reason.name().substring("REASON_".length());
  }

  static QuorumqException from(RecordSkipped skipped) {
    String place = "partition " + skipped.getPartition() + ", offset " + skipped.getOffset();
    return from(skipped.getError()).withContext(place);
  }

  /** Returns a node's error from the status details or else the trailers, or null. */
  static QuorumqException reported(Status status, Metadata trailers) {
    Error details = details(status, trailers);
    if (details != null) {
      return from(details);
    }
    String reason = trailer(trailers, "quorumq-reason");
    if (reason.isEmpty()) {
      return null;
    }
    Error.Builder error =
        Error.newBuilder()
            .setMessage(description(status))
            .setRetriable(trailer(trailers, "quorumq-retriable").equals("true"))
            .setOutcomeKnown(trailer(trailers, "quorumq-outcome").equals("known"));
    String retryAfter = trailer(trailers, "quorumq-retry-after-ms");
    if (retryAfter.matches("\\d{1,15}")) {
      error.setRetryAfterMs(Long.parseLong(retryAfter));
    }
    return create(reason, error.build());
  }

  /**
   * Interprets a status that comes from gRPC or a proxy. Only a node can refuse a stream, because
   * nobody else knows what the stream has done so far.
   */
  static QuorumqException from(String endpoint, Status status, boolean isStream) {
    // An error page may follow the first line.
    String message = endpoint + ": " + description(status).lines().findFirst().orElse("");
    if (isStream) {
      return inDoubt("CONNECTION_LOST", message);
    }
    if (BodyLimit.isExceeded(message)) {
      return BodyLimit.error(endpoint);
    }
    return switch (status.getCode()) {
      case DEADLINE_EXCEEDED -> inDoubt("TIMEOUT", message);
      case INVALID_ARGUMENT -> rejected("BAD_REQUEST", message);
      case UNIMPLEMENTED -> rejected("FEATURE_NOT_ENABLED", message);
      case UNAUTHENTICATED, PERMISSION_DENIED, ALREADY_EXISTS, NOT_FOUND, FAILED_PRECONDITION ->
          rejected(status.getCode().name(), message);
      default -> inDoubt("CONNECTION_LOST", message);
    };
  }

  private static String description(Status status) {
    return Objects.requireNonNullElse(status.getDescription(), status.getCode().name());
  }

  private static String trailer(Metadata trailers, String name) {
    String value = trailers.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
    return value == null ? "" : value;
  }

  private static Error details(Status status, Metadata trailers) {
    try {
      for (Any detail : StatusProto.fromStatusAndTrailers(status, trailers).getDetailsList()) {
        if (detail.is(Error.class)) {
          return detail.unpack(Error.class);
        }
      }
      return null;
    } catch (InvalidProtocolBufferException | IllegalArgumentException fromProxy) {
      return null;
    }
  }

  private static QuorumqException create(
      String reason, String message, boolean retriable, boolean outcomeKnown) {
    Error.Builder error = Error.newBuilder().setMessage(message);
    return create(reason, error.setRetriable(retriable).setOutcomeKnown(outcomeKnown).build());
  }

  static QuorumqException create(String reason, Error details) {
    return switch (reason) {
      case "NO_LEADER",
          "NODE_DRAINING",
          "DISK_FULL",
          "REMOTE_UNAVAILABLE",
          "NOT_LEADER",
          "WRONG_CLUSTER",
          "UNREACHABLE",
          "TLS_MISMATCH" ->
          new UnavailableException(reason, details);
      case "THROTTLED", "WINDOW_EXCEEDED", "DEDUP_FULL", "QUOTA", "BUFFER_FULL" ->
          new ResourceExhaustedException(reason, details);
      case "UNSPECIFIED", "OUTCOME_UNKNOWN", "CONNECTION_LOST", "TIMEOUT" ->
          new OutcomeUnknownException(reason, details);
      case "DELIVERY_TIMEOUT" -> new DeliveryTimeoutException(reason, details);
      case "CLOSED", "NOT_SENT" -> new ClosedException(reason, details);
      case "SEQUENCE_GAP", "PRODUCER_FENCED", "PRODUCER_EXPIRED" ->
          new ProducerFailedException(reason, details);
      case "STALE_GENERATION", "SESSION_REPLACED", "SESSION_EXPIRED" ->
          new SessionLostException(reason, details);
      case "LEASE_LOST" -> new LeaseLostException(reason, details);
      case "FAILED_PRECONDITION",
          "STALE_PARTITIONS",
          "TOPIC_REPLACED",
          "EXPECTED_OFFSET",
          "NOT_ENOUGH_NODES",
          "TRANSACTION_TIMED_OUT",
          "TRANSACTION_NOT_OPEN",
          "READ_ONLY",
          "OPERATION_CONFLICT" ->
          new FailedPreconditionException(reason, details);
      case "TRANSACTION_ABORTED" -> new TransactionAbortedException(details);
      case "ALREADY_EXISTS" -> new AlreadyExistsException(reason, details);
      case "OFFSET_OUT_OF_RANGE" -> new OffsetOutOfRangeException(reason, details);
      default -> refusal(reason, details);
    };
  }

  /** Covers the reasons that concern the request or its caller, and those without a class. */
  private static QuorumqException refusal(String reason, Error details) {
    return switch (reason) {
      case "RECORD_TOO_LARGE",
          "BATCH_TOO_LARGE",
          "REQUEST_TOO_LARGE",
          "MALFORMED_BATCH",
          "EMPTY_BATCH",
          "BAD_NAME",
          "BAD_CONFIG",
          "BAD_REQUEST" ->
          new InvalidRequestException(reason, details);
      case "FEATURE_NOT_ENABLED" -> new FeatureNotEnabledException(reason, details);
      case "UNAUTHENTICATED" -> new UnauthenticatedException(reason, details);
      case "PERMISSION_DENIED" -> new PermissionDeniedException(reason, details);
      case "HANDLER_FAILED" -> new HandlerFailedException(reason, details);
      case "INVALID_BODY" -> new InvalidBodyException(reason, details);
      case "CORRUPT" -> new CorruptException(reason, details);
      case "INTERNAL" -> new InternalException(reason, details);
      default ->
          reason.endsWith("NOT_FOUND")
              ? new NotFoundException(reason, details)
              : new QuorumqException(reason, details);
    };
  }
}
