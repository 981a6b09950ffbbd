// Creates errors from reasons, protocol messages and gRPC statuses.

import { inspect } from "node:util";
import { fromBinary } from "@bufbuild/protobuf";
import { AnySchema, anyUnpack } from "@bufbuild/protobuf/wkt";
import { BinaryReader } from "@bufbuild/protobuf/wire";
import { status as Code, type StatusObject } from "@grpc/grpc-js";
import * as errors from "./errors.js";
import { type ErrorDetails, QuorumqError } from "./errors.js";
import { type Error as ErrorMessage, ErrorSchema, ReasonSchema } from "./gen/quorumq/v1/errors_pb.js";

const CLASSES: [typeof QuorumqError, RegExp][] = [
  [errors.UnavailableError, /^(NO_LEADER|NODE_DRAINING|DISK_FULL|NOT_LEADER|WRONG_CLUSTER|UNREACHABLE|TLS_MISMATCH)$/],
  [errors.UnavailableError, /^REMOTE_UNAVAILABLE$/],
  [errors.ResourceExhaustedError, /^(THROTTLED|WINDOW_EXCEEDED|DEDUP_FULL|QUOTA|BUFFER_FULL)$/],
  [errors.OutcomeUnknownError, /^(UNSPECIFIED|OUTCOME_UNKNOWN|CONNECTION_LOST|TIMEOUT)$/],
  [errors.DeliveryTimeoutError, /^DELIVERY_TIMEOUT$/],
  [errors.ClosedError, /^(CLOSED|NOT_SENT)$/],
  [errors.ProducerFailedError, /^(SEQUENCE_GAP|PRODUCER_FENCED|PRODUCER_EXPIRED)$/],
  [errors.SessionLostError, /^(STALE_GENERATION|SESSION_REPLACED|SESSION_EXPIRED)$/],
  [errors.LeaseLostError, /^LEASE_LOST$/],
  [errors.FailedPreconditionError, /^(STALE_PARTITIONS|TOPIC_REPLACED|EXPECTED_OFFSET|NOT_ENOUGH_NODES|READ_ONLY)$/],
  [errors.FailedPreconditionError, /^(OPERATION_CONFLICT|FAILED_PRECONDITION|TRANSACTION_(TIMED_OUT|NOT_OPEN))$/],
  [errors.TransactionAbortedError, /^TRANSACTION_ABORTED$/],
  [errors.AlreadyExistsError, /^ALREADY_EXISTS$/],
  [errors.NotFoundError, /NOT_FOUND$/],
  [errors.OffsetOutOfRangeError, /^OFFSET_OUT_OF_RANGE$/],
  [errors.InvalidRequestError, /^((RECORD|BATCH|REQUEST)_TOO_LARGE|(MALFORMED|EMPTY)_BATCH)$/],
  [errors.InvalidRequestError, /^BAD_(NAME|CONFIG|REQUEST)$/],
  [errors.FeatureNotEnabledError, /^FEATURE_NOT_ENABLED$/],
  [errors.UnauthenticatedError, /^UNAUTHENTICATED$/],
  [errors.PermissionDeniedError, /^PERMISSION_DENIED$/],
  [errors.CorruptError, /^CORRUPT$/],
  [errors.InternalError, /^INTERNAL$/],
  [errors.HandlerFailedError, /^HANDLER_FAILED$/],
  [errors.InvalidBodyError, /^INVALID_BODY$/],
];

/** After these causes of an abort, a new transaction may succeed. */
const PASSING_CLASSES = [
  errors.UnavailableError,
  errors.ResourceExhaustedError,
  errors.OutcomeUnknownError,
  errors.LeaseLostError,
  errors.SessionLostError,
];
const PASSING_REASONS = [
  "TRANSACTION_TIMED_OUT",
  "OPERATION_CONFLICT",
  "PRODUCER_EXPIRED",
  "TRANSACTION_NOT_OPEN",
  "TRANSACTION_NOT_FOUND",
  "STALE_PARTITIONS",
  "BATCH_TOO_LARGE",
];

