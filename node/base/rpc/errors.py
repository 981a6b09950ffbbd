"""Converts every failure of a request to an `Error`, and that to a gRPC status.

proto/quorumq/v1/errors.proto defines the reasons. quorumq/errors.py has the status code of each,
and its *policy*: whether it is retriable, and whether the outcome is known.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache

from google.protobuf.any_pb2 import Any as AnyMessage
from google.rpc import status_pb2  # type: ignore[import-untyped]
from grpc import StatusCode

from cluster.errors import (
    ControllerUnavailable,
    ProposalLost,
    ProposalOutcomeUnknown,
    RaftRefused,
    Throttled,
)
from cluster.interfaces import StorageError
from cluster.tasks import TaskGroupClosing
from cluster.worker_names import name_workers
from node.base.records.ingest import BatchRefused
from node.base.rpc.readable_names import readable
from node.partition import commands
from quorumq.channel import CallFailed
from quorumq.errors import BY_REASON, QuorumqError
from quorumq.v1 import errors_pb2 as pb

logger = logging.getLogger(__name__)

MESSAGE_BYTES_MAX = 1_000
# Java's client takes 8 KiB of trailers. Details travel in base64, the text percent-encoded.
DETAILS_BYTES_MAX = 3_072
STATUS_TEXT_BYTES_MAX = 2_000
VIOLATIONS_MAX = 20
THROTTLE_RETRY_MS = 50
PROTECTED = "protected"  # the violated field of a request that a protection refuses


# Code and policy of each reason. UNSPECIFIED is never sent.
KIND_OF: dict[str, type[QuorumqError]] = {
    reason: kind for reason, kind in BY_REASON.items() if reason != "UNSPECIFIED"
}


class ReadOnly(RaftRefused):
    """A command was not proposed, because a mirror has made its topic read-only."""


class RequestRefused(Exception):
    """Ends a request with `error`. `retriable` overrides the policy of the reason."""

    def __init__(
        self,
        reason: str,
        message: str,
        *,
        retriable: bool | None = None,
        retry_after_ms: int | None = None,
        expected_sequence: int | None = None,
        already_stored: bool = False,
        next_offset: int | None = None,
        earliest_offset: int | None = None,
        latest_offset: int | None = None,
        limit: tuple[str, int] | None = None,
        feature: str = "",
        violations: Iterable[tuple[str, str]] = (),
    ) -> None:
        message = name_workers(readable(message))
        super().__init__(f"{reason}: {message}")
        policy = KIND_OF[reason]
        self.error = error = pb.Error(
            reason=f"REASON_{reason}",
            message=_fit(message),
            retriable=policy.retriable if retriable is None else retriable,
            outcome_known=policy.outcome_known,
            retry_after_ms=retry_after_ms,
            expected_sequence=expected_sequence,
            already_stored=already_stored,
            next_offset=next_offset,
            earliest_offset=earliest_offset,
            latest_offset=latest_offset,
            limit=None if limit is None else pb.Limit(name=limit[0], value=limit[1]),
            feature=feature,
        )
        for field, description in list(violations)[:VIOLATIONS_MAX]:
            error.field_violations.add(field=field, description=description)

    @classmethod
    def from_error(cls, error: pb.Error) -> RequestRefused:
        """Wraps an error that another node has returned."""
        refused = cls.__new__(cls)
        Exception.__init__(refused, f"{reason_of(error)}: {error.message}")
        refused.error = error
        return refused

    @property
    def reason(self) -> str:
        return reason_of(self.error)

    @property
    def is_protection(self) -> bool:
        """Whether the request would have deleted messages of a protected queue or topic."""
        return any(violation.field == PROTECTED for violation in self.error.field_violations)

    @property
    def is_temporary(self) -> bool:
        """Whether a repeat of an idempotent request may succeed."""
        return self.error.retriable or not self.error.outcome_known


def with_prefix(prefix: str, refused: RequestRefused) -> RequestRefused:
    """Returns a copy whose message begins with `prefix`."""
    error = pb.Error()
    error.CopyFrom(refused.error)
    error.message = _fit(prefix + error.message)
    return RequestRefused.from_error(error)


def reason_of(error: pb.Error) -> str:
    return _reason_name(error.reason)


@cache
def _reason_name(reason: pb.Reason) -> str:
    return pb.Reason.Name(reason).removeprefix("REASON_")


@contextmanager
def ignoring(*reasons: str) -> Iterator[None]:
    """Suppresses a RequestRefused that has one of these reasons."""
    try:
        yield
    except RequestRefused as refused:
        if refused.reason not in reasons:
            raise


def bad_request(field: str, description: str) -> RequestRefused:
    text = f"{field}: {description}"
    return RequestRefused("BAD_REQUEST", text, violations=[(field, description)])


def protection_refusal(text: str) -> RequestRefused:
    return RequestRefused(
        "OPERATION_CONFLICT", text, violations=[(PROTECTED, "must be lifted first")]
    )


def throttled(message: str, wait_s: float, limit: tuple[str, int] | None = None) -> RequestRefused:
    """Returns the refusal that asks a caller to retry after `wait_s`."""
    return RequestRefused(
        "THROTTLED", message, retry_after_ms=math.ceil(wait_s * 1000), limit=limit
    )


def check_within(field: str, value: int, least: int, most: int) -> None:
    """Raises RequestRefused."""
    if not least <= value <= most:
        raise bad_request(field, f"{value} is not within {least} to {most}")


def not_enabled(feature: str) -> RequestRefused:
    return RequestRefused("FEATURE_NOT_ENABLED", f"{feature} is not supported yet", feature=feature)


def of_reply(refused: commands.CommandRefused) -> RequestRefused:
    """Converts the refusal of a partition's state machine."""
    return RequestRefused(
        refused.reason,
        refused.message,
        expected_sequence=refused.expected_sequence,
        already_stored=refused.already_stored,
        next_offset=refused.next_offset,
        latest_offset=refused.latest_offset,
        limit=refused.limit,
        feature=refused.feature,
        retry_after_ms=THROTTLE_RETRY_MS if refused.reason == "DEDUP_FULL" else None,
    )


