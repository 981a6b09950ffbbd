"""Every error of the library: one tree that knows its policy, mapped from the wire in one place.

    retriable       the very same request may be sent again
    outcome_known   True: certainly nothing was done; False: it may have been done
    retry_after_ms  not earlier than this; None: the caller's own backoff
    reason          a name of quorumq.v1.Reason without its prefix, or one of this library's own
    code            the gRPC code of the call that a node refuses so

The library retries by itself what may be retried, as long as the caller's time lasts; what a caller
sees is what could not be repaired.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import grpc

from quorumq.v1 import errors_pb2 as pb

Metadata = Sequence[tuple[str, str | bytes]]


class QuorumqError(Exception):
    """Base of all. `reason` etc. have the class's values unless the node told others."""

    reason = "UNSPECIFIED"
    code = grpc.StatusCode.UNKNOWN
    retriable = False
    outcome_known = False

    # What a node tells besides, where it belongs to the reason: see quorumq.v1.Error.
    leader: pb.Leader | None = None
    expected_sequence: int | None = None
    already_stored = False
    next_offset: int | None = None
    earliest_offset: int | None = None
    latest_offset: int | None = None
    limit: tuple[str, int] | None = None  # name, value
    feature = ""
    violations: tuple[tuple[str, str], ...] = ()  # field, what is wrong

    def __init__(
        self,
        message: str,
        *,
        reason: str | None = None,
        retriable: bool | None = None,
        outcome_known: bool | None = None,
        retry_after_ms: int | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        if reason is not None:
            self.reason = reason
        if retriable is not None:
            self.retriable = retriable
        if outcome_known is not None:
            self.outcome_known = outcome_known
        self.retry_after_ms = retry_after_ms

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}"


class _KnownError(QuorumqError):
    outcome_known = True


class Unavailable(_KnownError):
    """No leader, a draining node, a full disk: certainly not stored; later it may work."""

    reason = "UNAVAILABLE"
    code = grpc.StatusCode.ABORTED
    retriable = True


class Unreachable(Unavailable):
    """No connection could be made: the request was never sent."""

    reason = "UNREACHABLE"


class WrongCluster(Unreachable):
    """The address now belongs to another cluster than the one this client first connected to.
    Nothing was done there. If the cluster was replaced on purpose, create a new client."""

    reason = "WRONG_CLUSTER"


class TlsMismatch(Unreachable):
    """The TLS settings of the client and the node do not match. The message names the remedy."""

    reason = "TLS_MISMATCH"


class ResourceExhausted(_KnownError):
    """A bound is reached (THROTTLED, WINDOW_EXCEEDED, DEDUP_FULL): certainly not stored."""

    reason = "THROTTLED"
    code = grpc.StatusCode.ABORTED
    retriable = True


class QuotaReached(ResourceExhausted):
    """`limit` is reached, and stays so until something is deleted or the limit is raised."""

    reason = "QUOTA"
    code = grpc.StatusCode.RESOURCE_EXHAUSTED
    retriable = False


class BufferFull(ResourceExhausted):
    """`Producer.send` found its buffer full. Await `Producer.ready()` and send again."""

    reason = "BUFFER_FULL"


class OutcomeUnknown(QuorumqError):
    """It may or may not have been carried out."""

    reason = "OUTCOME_UNKNOWN"


class ConnectionLost(OutcomeUnknown):
    """The connection broke between the request and its answer."""

    reason = "CONNECTION_LOST"


class RequestTimeout(OutcomeUnknown):
    """No answer in time. `outcome_known` when it was certainly never sent or never stored."""

    reason = "TIMEOUT"


class DeliveryTimeout(RequestTimeout):
    """A record was not acknowledged within `delivery_timeout_ms`. With `outcome_known` it is not
    stored and never will be; without, it may be stored, now or later."""

    reason = "DELIVERY_TIMEOUT"


class TransactionOutcomeUnknown(OutcomeUnknown):
    """No node confirmed a commit in time. The transaction takes effect entirely or not at all."""


class NotSent(_KnownError):
    """Given up before it was ever sent, because its producer failed or was closed."""

    reason = "NOT_SENT"


