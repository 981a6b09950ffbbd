"""Reads the headers with which RabbitMQ's clients give the settings of a queue to create."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from node.protocols.activemq.stomp.frames import is_integer
from node.protocols.amqp.arguments import InvalidArgument, queue_config
from quorumq.v1.queues_pb2 import QueueConfig

_LIMITS = ("x-expires", "x-message-ttl", "x-max-length", "x-max-length-bytes")
_NUMBERS = (
    *_LIMITS,
    *("x-max-priority", "x-stream-max-segment-size-bytes", "x-stream-filter-size-bytes"),
)
_DISCARDING = (*_LIMITS, "x-max-age", "auto-delete")
_APPLIED = frozenset(
    (*_NUMBERS, *_DISCARDING, "x-dead-letter-exchange", "x-dead-letter-routing-key", "x-queue-type")
)
# Only AMQP clients can give the others, but whoever sends them counts on keeping messages.
QUEUE_HEADERS = _APPLIED | {"x-overflow", "x-dead-letter-strategy"}


class QueueSettings(NamedTuple):
    """Holds the settings of a frame, if any apply, and the headers that were left out."""

    config: QueueConfig | None = None
    ignored: tuple[str, ...] = ()


_NO_SETTINGS = QueueSettings()


def queue_settings(headers: Mapping[str, str]) -> QueueSettings:
    """Only ActiveMQ accepts an invalid header, and it discards no message for the valid ones.
    Those that would do so are therefore left out with it."""
    if QUEUE_HEADERS.isdisjoint(headers):
        return _NO_SETTINGS
    return _settings_of(tuple(pair for pair in headers.items() if pair[0] in QUEUE_HEADERS))


@lru_cache(maxsize=64)  # Clients repeat the headers with every message.
def _settings_of(given: tuple[tuple[str, str], ...]) -> QueueSettings:
    applied = {name: text for name, text in given if name in _APPLIED}
    config = None
    while applied and config is None:
        try:
            config = _config_of(applied)
        except InvalidArgument as error:
            left_out = (error.name, *_DISCARDING) if error.name in applied else QUEUE_HEADERS
            applied = {name: text for name, text in applied.items() if name not in left_out}
    return QueueSettings(config, tuple(name for name, _ in given if name not in applied))


def _config_of(headers: dict[str, str]) -> QueueConfig:
    arguments = {
        name: int(text) if name in _NUMBERS and is_integer(text, 64) else text
        for name, text in sorted(headers.items())
        if name != "auto-delete"
    }
    auto_delete = headers.get("auto-delete", "").strip().lower() == "true"
    return queue_config(arguments, durable=True, auto_delete=auto_delete)