def refused_of(failure: BaseException) -> RequestRefused:
    """Converts any exception to the error for the client. It logs those that are bugs."""
    match failure:
        case RequestRefused():
            return failure
        case BatchRefused():
            return RequestRefused(failure.reason, failure.message, feature=failure.feature)
        case ReadOnly():
            return RequestRefused("READ_ONLY", str(failure))
        case Throttled():
            return RequestRefused("THROTTLED", str(failure), retry_after_ms=THROTTLE_RETRY_MS)
        case RaftRefused() | ProposalLost():
            return RequestRefused("NO_LEADER", str(failure))
        case ProposalOutcomeUnknown():
            return RequestRefused("OUTCOME_UNKNOWN", str(failure))
        case ControllerUnavailable():
            # Every command of the catalog may be repeated.
            return RequestRefused("OUTCOME_UNKNOWN", str(failure), retriable=True)
        case TaskGroupClosing():
            # Earlier steps of the request may have taken effect, so this is not NODE_DRAINING.
            return RequestRefused("OUTCOME_UNKNOWN", "the node stopped while serving the request")
        case StorageError():
            # A failed fetch of offloaded records knows whether the store is down or damaged.
            cause = getattr(failure, "failure", None)
            return RequestRefused(getattr(cause, "reason", "CORRUPT"), str(failure))
        case QuorumqError() if failure.reason in KIND_OF:
            return RequestRefused(
                failure.reason, failure.message, retry_after_ms=failure.retry_after_ms
            )
        case QuorumqError():
            return RequestRefused("OUTCOME_UNKNOWN", str(failure))
    logger.error("a request failed because of a bug: %r", failure, exc_info=failure)
    return RequestRefused("INTERNAL", f"{type(failure).__name__}: {failure}")


def status_of(failure: Exception) -> CallFailed:
    """Returns the gRPC status, message and trailers with which a failed call ends."""
    if isinstance(failure, CallFailed):
        return failure
    error = refused_of(failure).error
    code = KIND_OF.get(reason_of(error), QuorumqError).code
    trailers: list[tuple[str, str | bytes]] = [
        ("quorumq-reason", reason_of(error)),
        ("quorumq-retriable", "true" if error.retriable else "false"),
        ("quorumq-outcome", "known" if error.outcome_known else "unknown"),
        ("grpc-status-details-bin", _details(code, error)),
    ]
    if error.HasField("retry_after_ms"):
        trailers.append(("quorumq-retry-after-ms", str(error.retry_after_ms)))
        trailers.append(("grpc-retry-pushback-ms", str(error.retry_after_ms)))
    elif not error.retriable:
        trailers.append(("grpc-retry-pushback-ms", "-1"))  # do not retry
    return CallFailed(code, _status_text(error.message), trailers)


def _details(code: StatusCode, error: pb.Error) -> bytes:
    """Returns a serialized google.rpc.Status, and drops its texts if it would be too large."""
    for leave_out in (None, "field_violations", "message"):
        if leave_out is not None:
            error = pb.Error.FromString(error.SerializeToString())
            error.ClearField(leave_out)
        packed = AnyMessage()
        packed.Pack(error)
        status = status_pb2.Status(code=code.value[0], message=error.message, details=[packed])
        data: bytes = status.SerializeToString()
        if len(data) <= DETAILS_BYTES_MAX:
            return data
    raise AssertionError(f"an error without texts has {len(data)} bytes")


def _status_text(message: str) -> str:
    """Truncates the message so that it fits into a status after percent-encoding."""
    data = message.encode()
    # Printable ASCII other than "%" stays as it is. Any other byte takes three: %XX.
    plain = sum(0x20 <= byte < 0x7F and byte != 0x25 for byte in data)
    if plain + 3 * (len(data) - plain) <= STATUS_TEXT_BYTES_MAX:
        return message
    return data[: STATUS_TEXT_BYTES_MAX // 3].decode(errors="ignore")


def _fit(message: str) -> str:
    """Returns the message as one line of at most MESSAGE_BYTES_MAX bytes."""
    line = " ".join(message.split())
    data = line.encode(errors="replace")
    return (
        line if len(data) <= MESSAGE_BYTES_MAX else data[:MESSAGE_BYTES_MAX].decode(errors="ignore")
    )
