"""Defines the failures that the destination model reports to its adapters."""

from __future__ import annotations

from enum import Enum, auto

from node.base.rpc.errors import RequestRefused


class Problem(Enum):
    """Classifies a failure as finely as the exceptions of JMS do."""

    INVALID_DESTINATION = auto()
    INVALID_SELECTOR = auto()
    INVALID_CLIENT_ID = auto()
    INVALID_MESSAGE = auto()
    ILLEGAL_STATE = auto()
    SECURITY = auto()
    RESOURCE_LIMIT = auto()
    ROLLED_BACK = auto()  # Nothing of the transaction has taken effect.
    OUTCOME_UNKNOWN = auto()
    ACKNOWLEDGEMENT_LOST = auto()  # The message has returned to its queue.
    UNSUPPORTED = auto()
    UNAVAILABLE = auto()  # Another node, or a later attempt, may succeed.


_PROBLEMS = {
    "PERMISSION_DENIED": Problem.SECURITY,
    "UNAUTHENTICATED": Problem.SECURITY,
    "BAD_NAME": Problem.INVALID_DESTINATION,
    "TOPIC_NOT_FOUND": Problem.INVALID_DESTINATION,
    "TOPIC_REPLACED": Problem.INVALID_DESTINATION,
    "SUBSCRIPTION_NOT_FOUND": Problem.INVALID_DESTINATION,
    "RECORD_TOO_LARGE": Problem.INVALID_MESSAGE,
    "BATCH_TOO_LARGE": Problem.INVALID_MESSAGE,
    "BAD_REQUEST": Problem.INVALID_MESSAGE,
    "MALFORMED_BATCH": Problem.INVALID_MESSAGE,
    "LEASE_LOST": Problem.ACKNOWLEDGEMENT_LOST,
    "TRANSACTION_ABORTED": Problem.ROLLED_BACK,
    "FEATURE_NOT_ENABLED": Problem.UNSUPPORTED,
}


class DestinationError(Exception):
    """Is the only exception that the model raises. Its text is meant for the client."""

    def __init__(self, problem: Problem, text: str, refusal: RequestRefused | None = None) -> None:
        super().__init__(text)
        self.problem = problem
        self.text = text
        self.refusal = refusal  # if the broker API has caused it


class TemporaryDeleted(DestinationError):
    """Refuses a message for a temporary destination that is gone, such as a late reply."""


def error_of(refused: RequestRefused) -> DestinationError:
    error = refused.error
    if (problem := _PROBLEMS.get(refused.reason)) is None:
        if not error.outcome_known:
            problem = Problem.OUTCOME_UNKNOWN
        elif error.HasField("limit"):
            problem = Problem.RESOURCE_LIMIT
        else:
            problem = Problem.UNAVAILABLE if error.retriable else Problem.ILLEGAL_STATE
    return DestinationError(problem, error.message, refused)
