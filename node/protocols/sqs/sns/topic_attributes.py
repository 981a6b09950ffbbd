"""Checks the attributes and tags of topics, and supplies their defaults."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import orjson

from node.base.deny_statements import DENY_REFUSAL, adds_deny
from node.protocols.sqs.errors import NOT_TEXT, quoted
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sns.errors import SnsError, invalid
from node.protocols.sqs.sns.resolver import is_json_object
from node.protocols.sqs.tag_rules import KEY_LENGTH_MAX, TAGS_MAX, VALUE_LENGTH_MAX

MESSAGE_BYTES_MAX = 1 << 20
_MESSAGE_BYTES_MIN = 1_024
_MESSAGE_BYTES_DEFAULT = 256 << 10
_POLICY_BYTES_MAX = 30 << 10
_TEXT_LENGTH_MAX = 2_048
_DISPLAY_NAME_LENGTH_MAX = 100
_FEEDBACK = re.compile(
    r"(HTTP|Firehose|Lambda|Application|SQS)"
    r"(SuccessFeedbackRoleArn|SuccessFeedbackSampleRate|FailureFeedbackRoleArn)"
)
_DOCUMENTS = ("Policy", "DeliveryPolicy")
_TEXTS = ("DisplayName", "KmsMasterKeyId", "MaximumMessageSize")
_CHOICES = {"SignatureVersion": ("1", "2"), "TracingConfig": ("PassThrough", "Active")}
_FIFO_CHOICES = {
    "ContentBasedDeduplication": ("true", "false"),
    "FifoThroughputScope": ("Topic", "MessageGroup"),
}
# A creation that names one of these values matches a topic for which it was never set.
UNSET_VALUES = {
    "MaximumMessageSize": str(_MESSAGE_BYTES_DEFAULT),
    "SignatureVersion": "1",
    "TracingConfig": "PassThrough",
    "FifoThroughputScope": "Topic",
}
_WITHOUT_EFFECT = {
    "Policy": "Policy is stored but not evaluated; access is decided by ACL entries.",
    "KmsMasterKeyId": "KmsMasterKeyId has no effect; encryption_key_file encrypts a node's data.",
    "SignatureVersion": "SignatureVersion has no effect; messages are not signed.",
    "DeliveryPolicy": "DeliveryPolicy has no effect; it concerns HTTP subscriptions.",
    "TracingConfig": "TracingConfig has no effect; a trace header is always passed through.",
}
_OWNER_ACTIONS = (
    *("GetTopicAttributes", "SetTopicAttributes", "AddPermission", "RemovePermission"),
    *("DeleteTopic", "Subscribe", "ListSubscriptionsByTopic", "Publish"),
)
# It concerns HTTP subscriptions, but provisioning tools expect it.
_DELIVERY_POLICY = {
    "http": {
        "defaultHealthyRetryPolicy": {
            "minDelayTarget": 20,
            "maxDelayTarget": 20,
            "numRetries": 3,
            "numMaxDelayRetries": 0,
            "numNoDelayRetries": 0,
            "numMinDelayRetries": 0,
            "backoffFunction": "linear",
        },
        "disableSubscriptionOverrides": False,
        "defaultRequestPolicy": {"headerContentType": "text/plain; charset=UTF-8"},
    }
}


def checked(name: str, value: str, *, is_fifo: bool, prefix: str = "") -> str:
    """Returns an attribute's value as it is stored. `prefix` begins the text of an SnsError."""
    choices = (_CHOICES | _FIFO_CHOICES if is_fifo else _CHOICES).get(name)
    if name == "ContentBasedDeduplication":
        value = value.lower()
    if name == "ArchivePolicy" and is_fifo:
        if value not in ("", "{}"):
            raise invalid(f"{prefix}ArchivePolicy: message archives are not supported")
        return ""
    if choices is None and name not in (*_DOCUMENTS, *_TEXTS) and not _FEEDBACK.fullmatch(name):
        raise invalid(f"{prefix}Unknown attribute {quoted(name)}" if prefix else "AttributeName")
    if problem := value and _problem(name, value, choices):
        raise invalid(f"{prefix}{name}: {problem}")
    return value