class Closed(_KnownError):
    """The client, producer or reader was closed."""

    reason = "CLOSED"


class StalePartitions(_KnownError):
    """The keys were partitioned by an older slot map than the topic's."""

    reason = "STALE_PARTITIONS"
    code = grpc.StatusCode.FAILED_PRECONDITION


class FailedPrecondition(_KnownError):
    """The present state forbids it; sending the same again does not help."""

    reason = "FAILED_PRECONDITION"
    code = grpc.StatusCode.FAILED_PRECONDITION


class ProducerFailed(FailedPrecondition):
    """The producer's identity no longer works: it stops. Open another producer; what was in doubt
    stays in doubt, and a named one is told by OpenProducer what is stored."""


class SequenceGap(ProducerFailed):
    """The partition lacks, or already has, something before this batch; see `expected_sequence`."""

    reason = "SEQUENCE_GAP"


class ProducerFenced(ProducerFailed):
    """A newer process opened this producer name."""

    reason = "PRODUCER_FENCED"


class ProducerExpired(ProducerFailed):
    """The partition forgot this producer: it was idle for longer than producer_expiry_ms."""

    reason = "PRODUCER_EXPIRED"


class TopicReplaced(FailedPrecondition):
    """The topic was deleted and another one made under its name."""

    reason = "TOPIC_REPLACED"


class ExpectedOffset(FailedPrecondition):
    """Compare and append: something else was appended meanwhile; see `next_offset`."""

    reason = "EXPECTED_OFFSET"


class SessionLost(FailedPrecondition):
    """STALE_GENERATION, SESSION_REPLACED or SESSION_EXPIRED."""

    reason = "SESSION_EXPIRED"


class LeaseLost(FailedPrecondition):
    """The record was not held any more: its lease ended, or somebody took it away."""

    reason = "LEASE_LOST"


class TransactionAborted(FailedPrecondition):
    """Nothing of the transaction takes effect, now or later.

    `abort_reason` is the reason of the failure that aborted it, such as LEASE_LOST, or UNSPECIFIED
    if its client or an operator did. `retriable` says whether a new transaction may succeed."""

    reason = "TRANSACTION_ABORTED"
    abort_reason = "UNSPECIFIED"


class AlreadyExists(_KnownError):
    """The name or node id is taken, with other settings than the ones given."""

    reason = "ALREADY_EXISTS"
    code = grpc.StatusCode.ALREADY_EXISTS


class NotFound(_KnownError):
    """Some topic, partition, subscription, record, node, operation or session is not there."""

    reason = "NOT_FOUND"
    code = grpc.StatusCode.NOT_FOUND


class TopicNotFound(NotFound):
    """No such topic."""

    reason = "TOPIC_NOT_FOUND"


class PartitionNotFound(NotFound):
    """The topic has no such partition."""

    reason = "PARTITION_NOT_FOUND"


class RecordNotFound(NotFound):
    """The record was there and is gone: trimmed, or settled by all."""

    reason = "RECORD_NOT_FOUND"


class OffsetOutOfRange(_KnownError):
    """Above the partition's next offset; see `earliest_offset`, `latest_offset`."""

    reason = "OFFSET_OUT_OF_RANGE"
    code = grpc.StatusCode.OUT_OF_RANGE


class InvalidRequest(_KnownError):
    """The request is wrong and will stay so; `violations` has (field, what is wrong)."""

    reason = "BAD_REQUEST"
    code = grpc.StatusCode.INVALID_ARGUMENT


class RecordTooLarge(InvalidRequest):
    """Above the topic's record_bytes_max, or what the reader takes."""

    reason = "RECORD_TOO_LARGE"


class FeatureNotEnabled(_KnownError):
    """This cluster or topic does not support `feature`."""

    reason = "FEATURE_NOT_ENABLED"
    code = grpc.StatusCode.UNIMPLEMENTED


class Unauthenticated(_KnownError):
    """The credentials are missing, wrong, expired or revoked."""

    reason = "UNAUTHENTICATED"
    code = grpc.StatusCode.UNAUTHENTICATED


