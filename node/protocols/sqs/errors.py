"""Defines the errors of SQS, and which of them stands for each refusal of the broker."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from node.base.rpc.errors import RequestRefused

_MESSAGE_LENGTH_MAX = 2_000
_QUOTED_LENGTH_MAX = 300
# SQS accepts exactly the characters of XML 1.0, in both wire formats.
NOT_TEXT = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


class ErrorKind(NamedTuple):
    """Holds what the two wire formats call an error."""

    status: int
    query_code: str
    json_type: str


def _modelled(name: str, status: int = 400, query_code: str = "") -> tuple[str, ErrorKind]:
    """Defines an error of the SQS service model."""
    return name, ErrorKind(status, query_code or name, f"com.amazonaws.sqs#{name}")


def _prefixed(name: str, status: int = 400) -> tuple[str, ErrorKind]:
    return _modelled(name, status, f"AWS.SimpleQueueService.{name}")


def _common(code: str, status: int, name: str = "") -> tuple[str, ErrorKind]:
    """Defines an error that all AWS services share."""
    return code, ErrorKind(status, code, f"com.amazon.coral.service#{name or code + 'Exception'}")


KINDS = dict(
    (
        _prefixed("BatchEntryIdsNotDistinct"),
        _prefixed("BatchRequestTooLong"),
        _prefixed("EmptyBatchRequest"),
        _prefixed("InvalidBatchEntryId"),
        _prefixed("MessageNotInflight"),
        _prefixed("TooManyEntriesInBatchRequest"),
        _prefixed("UnsupportedOperation"),
        _modelled("InvalidAttributeName"),
        _modelled("InvalidAttributeValue"),
        _modelled("InvalidMessageContents"),
        _modelled("OverLimit", 403),
        _modelled("QueueDoesNotExist", 400, "AWS.SimpleQueueService.NonExistentQueue"),
        _modelled("QueueNameExists", 400, "QueueAlreadyExists"),
        _modelled("ReceiptHandleIsInvalid", 404),
        _modelled("RequestThrottled", 403),
        _modelled("ResourceNotFoundException", 404),
        _common("AccessDenied", 403),
        _common("IncompleteSignature", 400),
        _common("InternalFailure", 500, "InternalFailure"),
        _common("InvalidAction", 400, "UnknownOperationException"),
        _common("InvalidClientTokenId", 403, "UnrecognizedClientException"),
        _common("InvalidParameterValue", 400),
        _common("MalformedQueryString", 400),
        _common("MethodNotAllowed", 405),
        _common("MissingAction", 400),
        _common("MissingAuthenticationToken", 403),
        _common("MissingParameter", 400, "MissingRequiredParameterException"),
        _common("RequestEntityTooLarge", 413),
        _common("RequestExpired", 400, "RequestExpired"),
        _common("RequestTimeout", 408),
        _common("SerializationException", 400, "SerializationException"),
        _common("ServiceUnavailable", 503),
        _common("SignatureDoesNotMatch", 403, "InvalidSignatureException"),
    )
)

# The reasons for which a queue that was looked up may be gone, or replaced by one of its name.
QUEUE_GONE = frozenset({"TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND", "TOPIC_REPLACED"})

# SDKs retry RequestThrottled and the statuses 500 and 503, and nothing else in this table. An
# unknown outcome is retried too: standard queues are at-least-once, and FIFO queues deduplicate.
_CODE_OF_REASON = {
    "THROTTLED": "RequestThrottled",
    "WINDOW_EXCEEDED": "RequestThrottled",
    "DEDUP_FULL": "RequestThrottled",
    "QUOTA": "OverLimit",
    "NOT_ENOUGH_NODES": "ServiceUnavailable",
    "OPERATION_CONFLICT": "ServiceUnavailable",
    "ALREADY_EXISTS": "QueueNameExists",
    "OPERATION_NOT_FOUND": "ResourceNotFoundException",
    "RECORD_TOO_LARGE": "InvalidParameterValue",
    "BATCH_TOO_LARGE": "InvalidParameterValue",
    "MALFORMED_BATCH": "InvalidParameterValue",
    "BAD_NAME": "InvalidParameterValue",
    "BAD_REQUEST": "InvalidParameterValue",
    "BAD_CONFIG": "InvalidAttributeValue",
    "FEATURE_NOT_ENABLED": "UnsupportedOperation",
    "READ_ONLY": "UnsupportedOperation",
    # The key has ended during the request. An SDK repeats this with the key that it has by then.
    "UNAUTHENTICATED": "ServiceUnavailable",
    "PERMISSION_DENIED": "AccessDenied",
}


class SqsError(Exception):
    """Ends a request, or one entry of a batch, with the error of this name in `kinds`."""

    kinds: ClassVar[Mapping[str, ErrorKind]] = KINDS

    def __init__(self, code: str, message: str) -> None:
        self.code = code
        self.kind = self.kinds[code]
        # Messages quote the request, which may contain what XML cannot carry.
        self.message = NOT_TEXT.sub("\ufffd", message[:_MESSAGE_LENGTH_MAX])
        super().__init__(f"{code}: {self.message}")

    @property
    def is_sender_fault(self) -> bool:
        return self.kind.status < 500

    @property
    def is_retried(self) -> bool:
        """Returns whether SDKs repeat a request that fails with this error."""
        return not self.is_sender_fault or self.code == "RequestThrottled"


def error_of(refused: RequestRefused) -> SqsError:
    reason = refused.reason
    error = refused.error
    if reason in QUEUE_GONE:
        return no_such_queue()
    if refused.is_protection:
        return SqsError("UnsupportedOperation", error.message)
    otherwise = "ServiceUnavailable" if error.retriable else "InternalFailure"
    return SqsError(_CODE_OF_REASON.get(reason, otherwise), error.message)


def no_such_queue(hint: str = "") -> SqsError:
    return SqsError("QueueDoesNotExist", f"The specified queue does not exist. {hint}".rstrip())


def missing(parameter: str) -> SqsError:
    return SqsError("MissingParameter", f"The request must contain the parameter {parameter}.")


def invalid(message: str) -> SqsError:
    return SqsError("InvalidParameterValue", message)


def invalid_value(parameter: str, value: object, reason: str) -> SqsError:
    return invalid(f"Value {quoted(value)} for parameter {parameter} is invalid. Reason: {reason}")


def quoted(value: object) -> str:
    """Returns as much of a request's value as belongs in an error message."""
    text = str(value)
    return text if len(text) <= _QUOTED_LENGTH_MAX else text[:_QUOTED_LENGTH_MAX] + "..."