def _problem(name: str, value: str, choices: Sequence[str] | None) -> str:
    if choices is not None and value not in choices:
        return f"Invalid value [{quoted(value)}]. Must be {' or '.join(choices)}."
    if name == "MaximumMessageSize" and _message_bytes(value) is None:
        return f"must be an integer from {_MESSAGE_BYTES_MIN} to {MESSAGE_BYTES_MAX}"
    if name in _DOCUMENTS:
        if len(value.encode()) > _POLICY_BYTES_MAX:
            return f"must have at most {_POLICY_BYTES_MAX} bytes"
        if not is_json_object(value):
            return "failed to parse JSON."
    elif len(value) > (_DISPLAY_NAME_LENGTH_MAX if name == "DisplayName" else _TEXT_LENGTH_MAX):
        return "is too long"
    is_percentage = re.fullmatch("100|[0-9]{1,2}", value)
    if name.endswith("SampleRate") and not is_percentage:
        return "must be an integer from 0 to 100"
    return "must not contain control characters" if NOT_TEXT.search(value) else ""


def message_bytes_max(attributes: Mapping[str, str]) -> int:
    return _message_bytes(attributes.get("MaximumMessageSize", "")) or _MESSAGE_BYTES_DEFAULT


def _message_bytes(text: str) -> int | None:
    size = int(text) if re.fullmatch("[0-9]{1,7}", text) else 0
    return size if _MESSAGE_BYTES_MIN <= size <= MESSAGE_BYTES_MAX else None


def defaults(arn: str, account: str, *, is_fifo: bool) -> dict[str, str]:
    statement = {
        "Sid": "__default_statement_ID",
        "Effect": "Allow",
        "Principal": {"AWS": "*"},
        "Action": [f"SNS:{action}" for action in _OWNER_ACTIONS],
        "Resource": arn,
        "Condition": {"StringEquals": {"AWS:SourceOwner": account}},
    }
    policy = {"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]}
    attributes = {
        "Policy": orjson.dumps(policy).decode(),
        "DisplayName": "",
        "EffectiveDeliveryPolicy": orjson.dumps(_DELIVERY_POLICY).decode(),
    }
    if is_fifo:
        attributes |= {"FifoTopic": "true", "ContentBasedDeduplication": "false"}
    return attributes


def refuse_deny(changes: Mapping[str, str], *, stored: Mapping[str, str]) -> None:
    """Raises SnsError if the changes add a Deny statement to the Policy."""
    if adds_deny(changes.get("Policy", ""), stored.get("Policy", "")):
        raise invalid(f"Policy Reason: {DENY_REFUSAL}")


def without_effect(attributes: Mapping[str, str]) -> list[str]:
    given = [name for name, value in attributes.items() if value]
    warnings = [_WITHOUT_EFFECT[name] for name in given if name in _WITHOUT_EFFECT]
    logged = filter(_FEEDBACK.fullmatch, given)
    return warnings + [f"{name} has no effect; deliveries are not logged." for name in logged]


def with_tags(current: Mapping[str, str], given: Sequence[Parameters]) -> dict[str, str]:
    """Returns a topic's tags with those of a request. Raises SnsError."""
    added = {tag.get("Key", ""): tag.get("Value", "") for tag in given}
    if len(added) < len(given):
        raise invalid("Duplicated keys are not allowed.")
    tags = {**current, **added}
    if len(tags) > TAGS_MAX:
        text = "Could not complete request: tag quota of per resource exceeded"
        raise SnsError("TagLimitExceeded", text)
    for key, value in added.items():
        fits = 0 < len(key) <= KEY_LENGTH_MAX and len(value) <= VALUE_LENGTH_MAX
        if not fits or NOT_TEXT.search(key + value):
            raise invalid(
                f"Tags Reason: A key must have 1 to {KEY_LENGTH_MAX} characters and a value at most"
                f" {VALUE_LENGTH_MAX}, without control characters"
            )
    return tags
