"""Defines the errors that are sent to clients, and the Java exception that stands for each."""

from __future__ import annotations

from enum import Enum

from node.base.rpc.errors import refused_of
from node.protocols.activemq.destinations import errors as model
from node.protocols.activemq.destinations.errors import DestinationError, Problem


class MalformedFrame(Exception):
    """The input is not OpenWire in the negotiated encoding, so the connection must close."""


class JavaException(Enum):
    """Lists simple class names. The package depends on the client's version."""

    GENERAL = "JMSException"
    ILLEGAL_STATE = "IllegalStateException"
    INVALID_CLIENT_ID = "InvalidClientIDException"
    INVALID_DESTINATION = "InvalidDestinationException"
    INVALID_SELECTOR = "InvalidSelectorException"
    MESSAGE_FORMAT = "MessageFormatException"
    RESOURCE_ALLOCATION = "ResourceAllocationException"
    ROLLED_BACK = "TransactionRolledBackException"
    SECURITY = "SecurityException"

    def class_name(self, jms_package: str) -> str:
        """The client wraps a SecurityException, and stops reconnecting after one at its login."""
        return f"{'java.lang' if self is JavaException.SECURITY else jms_package}.{self.value}"


class JmsError(Exception):
    """Fails one command. `is_transient` means that another node or a later attempt may succeed."""

    def __init__(self, kind: JavaException, text: str, *, is_transient: bool = False) -> None:
        super().__init__(text)
        self.kind = kind
        self.text = text
        self.is_transient = is_transient


def illegal_state(text: str) -> JmsError:
    return JmsError(JavaException.ILLEGAL_STATE, text)


def bad_message(text: str) -> JmsError:
    return JmsError(JavaException.MESSAGE_FORMAT, text)


def bad_destination(text: str) -> JmsError:
    return JmsError(JavaException.INVALID_DESTINATION, text)


def over_limit(text: str) -> JmsError:
    return JmsError(JavaException.RESOURCE_ALLOCATION, text)


def unsupported(what: str) -> JmsError:
    return JmsError(JavaException.GENERAL, f"quorumq does not support {what}")


def whole_text(text: str | None, kind: JavaException, what: str) -> str:
    """Refuses half of a surrogate pair, which a Java string can hold but a stored name cannot."""
    try:
        (text or "").encode()
    except UnicodeEncodeError:
        raise JmsError(kind, f"{what} is not valid Unicode") from None
    return text or ""


_KINDS = {
    Problem.INVALID_DESTINATION: JavaException.INVALID_DESTINATION,
    Problem.INVALID_SELECTOR: JavaException.INVALID_SELECTOR,
    Problem.INVALID_CLIENT_ID: JavaException.INVALID_CLIENT_ID,
    Problem.INVALID_MESSAGE: JavaException.MESSAGE_FORMAT,
    Problem.ILLEGAL_STATE: JavaException.ILLEGAL_STATE,
    Problem.SECURITY: JavaException.SECURITY,
    Problem.RESOURCE_LIMIT: JavaException.RESOURCE_ALLOCATION,
    Problem.ROLLED_BACK: JavaException.ROLLED_BACK,
}


def error_of(failure: BaseException) -> JmsError:
    """Converts any exception. One that indicates a bug is logged."""
    if isinstance(failure, JmsError):
        return failure
    if not isinstance(failure, DestinationError):
        failure = model.error_of(refused_of(failure))
    is_bug = failure.refusal is not None and failure.refusal.reason == "INTERNAL"
    is_transient = failure.problem in (Problem.UNAVAILABLE, Problem.OUTCOME_UNKNOWN) and not is_bug
    kind = _KINDS.get(failure.problem, JavaException.GENERAL)
    return JmsError(kind, failure.text, is_transient=is_transient)
