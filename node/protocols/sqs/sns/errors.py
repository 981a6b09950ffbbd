"""Defines the errors of SNS, and which of them stands for each refusal of the broker."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.protocols.sqs.errors import ErrorKind, SqsError, error_of

_STATUSES = {
    "AuthorizationError": 403,
    "BatchEntryIdsNotDistinct": 400,
    "BatchRequestTooLong": 400,
    "EmptyBatchRequest": 400,
    "InternalError": 500,
    "InvalidAction": 400,
    "InvalidBatchEntryId": 400,
    "InvalidParameter": 400,
    "InvalidState": 400,
    "NotFound": 404,
    "ParameterValueInvalid": 400,
    "ResourceNotFound": 404,
    "SubscriptionLimitExceeded": 403,
    "TagLimitExceeded": 400,
    "Throttling": 400,
    "TooManyEntriesInBatchRequest": 400,
    "TopicLimitExceeded": 403,
    "ValidationError": 400,
}
# SNS has codes of its own for these errors of SQS.
_CODE_OF_SQS = {
    "AccessDenied": "AuthorizationError",
    "InternalFailure": "InternalError",
    "InvalidAttributeValue": "InvalidParameter",
    "InvalidParameterValue": "InvalidParameter",
    "RequestThrottled": "Throttling",
    "UnsupportedOperation": "InvalidState",
}
_LIMIT_CODES = {"CreateTopic": "TopicLimitExceeded", "Subscribe": "SubscriptionLimitExceeded"}


class SnsError(SqsError):
    kinds = {code: ErrorKind(status, code, "") for code, status in _STATUSES.items()}  # noqa: RUF012

    @property
    def is_retried(self) -> bool:
        return not self.is_sender_fault or self.code == "Throttling"


def as_sns_error(error: SqsError | RequestRefused, operation: str) -> SqsError:
    if isinstance(error, RequestRefused):
        if error.reason == "EXCHANGE_NOT_FOUND":
            return no_such_topic()
        error = error_of(error)
    code = _CODE_OF_SQS.get(error.code)
    if error.code == "OverLimit":
        code = _LIMIT_CODES.get(operation, "Throttling")
    return error if code is None else SnsError(code, error.message)


def invalid(text: str) -> SnsError:
    return SnsError("InvalidParameter", f"Invalid parameter: {text}")


def no_such_topic(hint: str = "") -> SnsError:
    return SnsError("NotFound", f"Topic does not exist. {hint}" if hint else "Topic does not exist")