class PermissionDenied(_KnownError):
    """The caller lacks a right, which the message names."""

    reason = "PERMISSION_DENIED"
    code = grpc.StatusCode.PERMISSION_DENIED


class Corrupt(_KnownError):
    """Stored bytes failed their checksum and no replica could repair them yet."""

    reason = "CORRUPT"
    code = grpc.StatusCode.DATA_LOSS


class InternalError(QuorumqError):
    """A bug of the node, which logged it."""

    reason = "INTERNAL"
    code = grpc.StatusCode.INTERNAL


# These keep their class even if an earlier attempt leaves the outcome unknown.
ACCESS_ERRORS = (Unauthenticated, PermissionDenied)

# What each reason of errors.proto is, and with it how a node answers: node/ looks it up here.
BY_REASON: dict[str, type[QuorumqError]] = {
    "UNSPECIFIED": OutcomeUnknown,
    "NO_LEADER": Unavailable,
    "NODE_DRAINING": Unavailable,
    "DISK_FULL": Unavailable,
    "NOT_LEADER": Unavailable,
    "WRONG_CLUSTER": WrongCluster,
    "REMOTE_UNAVAILABLE": Unavailable,
    "THROTTLED": ResourceExhausted,
    "WINDOW_EXCEEDED": ResourceExhausted,
    "DEDUP_FULL": ResourceExhausted,
    "QUOTA": QuotaReached,
    "OUTCOME_UNKNOWN": OutcomeUnknown,
    "STALE_PARTITIONS": StalePartitions,
    "SEQUENCE_GAP": SequenceGap,
    "PRODUCER_FENCED": ProducerFenced,
    "PRODUCER_EXPIRED": ProducerExpired,
    "STALE_GENERATION": SessionLost,
    "SESSION_REPLACED": SessionLost,
    "SESSION_EXPIRED": SessionLost,
    "TOPIC_REPLACED": TopicReplaced,
    "EXPECTED_OFFSET": ExpectedOffset,
    "NOT_ENOUGH_NODES": FailedPrecondition,
    "OPERATION_CONFLICT": FailedPrecondition,
    "ALREADY_EXISTS": AlreadyExists,
    "TRANSACTION_ABORTED": TransactionAborted,
    "TRANSACTION_TIMED_OUT": FailedPrecondition,
    "LEASE_LOST": LeaseLost,
    "TRANSACTION_NOT_OPEN": FailedPrecondition,
    "READ_ONLY": FailedPrecondition,
    "TOPIC_NOT_FOUND": TopicNotFound,
    "PARTITION_NOT_FOUND": PartitionNotFound,
    "SUBSCRIPTION_NOT_FOUND": NotFound,
    "RECORD_NOT_FOUND": RecordNotFound,
    "NODE_NOT_FOUND": NotFound,
    "OPERATION_NOT_FOUND": NotFound,
    "SESSION_NOT_FOUND": NotFound,
    "USER_NOT_FOUND": NotFound,
    "TOKEN_NOT_FOUND": NotFound,
    "EXCHANGE_NOT_FOUND": NotFound,
    "MIRROR_NOT_FOUND": NotFound,
    "TRANSACTION_NOT_FOUND": NotFound,
    "OFFSET_OUT_OF_RANGE": OffsetOutOfRange,
    "RECORD_TOO_LARGE": RecordTooLarge,
    "BATCH_TOO_LARGE": InvalidRequest,
    "MALFORMED_BATCH": InvalidRequest,
    "EMPTY_BATCH": InvalidRequest,
    "BAD_NAME": InvalidRequest,
    "BAD_CONFIG": InvalidRequest,
    "BAD_REQUEST": InvalidRequest,
    "FEATURE_NOT_ENABLED": FeatureNotEnabled,
    "CORRUPT": Corrupt,
    "INTERNAL": InternalError,
    "UNAUTHENTICATED": Unauthenticated,
    "PERMISSION_DENIED": PermissionDenied,
}