/** Describes the status of a unary call that comes from gRPC or a proxy. Any other code means a lost connection. */
const BARE_STATUSES: Partial<Record<Code, ErrorDetails>> = {
  [Code.DEADLINE_EXCEEDED]: { reason: "TIMEOUT", outcomeKnown: false },
  [Code.INVALID_ARGUMENT]: { reason: "BAD_REQUEST" },
  [Code.NOT_FOUND]: { reason: "NOT_FOUND" },
  [Code.ALREADY_EXISTS]: { reason: "ALREADY_EXISTS" },
  [Code.FAILED_PRECONDITION]: { reason: "FAILED_PRECONDITION" },
  [Code.UNIMPLEMENTED]: { reason: "FEATURE_NOT_ENABLED" },
  [Code.UNAUTHENTICATED]: { reason: "UNAUTHENTICATED" },
  [Code.PERMISSION_DENIED]: { reason: "PERMISSION_DENIED" },
};

/**
 * A proxy such as nginx limits the body of a request, which for gRPC is a whole stream. It cuts a stream that exceeds
 * the limit with the status 413, or with a reset once the node has replied. gRPC reports both only as text.
 */
const HTTP_413 = /http.*status\D*413\b/i;
const RESET = /RST_STREAM(?!.*client error)|Stream closed with error code NGHTTP2_INTERNAL_ERROR/;

const notFromNodes = new WeakSet<QuorumqError>();

/** Returns an error of the class that belongs to `reason`. By default it is permanent and its outcome is known. */
export function failure(reason: string, message: string, details: Partial<ErrorDetails> = {}): QuorumqError {
  const ErrorClass = CLASSES.find(([, reasons]) => reasons.test(reason))?.[0] ?? QuorumqError;
  return new ErrorClass(message, { ...details, reason });
}

/** Returns the error for a request whose reply can no longer arrive. */
export function connectionLost(message: string): QuorumqError {
  return failure("CONNECTION_LOST", message, { outcomeKnown: false });
}

/** Returns a copy of `error` with some fields changed. */
export function amend(error: QuorumqError, changes: Partial<ErrorDetails> & { message?: string }): QuorumqError {
  const { retriable, outcomeKnown, retryAfterMs, violations } = error;
  const { message = error.message, ...details } = changes;
  const abortReason = error instanceof errors.TransactionAbortedError ? error.abortReason : undefined;
  return failure(error.reason, message, { retriable, outcomeKnown, retryAfterMs, violations, abortReason, ...details });
}

/** Returns the error of a transaction that `cause` has ended. */
export function abortedBy(cause: QuorumqError): errors.TransactionAbortedError {
  const isReported = cause instanceof errors.TransactionAbortedError;
  const abortReason = isReported ? cause.abortReason : cause.reason;
  const message = isReported ? cause.message : `the transaction is aborted: ${cause.reason}: ${cause.message}`;
  const kind = failure(abortReason, message);
  const mayPass = PASSING_CLASSES.some((passing) => kind instanceof passing) || PASSING_REASONS.includes(abortReason);
  const retriable = mayPass && abortReason !== "QUOTA";
  const details = { reason: "TRANSACTION_ABORTED", abortReason, retriable, violations: cause.violations };
  return new errors.TransactionAbortedError(message, details);
}

/** Returns whether a request that is safe to repeat may succeed later. A bug would only occur again. */
export function isTransient(error: QuorumqError): boolean {
  return error.retriable || error instanceof errors.OutcomeUnknownError;
}

/** Returns whether a topic was deleted. A new one of its name may exist. */
export function isTopicGone({ reason }: QuorumqError): boolean {
  return reason === "TOPIC_REPLACED" || reason === "TOPIC_NOT_FOUND";
}

