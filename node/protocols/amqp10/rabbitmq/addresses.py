"""Parses RabbitMQ's addresses. `ReplyRule` must understand each form, to check reply addresses."""

from __future__ import annotations

import re
from typing import NamedTuple
from urllib.parse import quote, unquote

from node.protocols.amqp10.errors import Amqp10Error, Condition

MANAGEMENT = "/management"
NAME_BYTES_MAX = 255
_CURRENT_PREFIXES = ("/queues/", "/exchanges/")
_PREFIXES = (*_CURRENT_PREFIXES, "/amq/queue/", "/queue/", "/exchange/", "/topic/")
_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")


class Address(NamedTuple):
    """Names an exchange and a routing key. For a queue, they are the default one and its name."""

    exchange: str
    key: str
    is_legacy: bool = False  # It has a form of RabbitMQ 3.
    creates_queue: bool = False


def is_rabbitmq_address(text: str | None) -> bool:
    return text is not None and text.startswith(_PREFIXES)


def queue_address(name: str) -> str:
    return f"/queues/{quote(name, safe='')}"


def parse_address(text: str) -> Address:
    """Raises Amqp10Error."""
    is_legacy = not text.startswith(_CURRENT_PREFIXES)
    match text.split("/", 4):
        case ["", "queues", *parts] | ["", "amq", "queue", *parts] if any(parts):
            return Address("", decoded_name("/".join(parts)), is_legacy)
        case ["", "queue", name] if name:
            return Address("", checked_name(name), is_legacy, creates_queue=True)
        case ["", "exchanges" | "exchange", name, *keys] if len(keys) < 2:
            if name not in ("", "amq.default"):
                return Address(decoded_name(name), decoded_name("".join(keys)), is_legacy)
        case ["", "topic", *_]:
            raise invalid("/topic/NAME is ambiguous: use /exchange/amq.topic/NAME or topic://NAME")
    raise invalid(f"bad address '{text[:NAME_BYTES_MAX]}'")


def decoded_name(encoded: str) -> str:
    """Removes the percent-encoding of a name or a routing key. Raises Amqp10Error."""
    if len(encoded) > 3 * NAME_BYTES_MAX:
        raise _too_long()
    if _BAD_ESCAPE.search(encoded):
        raise invalid(f"'{encoded}' is not percent-encoded")
    try:
        return checked_name(unquote(encoded, errors="strict"))
    except UnicodeDecodeError:
        raise invalid(f"'{encoded}' is not UTF-8") from None


def checked_name(name: str) -> str:
    """Refuses what AMQP 0-9-1 could not express."""
    if len(name) > NAME_BYTES_MAX or len(name.encode()) > NAME_BYTES_MAX:
        raise _too_long()
    return name


def invalid(text: str) -> Amqp10Error:
    return Amqp10Error(Condition.INVALID_FIELD, text)


def _too_long() -> Amqp10Error:
    return invalid(f"a name or routing key is longer than {NAME_BYTES_MAX} bytes")
