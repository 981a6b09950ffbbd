"""Validates the attributes of a queue, as CreateQueue and SetQueueAttributes receive them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import orjson

from node.base.deny_statements import DENY_REFUSAL, adds_deny
from node.protocols.sqs.errors import NOT_TEXT, SqsError, invalid_value, quoted

MESSAGE_BYTES_MAX = 1_048_576
DELAY_S_MAX = 900
WAIT_S_MAX = 20
VISIBILITY_S_MAX = 43_200
RETENTION_S_MAX = 1_209_600
RECEIVE_COUNT_MAX = 1_000
DOCUMENT_BYTES_MAX = 20_480
_KEY_ID_LENGTH_MAX = 2_048
_SOURCE_QUEUES_MAX = 10
_INTEGER = re.compile(r"[0-9]{1,10}")

DEFAULTS = {
    "VisibilityTimeout": "30",
    "MaximumMessageSize": str(MESSAGE_BYTES_MAX),
    "MessageRetentionPeriod": "345600",
    "DelaySeconds": "0",
    "ReceiveMessageWaitTimeSeconds": "0",
    "SqsManagedSseEnabled": "false",
}
FIFO_DEFAULTS = {
    "FifoQueue": "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}
KEY_REUSE_DEFAULT = "300"
_ENCRYPTION = "a node encrypts all stored messages or none, as its encryption_key_file decides."
_RANGES = {
    "VisibilityTimeout": (0, VISIBILITY_S_MAX),
    "MaximumMessageSize": (1_024, MESSAGE_BYTES_MAX),
    "MessageRetentionPeriod": (60, RETENTION_S_MAX),
    "DelaySeconds": (0, DELAY_S_MAX),
    "ReceiveMessageWaitTimeSeconds": (0, WAIT_S_MAX),
    "KmsDataKeyReusePeriodSeconds": (60, 86_400),
}
_BOOLEANS = ("FifoQueue", "ContentBasedDeduplication", "SqsManagedSseEnabled")
_CHOICES = {
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
DOCUMENTS = ("Policy", "RedrivePolicy", "RedriveAllowPolicy")
WRITABLE = frozenset((*_RANGES, *_BOOLEANS, *_CHOICES, *DOCUMENTS, "KmsMasterKeyId"))


class RedrivePolicy(NamedTuple):
    """Names a queue's dead-letter queue, and the receives after which a message goes there."""

    target_arn: str
    receives_max: int

    def text(self) -> str:
        policy = {"deadLetterTargetArn": self.target_arn, "maxReceiveCount": self.receives_max}
        return orjson.dumps(policy).decode()


def normalized(given: Mapping[str, str], *, is_fifo: bool) -> dict[str, str]:
    """Returns the attributes as they are stored. An empty value removes one. Raises SqsError."""
    for name in given:
        if name in _CHOICES and not is_fifo:
            message = f"You can specify the {name} only when FifoQueue is set to true."
            raise SqsError("InvalidAttributeName", message)
        if name not in WRITABLE or (name in FIFO_DEFAULTS and not is_fifo):
            raise unknown_attribute(name)
    attributes = {name: normalized_value(name, value) for name, value in given.items()}
    if attributes.get("FifoQueue") == "false":
        raise bad_attribute("FifoQueue", "Modifying queue type is not supported.")
    if attributes.get("KmsMasterKeyId") and attributes.get("SqsManagedSseEnabled") == "true":
        raise SqsError(
            "InvalidAttributeName",
            "You can use one type of server-side encryption (SSE) at one time. You can either"
            " enable KMS SSE or SQS SSE.",
        )
    return attributes


def normalized_value(name: str, value: str) -> str:
    """Checks the value of an attribute in `WRITABLE`. Raises SqsError."""
    if name in _RANGES:
        least, most = _RANGES[name]
        if not _INTEGER.fullmatch(value) or not least <= int(value) <= most:
            raise bad_attribute(name)
        return str(int(value))
    if name in _BOOLEANS:
        if value.lower() not in ("true", "false"):
            raise bad_attribute(name)
        return value.lower()
    if NOT_TEXT.search(value) or (name in _CHOICES and value not in _CHOICES[name]):
        raise bad_attribute(name)
    if name == "KmsMasterKeyId" and len(value) > _KEY_ID_LENGTH_MAX:
        raise bad_attribute(name)
    return _normalized_document(name, value) if name in DOCUMENTS and value else value


def merged(current: Mapping[str, str], changes: Mapping[str, str]) -> dict[str, str]:
    """Applies normalized changes to the stored attributes. Raises SqsError."""
    attributes = {**current, **changes}
    # Each kind of encryption replaces the other.
    if changes.get("KmsMasterKeyId"):
        attributes.pop("SqsManagedSseEnabled", None)
    elif changes.get("SqsManagedSseEnabled") == "true":
        attributes.pop("KmsMasterKeyId", None)
    if (
        attributes.get("FifoThroughputLimit") == "perMessageGroupId"
        and attributes.get("DeduplicationScope") != "messageGroup"
    ):
        reason = "perMessageGroupId is allowed only when DeduplicationScope is messageGroup."
        raise bad_attribute("FifoThroughputLimit", reason)
    return {name: value for name, value in attributes.items() if value}


