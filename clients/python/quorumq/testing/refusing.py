"""What nodes refuse: the broker in memory does too, so that a test finds it and not a cluster."""

from __future__ import annotations

import re
from collections.abc import Sequence

from google.protobuf.message import Message

from quorumq.checking import YEAR_MS
from quorumq.consumed import EXTEND_MS_MAX, EXTEND_MS_MIN, LETTER_HEADERS_MAX
from quorumq.testing.tables import BrokerRefusal
from quorumq.v1 import admin_pb2, messaging_pb2, records_pb2

_NAME = r"[A-Za-z0-9._-]{1,200}"
_CONSUMER_NAME_BYTES_MAX = 200
_HEADERS_BYTES_MAX = 32 << 10  # that a consumer adds to a dead letter
_LEASE_MS = EXTEND_MS_MIN, EXTEND_MS_MAX
_DELAY_MS = 0, YEAR_MS

# The least and the greatest value of fields, by message. 0 is allowed too: a default, or none.
_RANGES: dict[str, dict[str, tuple[int, int]]] = {
    "SubscriptionConfig": {
        "lease_ms": _LEASE_MS,
        "failed_attempts_max": (0, 10_000),
        "retry_delay_ms": _DELAY_MS,
        "retry_delay_ms_max": _DELAY_MS,
        "revoke_timeout_ms": (0, 300_000),
    },
    "OpenSession": {
        "lease_ms": _LEASE_MS,
        "session_timeout_ms": (5_000, 3_600_000),
        "window_records": (0, 100_000),
        "priority": (0, 9),
    },
    "PullRequest": {"lease_ms": _LEASE_MS, "max_records": (0, 10_000), "wait_ms": (0, 60_000)},
    "Retry": {"delay_ms": _DELAY_MS},
    "Extend": {"lease_ms": _LEASE_MS},
}


def full_name(topic: str) -> str:
    full = topic if "/" in topic else f"default/{topic}"
    if not re.fullmatch(f"{_NAME}/{_NAME}", full):
        message = f"{topic!r} is not a topic name: [namespace/]name of A-Za-z0-9._-"
        raise BrokerRefusal("BAD_NAME", message)
    return full


def one_of[T](partitions: Sequence[T], number: int) -> T:
    """What there is of the partition that a request names."""
    if number >= len(partitions):
        message = f"there are partitions 0 to {len(partitions) - 1}, not {number}"
        raise BrokerRefusal("PARTITION_NOT_FOUND", message)
    return partitions[number]


def check_numbers(message: Message, *, reason: str = "BAD_REQUEST") -> None:
    for name, (least, most) in _RANGES[message.DESCRIPTOR.name].items():
        value = getattr(message, name)
        if value and not least <= value <= most:
            raise BrokerRefusal(reason, f"{name}: {value} is not within {least} to {most}")


def check_subscription(request: admin_pb2.CreateSubscriptionRequest) -> None:
    if not re.fullmatch(_NAME, request.name):
        message = f"{request.name!r} is not a subscription name: 1 to 200 of A-Za-z0-9._-"
        raise BrokerRefusal("BAD_NAME", message)
    check_numbers(request.config, reason="BAD_CONFIG")
    letters = request.config.dead_letter_topic
    try:
        is_own = bool(letters) and full_name(letters) == full_name(request.topic)
    except BrokerRefusal as refusal:
        raise BrokerRefusal("BAD_CONFIG", f"dead_letter_topic: {refusal}") from refusal
    if is_own:
        raise BrokerRefusal("BAD_CONFIG", "dead_letter_topic: is the subscription's own topic")


def refuse_selector(selector: str) -> None:
    """Only the package of the nodes can evaluate a selector."""
    if selector:
        raise BrokerRefusal("FEATURE_NOT_ENABLED", "the broker in memory serves no selector")


def check_session(opening: messaging_pb2.OpenSession) -> None:
    check_numbers(opening)
    refuse_selector(opening.selector)
    if len(opening.consumer_name.encode()) > _CONSUMER_NAME_BYTES_MAX:
        message = f"consumer_name: is longer than {_CONSUMER_NAME_BYTES_MAX} bytes"
        raise BrokerRefusal("BAD_REQUEST", message)


def check_settlement(settlement: messaging_pb2.Settlement) -> None:
    check_numbers(settlement.retry)
    check_numbers(settlement.extend)
    headers = settlement.dead_letter.headers
    size = records_pb2.Record(headers=headers).ByteSize()
    if len(headers) > LETTER_HEADERS_MAX or size > _HEADERS_BYTES_MAX:
        allowed = f"{LETTER_HEADERS_MAX} of {_HEADERS_BYTES_MAX} bytes are allowed"
        message = f"dead_letter.headers: {len(headers)} of {size} bytes, {allowed}"
        raise BrokerRefusal("BAD_REQUEST", message)
