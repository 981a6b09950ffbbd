"""The exceptions of the library, which all derive from `QuorumqError`.

The library retries automatically, and raises an error only when a retry would be unsafe or useless,
or the call's timeout has passed. Invalid arguments raise ValueError or TypeError instead.

Besides the errors that it documents, any call to the cluster can raise Unavailable, OutcomeUnknown,
ResourceExhausted, InvalidRequest, Unauthenticated, PermissionDenied or Closed.

```python
try:
    await client.send("no-such-topic", b"hello")
except quorumq.errors.NotFound as error:
    print(error.reason, error.retriable, error.outcome_known)
```

```text
TOPIC_NOT_FOUND False True
```
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import grpc

from quorumq.v1 import errors_pb2 as pb

Metadata = Sequence[tuple[str, str | bytes]]


class QuorumqError(Exception):
    """The base class of the library's errors.

    Each class has defaults for these attributes, which an instance can override.

    Attributes:
        message: A description for people.
        reason: A name for programs to compare, such as "TOPIC_NOT_FOUND".
        retriable: Whether the same request may be sent again.
        outcome_known: True if the request had no effect. If False, it may have taken effect.
        retry_after_ms: The minimum delay before a retry, or None.
        code: The gRPC status code that nodes use for this class of error.
        limit: The name and value of the limit that was exceeded, or None.
    """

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
    """The cluster cannot serve the request now. It had no effect, and may succeed later.

    Causes include a missing leader, a draining node, a full disk and an unreachable remote store.
    """

    reason = "UNAVAILABLE"
    code = grpc.StatusCode.ABORTED
    retriable = True


class Unreachable(Unavailable):
    """No connection could be established, so the request was not sent."""

    reason = "UNREACHABLE"


class WrongCluster(Unreachable):
    """The address now belongs to a different cluster than the one the client first connected to.

    The request had no effect. If the cluster was replaced on purpose, create a new client.
    """

    reason = "WRONG_CLUSTER"


class TlsMismatch(Unreachable):
    """The TLS settings of the client and the node do not match. The message names the remedy."""

    reason = "TLS_MISMATCH"


class ResourceExhausted(_KnownError):
    """A limit rejected the request, with a reason such as THROTTLED or DEDUP_FULL."""

    reason = "THROTTLED"
    code = grpc.StatusCode.ABORTED
    retriable = True


class QuotaReached(ResourceExhausted):
    """The quota named in `limit` is used up. Delete something or raise the quota."""

    reason = "QUOTA"
    code = grpc.StatusCode.RESOURCE_EXHAUSTED
    retriable = False


class BufferFull(ResourceExhausted):
    """The producer's buffer is full. Use `Producer.put`, which waits for space."""

    reason = "BUFFER_FULL"


class OutcomeUnknown(QuorumqError):
    """The request may have taken effect, so repeating it could apply it twice."""

    reason = "OUTCOME_UNKNOWN"


class ConnectionLost(OutcomeUnknown):
    """The connection broke before the response arrived. The request may have taken effect."""

    reason = "CONNECTION_LOST"


class RequestTimeout(OutcomeUnknown):
    """No response arrived in time. The request may take effect unless `outcome_known` is true."""

    reason = "TIMEOUT"


class DeliveryTimeout(RequestTimeout):
    """A record was not acknowledged within `delivery_timeout_ms`, or the `timeout_ms` of `send`.

    If `outcome_known` is true, the record will never be stored. Otherwise it may have been stored,
    or may still be.
    """

    reason = "DELIVERY_TIMEOUT"


class TransactionOutcomeUnknown(OutcomeUnknown):
    """No node confirmed a commit in time. The transaction takes effect entirely or not at all."""


class NotSent(_KnownError):
    """The producer failed or was aborted before it sent the record."""

    reason = "NOT_SENT"


class Closed(_KnownError):
    """The client, producer, reader, consumer or transaction is closed or has not been started.

    The reason is FORKED if a child process used an object that it inherited from its parent.
    """

    reason = "CLOSED"


class StalePartitions(_KnownError):
    """Partitions were added after the request was routed. Producers recover automatically."""

    reason = "STALE_PARTITIONS"
    code = grpc.StatusCode.FAILED_PRECONDITION


class FailedPrecondition(_KnownError):
    """The current state of the resource does not allow the request."""

    reason = "FAILED_PRECONDITION"
    code = grpc.StatusCode.FAILED_PRECONDITION


class ProducerFailed(FailedPrecondition):
    """The producer has stopped permanently. Create a new one.

    Its unacknowledged records may have been stored. A new producer with the same name finds out
    from `Producer.opened`.
    """


class SequenceGap(ProducerFailed):
    """The partition expected a different sequence number, given in `expected_sequence`."""

    reason = "SEQUENCE_GAP"


class ProducerFenced(ProducerFailed):
    """A newer producer was started with the same name or transactional id."""

    reason = "PRODUCER_FENCED"


class ProducerExpired(ProducerFailed):
    """An unnamed producer was idle for longer than the topic's `producer_expiry_ms`.

    The library usually recovers from this automatically.
    """

    reason = "PRODUCER_EXPIRED"


class TopicReplaced(FailedPrecondition):
    """The topic was deleted and created again under the same name."""

    reason = "TOPIC_REPLACED"


class ExpectedOffset(FailedPrecondition):
    """A conditional append found a different end offset, given in `next_offset`."""

    reason = "EXPECTED_OFFSET"