def refuse_deny(changes: Mapping[str, str], *, stored: Mapping[str, str]) -> None:
    """Raises SqsError if the changes add a Deny statement to the Policy."""
    if adds_deny(changes.get("Policy", ""), stored.get("Policy", "")):
        raise bad_attribute("Policy", DENY_REFUSAL)


def without_effect(attributes: Mapping[str, str]) -> list[str]:
    """Returns a warning for each attribute that promises a protection which does not exist."""
    warnings = []
    if attributes.get("Policy"):
        warnings.append("Policy has no effect: only quorumq's ACLs control access.")
    if attributes.get("KmsMasterKeyId"):
        warnings.append(f"KmsMasterKeyId has no effect: {_ENCRYPTION}")
    elif attributes.get("KmsDataKeyReusePeriodSeconds", KEY_REUSE_DEFAULT) != KEY_REUSE_DEFAULT:
        warnings.append(f"KmsDataKeyReusePeriodSeconds has no effect: {_ENCRYPTION}")
    if attributes.get("SqsManagedSseEnabled") == "true":
        warnings.append(f"SqsManagedSseEnabled has no effect: {_ENCRYPTION}")
    return warnings


def redrive_policy(text: str) -> RedrivePolicy:
    """Parses a RedrivePolicy that is not empty. Raises SqsError."""
    document = _document("RedrivePolicy", text)
    for member in ("maxReceiveCount", "deadLetterTargetArn"):
        if member not in document:
            reason = f"Redrive policy does not contain mandatory attribute: {member}."
            raise invalid_value("RedrivePolicy", text, reason)
    arn = document["deadLetterTargetArn"]
    count = document["maxReceiveCount"]
    if len(document) > 2:
        reason = "Only deadLetterTargetArn and maxReceiveCount are supported."
    elif not isinstance(arn, str):
        reason = "Invalid value for deadLetterTargetArn."
    elif not _INTEGER.fullmatch(str(count)) or not 1 <= int(count) <= RECEIVE_COUNT_MAX:
        reason = (
            f"Invalid value for maxReceiveCount: {quoted(count)}, valid values are from 1 to"
            f" {RECEIVE_COUNT_MAX} both inclusive."
        )
    else:
        return RedrivePolicy(arn, int(count))
    raise invalid_value("RedrivePolicy", text, reason)


def allowed_sources(text: str) -> list[str] | None:
    """Returns the ARNs that a RedriveAllowPolicy admits, or None for all. Raises SqsError."""
    if not text:
        return None
    document = _document("RedriveAllowPolicy", text)
    permission = document.get("redrivePermission")
    arns = document.get("sourceQueueArns") or []
    if document.keys() - {"redrivePermission", "sourceQueueArns"}:
        reason = "Only redrivePermission and sourceQueueArns are supported."
    elif permission not in ("allowAll", "denyAll", "byQueue"):
        reason = "redrivePermission must be allowAll, denyAll or byQueue."
    elif bool(arns) != (permission == "byQueue"):
        reason = "sourceQueueArns is required with byQueue, and is not allowed otherwise."
    elif not (
        isinstance(arns, list)
        and len(arns) <= _SOURCE_QUEUES_MAX
        and all(isinstance(arn, str) and arn.startswith("arn:") for arn in arns)
    ):
        reason = f"sourceQueueArns must be a list of at most {_SOURCE_QUEUES_MAX} queue ARNs."
    else:
        return None if permission == "allowAll" else arns
    raise invalid_value("RedriveAllowPolicy", text, reason)


def unknown_attribute(name: str) -> SqsError:
    return SqsError("InvalidAttributeName", f"Unknown Attribute {quoted(name)}.")


def bad_attribute(name: str, reason: str = "") -> SqsError:
    because = f" Reason: {reason}" if reason else ""
    return SqsError("InvalidAttributeValue", f"Invalid value for the parameter {name}.{because}")


def _normalized_document(name: str, text: str) -> str:
    document = _document(name, text)
    if not document:
        return ""
    if name == "RedrivePolicy":
        policy = redrive_policy(text)
        # SQS returns the count as a number, even if it was given as a string.
        return policy.text() if isinstance(document["maxReceiveCount"], str) else text
    if name == "RedriveAllowPolicy":
        allowed_sources(text)
    return text


def _document(name: str, text: str) -> dict[str, Any]:
    if len(text.encode()) > DOCUMENT_BYTES_MAX:
        raise bad_attribute(name, f"It is longer than {DOCUMENT_BYTES_MAX} bytes.")
    try:
        document = orjson.loads(text)
        orjson.dumps(document)  # This rejects deep nesting, which would exhaust Python's stack.
    except orjson.JSONDecodeError, orjson.JSONEncodeError:
        document = None
    if isinstance(document, dict):
        return document
    if name == "Policy":
        raise bad_attribute(name)
    raise invalid_value(name, text, f"{name} is not a valid JSON map.")
