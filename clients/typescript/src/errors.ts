/** The fields of an error besides its message. */
export interface ErrorDetails {
  reason: string;
  retriable?: boolean;
  outcomeKnown?: boolean;
  retryAfterMs?: number;
  violations?: readonly FieldViolation[];
  abortReason?: string;
}

/** A field of a request that a node rejected. */
export interface FieldViolation {
  /** The path of the field, such as `config.retention_ms`. */
  readonly field: string;
  /** What is wrong with it. */
  readonly description: string;
}

/** The base class of all errors except invalid arguments, which are a `TypeError` or a `RangeError`. */
export class QuorumqError extends Error {
  /** A name from errors.proto without its prefix, such as `NO_LEADER`, or one that the library defines. */
  readonly reason: string;
  /** Whether the same request may be sent again, after `retryAfterMs` if that is set. */
  readonly retriable: boolean;
  /** True if the request certainly had no effect. */
  readonly outcomeKnown: boolean;
  /** How long the node asked the client to wait. */
  readonly retryAfterMs: number | undefined;
  /** The fields of the request that are wrong, if the node named any. */
  readonly violations: readonly FieldViolation[];

  constructor(message: string, details: ErrorDetails) {
    super(message);
    this.name = new.target.name;
    this.reason = details.reason;
    this.retriable = details.retriable ?? false;
    this.outcomeKnown = details.outcomeKnown ?? true;
    this.retryAfterMs = details.retryAfterMs;
    this.violations = details.violations ?? [];
  }

  /** Returns the class, the reason and the message. */
  override toString(): string {
    return `${this.name} [${this.reason}]: ${this.message}`;
  }
}

/** No node or leader can serve the request now. */
export class UnavailableError extends QuorumqError {}
/** A quota, a rate limit or the producer's buffer is exhausted. */
export class ResourceExhaustedError extends QuorumqError {}
/** The request may or may not have taken effect. */
export class OutcomeUnknownError extends QuorumqError {}
/** A record was not acknowledged within the delivery timeout. It may be stored unless `outcomeKnown` is true. */
export class DeliveryTimeoutError extends QuorumqError {}
/** The object is closed, or a record was discarded before it was sent. */
export class ClosedError extends QuorumqError {}
/** The producer's identity no longer works, and the producer has stopped. */
export class ProducerFailedError extends QuorumqError {}
/** A consumer's session or partition assignment has ended. */
export class SessionLostError extends QuorumqError {}
/** The consumer no longer held the record, so it may be delivered again. */
export class LeaseLostError extends QuorumqError {}
/** Nothing of the transaction takes effect, now or later. `retriable` says whether a new transaction may succeed. */
export class TransactionAbortedError extends QuorumqError {
  /** The reason of the failure that aborted it, such as `LEASE_LOST`, or `UNSPECIFIED` if its program or an operator did. */
  readonly abortReason: string;

  constructor(message: string, details: ErrorDetails) {
    super(message, details);
    this.abortReason = details.abortReason ?? "UNSPECIFIED";
  }
}
/** The state of the cluster does not allow the request. */
export class FailedPreconditionError extends QuorumqError {}
/** The name is in use with other settings. */
export class AlreadyExistsError extends QuorumqError {}
/** The topic, partition, subscription or other object does not exist. */
export class NotFoundError extends QuorumqError {}
/** The offset is outside the partition. */
export class OffsetOutOfRangeError extends QuorumqError {}
/** The request is malformed or exceeds a size limit. */
export class InvalidRequestError extends QuorumqError {}
/** The cluster, topic or subscription does not support the request. */
export class FeatureNotEnabledError extends QuorumqError {}
/** The credentials are missing, wrong, expired or revoked. */
export class UnauthenticatedError extends QuorumqError {}
/** The caller lacks the right that the message names. */
export class PermissionDeniedError extends QuorumqError {}
/** Stored data is damaged or cannot be decoded. */
export class CorruptError extends QuorumqError {}
/** A node hit a bug. */
export class InternalError extends QuorumqError {}
/** The handler of a request has failed. The message is the responder's description of its error. */
export class HandlerFailedError extends QuorumqError {}
/** A body cannot be decoded to the type that the program expects. */
export class InvalidBodyError extends QuorumqError {}