class SessionLost(FailedPrecondition):
    """The consumer's session expired or was taken over, or its partition was reassigned."""

    reason = "SESSION_EXPIRED"


class LeaseLost(FailedPrecondition):
    """The consumer no longer held the record, because its lease expired or was revoked."""

    reason = "LEASE_LOST"


class TransactionAborted(FailedPrecondition):
    """The transaction was aborted, and none of its work takes effect.

    Attributes:
        abort_reason: The reason of the failure that caused the abort, such as "LEASE_LOST". It is
            "UNSPECIFIED" if the program or an operator aborted the transaction.
        retriable: Whether a new transaction may succeed.
    """

    reason = "TRANSACTION_ABORTED"
    abort_reason = "UNSPECIFIED"


class AlreadyExists(_KnownError):
    """A resource with this name or id exists, with different settings."""

    reason = "ALREADY_EXISTS"
    code = grpc.StatusCode.ALREADY_EXISTS


class NotFound(_KnownError):
    """A resource, such as a subscription, queue or user, does not exist. `reason` says which."""

    reason = "NOT_FOUND"
    code = grpc.StatusCode.NOT_FOUND


class TopicNotFound(NotFound):
    """The topic does not exist. Create it with `Admin.create_topic`."""

    reason = "TOPIC_NOT_FOUND"


class PartitionNotFound(NotFound):
    """The topic has no such partition."""

    reason = "PARTITION_NOT_FOUND"


class RecordNotFound(NotFound):
    """The offset has no record, for example because retention or compaction deleted it."""

    reason = "RECORD_NOT_FOUND"


class OffsetOutOfRange(_KnownError):
    """The offset is beyond the end of the partition; see `earliest_offset` and `latest_offset`."""

    reason = "OFFSET_OUT_OF_RANGE"
    code = grpc.StatusCode.OUT_OF_RANGE


class InvalidRequest(_KnownError):
    """The request is invalid. `violations` has a (field, description) pair for each bad field."""

    reason = "BAD_REQUEST"
    code = grpc.StatusCode.INVALID_ARGUMENT


class RecordTooLarge(InvalidRequest):
    """A record exceeds the topic's `record_bytes_max` or the receiver's `max_message_bytes`."""

    reason = "RECORD_TOO_LARGE"


class RequestTooLarge(InvalidRequest):
    """A request exceeds the body limit of a proxy in front of the node."""

    reason = "REQUEST_TOO_LARGE"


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
    """A bug in a node or in this library. The request may have taken effect."""

    reason = "INTERNAL"
    code = grpc.StatusCode.INTERNAL


class HandlerFailed(QuorumqError):
    """The responder to `Client.request` reported an error, and may have done a part of its work.

    The message has the class name and the text of the responder's exception.
    """

    reason = "HANDLER_FAILED"


class InvalidBody(QuorumqError, ValueError):
    """The body of a record or a reply cannot be decoded as the type that the program expects."""

    reason = "INVALID_BODY"

    def __str__(self) -> str:
        return self.message  # It follows the class name in dead letters and replies.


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

# The status of a unary call without a reason: from the gRPC library itself, a proxy, or a server
# that is no node. Any other code means a lost connection.
_BY_CODE: dict[grpc.StatusCode, type[QuorumqError]] = {
    grpc.StatusCode.DEADLINE_EXCEEDED: RequestTimeout,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidRequest,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.ALREADY_EXISTS: AlreadyExists,
    grpc.StatusCode.FAILED_PRECONDITION: FailedPrecondition,
    grpc.StatusCode.UNIMPLEMENTED: FeatureNotEnabled,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
}

# A proxy such as nginx limits the body of a request, which for gRPC is a whole stream. It cuts a
# stream that exceeds the limit with the status 413, or with a reset once the node has replied.
# gRPC reports both only as text.
_HTTP_413 = re.compile(r"http.*status\D*413\b", re.IGNORECASE)
_CUT = re.compile("RST_STREAM|END_STREAM")  # gRPC can report a page's end instead of its status.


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


def from_status(
    code: grpc.StatusCode, details: str, trailers: Metadata, *, is_stream: bool = False
) -> QuorumqError:
    """The exception of a failed call: the node's error, else one for the code alone. Only a node
    can refuse a stream, because nobody else knows what the stream has done so far."""
    if (error := reported_error(details, trailers)) is not None:
        return error
    if not is_stream and (too_large := too_large_for_proxy(details)) is not None:
        return too_large
    kind = ConnectionLost if is_stream else _BY_CODE.get(code, ConnectionLost)
    return kind(details or code.name)


def too_large_for_proxy(details: str) -> RequestTooLarge | None:
    """Returns an error if the details of a status tell of a proxy's status 413."""
    if not _HTTP_413.search(details):
        return None
    return RequestTooLarge(
        "a proxy rejects the request as too large (HTTP 413). Raise its limit, such as nginx's"
        " client_max_body_size"
    )


def is_cut(error: QuorumqError) -> bool:
    """Returns whether a proxy's body limit may be what ended a stream."""
    is_lost = isinstance(error, ConnectionLost)
    return is_lost and any(sign.search(error.message) for sign in (_HTTP_413, _CUT))


def reported_error(details: str, trailers: Metadata) -> QuorumqError | None:
    """Returns the Error in a status's details, else that in the quorumq-* trailers, if any."""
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
    return None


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