# A status without a reason: from the gRPC library itself, a proxy, or a server that is no node.
_BY_CODE: dict[grpc.StatusCode, type[QuorumqError]] = {
    grpc.StatusCode.UNAVAILABLE: ConnectionLost,
    grpc.StatusCode.CANCELLED: ConnectionLost,
    grpc.StatusCode.DEADLINE_EXCEEDED: RequestTimeout,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidRequest,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.ALREADY_EXISTS: AlreadyExists,
    grpc.StatusCode.FAILED_PRECONDITION: FailedPrecondition,
    grpc.StatusCode.UNIMPLEMENTED: FeatureNotEnabled,
    grpc.StatusCode.INTERNAL: InternalError,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
}


# Why a node will not have records now that another one, or a later moment, may take.
TRY_AGAIN = frozenset({"NOT_LEADER", "NO_LEADER", "NODE_DRAINING", "THROTTLED"})


def unfinished(errors: Iterable[pb.Error]) -> QuorumqError | None:
    """Why some of a batch's records have to be sent again, by the errors of all: the leader was
    lost before it had stored them. Only records with dedup ids have errors of their own."""
    for error in errors:
        if (reason := _reason_name(error.reason)) in TRY_AGAIN or reason == "OUTCOME_UNKNOWN":
            return from_message(error)
    return None


def from_message(error: pb.Error) -> QuorumqError:
    """The exception of an Error message, with the policy that the node gave it."""
    reason = _reason_name(error.reason)
    kind = BY_REASON.get(reason, QuorumqError)
    made = kind(
        error.message or reason,
        reason=reason,
        retriable=error.retriable,
        outcome_known=error.outcome_known,
        retry_after_ms=error.retry_after_ms if error.HasField("retry_after_ms") else None,
    )
    for field in ("leader", "expected_sequence", "next_offset", "earliest_offset", "latest_offset"):
        if error.HasField(field):
            setattr(made, field, getattr(error, field))
    made.already_stored = error.already_stored
    if error.HasField("limit"):
        made.limit = error.limit.name, error.limit.value
    made.feature = error.feature
    if isinstance(made, TransactionAborted):
        made.abort_reason = _reason_name(error.cause)
    made.violations = tuple((v.field, v.description) for v in error.field_violations)
    return made


def from_status(code: grpc.StatusCode, details: str, trailers: Metadata) -> QuorumqError:
    """The exception of a failed call: from the Error in its status details, else from the
    quorumq-* trailers, else from the code alone: then nothing is retriable, and the outcome is
    known only where the code leaves no doubt."""
    values = {name: value for name, value in trailers}
    packed = values.get("grpc-status-details-bin")
    if isinstance(packed, bytes) and (error := _packed_error(packed)) is not None:
        return from_message(error)
    reason = values.get("quorumq-reason")
    if isinstance(reason, str) and reason:
        reason = reason.removeprefix("REASON_")
        after = values.get("quorumq-retry-after-ms")
        return (
            TlsMismatch if reason == TlsMismatch.reason else BY_REASON.get(reason, QuorumqError)
        )(
            details,
            reason=reason,
            retriable=values.get("quorumq-retriable") == "true",
            outcome_known=values.get("quorumq-outcome") == "known",
            retry_after_ms=int(after) if isinstance(after, str) and after.isdecimal() else None,
        )
    kind = _BY_CODE.get(code, QuorumqError)
    given = None if kind is not QuorumqError else code.name
    return kind(details or code.name, reason=given)


def _packed_error(packed: bytes) -> pb.Error | None:
    """The quorumq.v1.Error among the details of a serialised google.rpc.Status."""
    from google.protobuf.message import DecodeError
    from google.rpc import status_pb2  # type: ignore[import-untyped]

    try:
        status = status_pb2.Status.FromString(packed)
        for detail in status.details:
            error = pb.Error()
            if detail.Unpack(error):
                return error
    except DecodeError:
        return None  # a proxy's own details: the code still tells something
    return None


def _reason_name(reason: int) -> str:
    """A reason newer than this library keeps its number; the message's flags say what to do."""
    if reason in pb.Reason.values():
        return pb.Reason.Name(pb.Reason.ValueType(reason)).removeprefix("REASON_")
    return f"REASON_{reason}"
