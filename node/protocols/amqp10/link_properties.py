"""Reads the properties of a consumer's link, which mean the same at every address."""

from __future__ import annotations

from node.protocols.amqp10.errors import Amqp10Error, Condition
from node.protocols.amqp10.performatives import Attach

_TIMEOUT = "rabbitmq:consumer-timeout"


def consumer_priority(attach: Attach) -> int:
    """Raises Amqp10Error."""
    return _integer(attach, "rabbitmq:priority") or _integer(attach, "priority")


def consumer_timeout_ms(attach: Attach) -> int:
    """Returns 0 if the link has no timeout of its own. Raises Amqp10Error."""
    timeout_ms = _integer(attach, _TIMEOUT)
    if timeout_ms < 0:
        raise Amqp10Error(Condition.INVALID_FIELD, f"{_TIMEOUT} must not be negative")
    return timeout_ms


def _integer(attach: Attach, name: str) -> int:
    value = attach.properties.get(name, 0)
    if not isinstance(value, int):
        raise Amqp10Error(Condition.INVALID_FIELD, f"{name} must be an integer")
    return int(value)
