"""Defines the errors that detach a link, end a session or close a connection."""

from __future__ import annotations

from enum import StrEnum

from node.base.rpc.errors import RequestRefused, refused_of
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.amqp.errors import AmqpError, ReplyCode
from node.protocols.connection.intake import InputTooLarge


class Condition(StrEnum):
    """Lists the error conditions of the specification that a node sends."""

    INTERNAL_ERROR = "amqp:internal-error"
    NOT_FOUND = "amqp:not-found"
    UNAUTHORIZED_ACCESS = "amqp:unauthorized-access"
    DECODE_ERROR = "amqp:decode-error"
    RESOURCE_LIMIT_EXCEEDED = "amqp:resource-limit-exceeded"
    NOT_ALLOWED = "amqp:not-allowed"
    INVALID_FIELD = "amqp:invalid-field"
    NOT_IMPLEMENTED = "amqp:not-implemented"
    RESOURCE_LOCKED = "amqp:resource-locked"
    PRECONDITION_FAILED = "amqp:precondition-failed"
    RESOURCE_DELETED = "amqp:resource-deleted"
    ILLEGAL_STATE = "amqp:illegal-state"
    FRAME_SIZE_TOO_SMALL = "amqp:frame-size-too-small"
    CONNECTION_FORCED = "amqp:connection:forced"
    FRAMING_ERROR = "amqp:connection:framing-error"
    WINDOW_VIOLATION = "amqp:session:window-violation"
    HANDLE_IN_USE = "amqp:session:handle-in-use"
    UNATTACHED_HANDLE = "amqp:session:unattached-handle"
    DETACH_FORCED = "amqp:link:detach-forced"
    TRANSFER_LIMIT_EXCEEDED = "amqp:link:transfer-limit-exceeded"
    MESSAGE_SIZE_EXCEEDED = "amqp:link:message-size-exceeded"
    STOLEN = "amqp:link:stolen"
    UNKNOWN_TRANSACTION = "amqp:transaction:unknown-id"
    TRANSACTION_ROLLBACK = "amqp:transaction:rollback"


class Amqp10Error(Exception):
    """Ends the link, session or connection in whose work it is raised."""

    def __init__(
        self, condition: Condition, text: str, info: dict[str, object] | None = None
    ) -> None:
        super().__init__(f"{condition}: {text}")
        self.condition = condition
        self.text = text
        self.info = info or {}


class LinkFailure(Amqp10Error):
    """Detaches the link, even where another error would only reject a message."""


class SessionFailure(Amqp10Error):
    """Ends the whole session, even if a link raises it."""


class ConnectionFailure(Amqp10Error):
    """Closes the whole connection, even if a link or a session raises it."""


class DecodeError(Amqp10Error):
    """Reports bytes that are malformed, or exceed a limit of the decoder."""

    def __init__(self, text: str) -> None:
        super().__init__(Condition.DECODE_ERROR, text)


class DecoderLimit(DecodeError):
    """Reports a value that may be valid, but exceeds a limit of the decoder."""


_REPLY_CODES = {
    ReplyCode.ACCESS_REFUSED: Condition.UNAUTHORIZED_ACCESS,
    ReplyCode.NOT_FOUND: Condition.NOT_FOUND,
    ReplyCode.RESOURCE_LOCKED: Condition.RESOURCE_LOCKED,
    ReplyCode.RESOURCE_ERROR: Condition.RESOURCE_LIMIT_EXCEEDED,
    ReplyCode.NOT_ALLOWED: Condition.NOT_ALLOWED,
    ReplyCode.NOT_IMPLEMENTED: Condition.NOT_IMPLEMENTED,
    ReplyCode.INTERNAL_ERROR: Condition.INTERNAL_ERROR,
}
_PROBLEMS = {
    Problem.INVALID_DESTINATION: Condition.NOT_FOUND,
    Problem.INVALID_SELECTOR: Condition.INVALID_FIELD,
    Problem.INVALID_CLIENT_ID: Condition.INVALID_FIELD,
    Problem.INVALID_MESSAGE: Condition.INVALID_FIELD,
    Problem.ILLEGAL_STATE: Condition.ILLEGAL_STATE,
    Problem.SECURITY: Condition.UNAUTHORIZED_ACCESS,
    Problem.RESOURCE_LIMIT: Condition.RESOURCE_LIMIT_EXCEEDED,
    Problem.ROLLED_BACK: Condition.TRANSACTION_ROLLBACK,
    Problem.ACKNOWLEDGEMENT_LOST: Condition.DETACH_FORCED,
    Problem.UNSUPPORTED: Condition.NOT_IMPLEMENTED,
}


def error_of(failure: BaseException) -> Amqp10Error:
    """Converts any exception, including those of the code that is shared with AMQP 0-9-1. One
    that indicates a bug is logged."""
    if isinstance(failure, Amqp10Error):
        return failure
    if isinstance(failure, InputTooLarge):
        return ConnectionFailure(Condition.RESOURCE_LIMIT_EXCEEDED, str(failure))
    if isinstance(failure, AmqpError):
        if failure.code is ReplyCode.CONNECTION_FORCED:
            return ConnectionFailure(Condition.CONNECTION_FORCED, failure.text)
        condition = _REPLY_CODES.get(failure.code, Condition.PRECONDITION_FAILED)
        return Amqp10Error(condition, failure.text)
    if isinstance(failure, DestinationError):
        return _of_problem(failure)
    return _of_refusal(refused_of(failure))


def _of_problem(failure: DestinationError) -> Amqp10Error:
    problem = failure.problem
    if problem in (Problem.OUTCOME_UNKNOWN, Problem.UNAVAILABLE):  # No outcome would be true.
        return ConnectionFailure(Condition.CONNECTION_FORCED, failure.text)
    if failure.refusal is not None and problem in (Problem.INVALID_MESSAGE, Problem.SECURITY):
        return _of_refusal(failure.refusal)
    return Amqp10Error(_PROBLEMS[problem], failure.text)


def _of_refusal(refused: RequestRefused) -> Amqp10Error:
    reason = refused.reason
    text = refused.error.message
    if reason == "UNAUTHENTICATED":
        return ConnectionFailure(Condition.UNAUTHORIZED_ACCESS, text)
    if reason == "PERMISSION_DENIED":
        return Amqp10Error(Condition.UNAUTHORIZED_ACCESS, text)
    if reason.endswith("_NOT_FOUND"):
        return Amqp10Error(Condition.NOT_FOUND, text)
    if reason in ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE"):
        return Amqp10Error(Condition.MESSAGE_SIZE_EXCEEDED, text)
    if refused.error.limit.name:
        return Amqp10Error(Condition.RESOURCE_LIMIT_EXCEEDED, text)
    if reason in ("CORRUPT", "REMOTE_UNAVAILABLE"):
        return Amqp10Error(Condition.INTERNAL_ERROR, text)
    if reason == "INTERNAL":
        return ConnectionFailure(Condition.INTERNAL_ERROR, text)
    # Clients reconnect after a forced close, but treat a link's error as their own mistake.
    if reason == "NODE_DRAINING" or refused.is_temporary:
        return ConnectionFailure(Condition.CONNECTION_FORCED, text)
    return Amqp10Error(Condition.PRECONDITION_FAILED, text)