/** Narrows a caught value to an error of the library, and rethrows anything else. */
export function expected(error: unknown): QuorumqError {
  if (error instanceof QuorumqError) return error;
  throw error;
}

/** Returns the message of anything that was thrown. */
export function messageOf(error: unknown): string {
  if (error instanceof Error) return error.message;
  return typeof error === "string" ? error : inspect(error);
}

/** Converts a node's error. `where` becomes a prefix of the message. */
export function fromMessage(error: ErrorMessage, where?: string): QuorumqError {
  const reason = reasonName(error.reason);
  return failure(reason, (where ? `${where}: ` : "") + (error.message || reason), {
    abortReason: reasonName(error.cause),
    retriable: error.retriable,
    outcomeKnown: error.outcomeKnown,
    retryAfterMs: error.retryAfterMs === undefined ? undefined : Number(error.retryAfterMs),
    violations: error.fieldViolations.map(({ field, description }) => ({ field, description })),
  });
}

function reasonName(reason: number): string {
  return ReasonSchema.values.find((value) => value.number === reason)?.localName ?? `REASON_${reason}`;
}

/** Returns an error if the details of a status tell of a proxy's status 413. */
export function tooLargeForProxy(details: string): QuorumqError | undefined {
  if (!HTTP_413.test(details)) return undefined;
  const remedy = "Raise its limit, such as nginx's client_max_body_size";
  return failure("REQUEST_TOO_LARGE", `a proxy rejects the request as too large (HTTP 413). ${remedy}`);
}

/** Returns whether a proxy's body limit may be what ended a stream. */
export function isCut({ reason, message }: QuorumqError): boolean {
  return reason === "CONNECTION_LOST" && (HTTP_413.test(message) || RESET.test(message));
}

/** Returns whether `fromStatus` had only a code from gRPC or a proxy to go by. */
export function isBare(error: QuorumqError): boolean {
  return notFromNodes.has(error);
}

/** Only a node can refuse a stream, because nobody else knows what the stream has done so far. */
function fromCode(code: Code, message: string, isStream: boolean): QuorumqError {
  if (isStream) return connectionLost(message);
  const bare = BARE_STATUSES[code];
  return tooLargeForProxy(message) ?? (bare ? failure(bare.reason, message, bare) : connectionLost(message));
}

/** Converts a failed call, using its status details, or else its trailers, or else its code. */
export function fromStatus({ code, details, metadata }: StatusObject, isStream: boolean): QuorumqError {
  const [packed] = metadata.get("grpc-status-details-bin");
  const error = packed instanceof Buffer ? unpackError(packed) : undefined;
  if (error) return fromMessage(error);
  const trailer = (name: string) => metadata.get(`quorumq-${name}`)[0]?.toString();
  const reason = trailer("reason");
  if (!reason) {
    const bare = fromCode(code, details || Code[code], isStream);
    notFromNodes.add(bare);
    return bare;
  }
  const retryAfter = trailer("retry-after-ms") ?? "";
  return failure(reason.replace(/^REASON_(?!\d)/, ""), details, {
    retriable: trailer("retriable") === "true",
    outcomeKnown: trailer("outcome") === "known",
    retryAfterMs: /^\d+$/.test(retryAfter) ? Number(retryAfter) : undefined,
  });
}

/** Finds the quorumq error among the details (field 3) of a serialised google.rpc.Status. */
function unpackError(status: Uint8Array): ErrorMessage | undefined {
  try {
    for (const reader = new BinaryReader(status); reader.pos < reader.len;) {
      const [field, type] = reader.tag();
      if (field !== 3) reader.skip(type);
      const error = field === 3 && anyUnpack(fromBinary(AnySchema, reader.bytes()), ErrorSchema);
      if (error) return error;
    }
  } catch {
    // A proxy may send details of its own. The trailers or the code still describe the failure.
  }
  return undefined;
}
