"""Reads the settings of a consumer's link that mean the same at every address.

Like RabbitMQ and ActiveMQ, it ignores a property with an invalid value.
"""

from __future__ import annotations

from node.protocols.amqp10.codec import Described
from node.protocols.amqp10.filters import NO_LOCAL
from node.protocols.amqp10.performatives import Attach
from node.protocols.amqp10.stream_filters import stream_filter_kinds
from node.protocols.amqp10.termini import SourceLink

_TIMEOUT = "rabbitmq:consumer-timeout"
_PROPERTIES = ("rabbitmq:priority", "priority", _TIMEOUT)


def consumer_priority(attach: Attach) -> int:
    return _integer(attach, "rabbitmq:priority") or _integer(attach, "priority") or 0


def consumer_timeout_ms(attach: Attach) -> int:
    """Returns 0 if the link has no timeout of its own."""
    return _integer(attach, _TIMEOUT) or 0


def ignored_settings(link: SourceLink) -> list[str]:
    """Names what the link asks for in vain. Its reply must already list the applied filters."""
    names = [name for name in _PROPERTIES if _integer(link.attach, name) is None]
    wanted = link.attach.source
    reply = link.reply.source
    if wanted is None or reply is None:
        return names
    if "shared" in wanted.capabilities:
        names.append("the capability shared")
    unapplied = {key: one for key, one in wanted.filter.items() if key not in reply.filter}
    if any(isinstance(one, Described) and one.descriptor in NO_LOCAL for one in unapplied.values()):
        names.append("no-local")
    return names + stream_filter_kinds(unapplied)


def _integer(attach: Attach, name: str) -> int | None:
    """Returns 0 for an absent property, and None for an invalid one."""
    value = attach.properties.get(name, 0)
    if not isinstance(value, int) or (name == _TIMEOUT and value < 0):
        return None
    return int(value)
