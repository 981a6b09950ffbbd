"""Applies ActiveMQ's options of a consumer.

The JMS client sends them as fields. STOMP has them as the headers `activemq.NAME`, and AMQP 1.0 in
its address, as in `orders?consumer.NAME=VALUE`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from node.base.filters.selector.parser import conjunction
from node.protocols.activemq.destinations.feeds import SubscribeOptions

_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")


def _flag(text: str) -> bool:
    return text.strip().lower() == "true"


def _integer(bits: int, text: str) -> int:
    limit = 1 << bits - 1
    if not (_INTEGER.fullmatch(text) and -limit <= int(text) < limit):
        raise ValueError(f"is not a {bits}-bit integer")
    return int(text)


# For each option, its field in SubscribeOptions and the parser of its value.
_FIELDS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "browser": ("is_browser", _flag),
    "exclusive": ("is_exclusive", _flag),
    "maximumPendingMessageLimit": ("pending_max", partial(_integer, 32)),
    "noLocal": ("is_no_local", _flag),
    "prefetchSize": ("prefetch", partial(_integer, 32)),
    "priority": ("priority", partial(_integer, 8)),
    "retroactive": ("is_retroactive", _flag),
    "selector": ("selector", str.strip),
    "subscriptionName": ("durable_name", str),
}
# The last three only tune ActiveMQ's threads and acknowledgements.
OPTION_NAMES = frozenset((*_FIELDS, "dispatchAsync", "optimizedAcknowledge", "noRangeAcks"))


def with_options(base: SubscribeOptions, given: Mapping[str, str], prefix: str) -> SubscribeOptions:
    """Applies the options that `given` has under a prefix. Raises ValueError."""
    changes = {}
    for name, (field, parse) in _FIELDS.items():
        if (text := given.get(prefix + name)) is not None:
            try:
                changes[field] = parse(text)
            except ValueError as error:
                raise ValueError(f"{prefix}{name} {error}: {text[:40]!r}") from None
    return replace(base, **changes)


def queue_selector(options: SubscribeOptions, connection_id: str) -> str:
    """Returns the selector for a consumer's queues. With `noLocal`, the connection's own messages
    must stay there for other consumers, so it cannot skip them like those of a topic."""
    if options.durable_name:  # Its queues have its selector already.
        return ""
    selector = options.selector.strip()
    if not options.is_no_local or options.is_own is not None:
        return selector
    start = re.sub(r"[%_!]", r"!\g<0>", connection_id).replace("'", "''")
    is_foreign = f"JMSMessageID IS NULL OR JMSMessageID NOT LIKE '{start}:%' ESCAPE '!'"
    return conjunction(selector, is_foreign) if selector else is_foreign
