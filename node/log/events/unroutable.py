"""Counts the messages that an exchange or MQTT had no receiver for, and those that the queue of
an SNS subscription has not received."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from node.base.counters import NodeCounters
from node.store.metadata.events import model
from node.store.metadata.routing.model import StoredExchange

_KEY_CHARACTERS_MAX = 255
_SAMPLED_KEYS = 64

# These are the operation, the scope, the namespace, and the exchange's name and number.
_Source = tuple[str, model.Scope, str, str, int]


@dataclass(slots=True)
class _Tally:
    messages: int = 0
    keys: deque[str] = field(default_factory=lambda: deque(maxlen=_SAMPLED_KEYS))


class UnroutableMessages:
    """Counts messages by exchange or MQTT namespace, and samples their keys, until `take` turns
    the counts into events. `on_first` is called whenever a new count begins."""

    def __init__(self, counters: NodeCounters, on_first: Callable[[], None]) -> None:
        self._counters = counters
        self._on_first = on_first
        self._tallies: dict[_Source, _Tally] = {}

    def at_exchange(self, exchange: StoredExchange, key: str | None) -> None:
        self._counters.unroutable_messages += 1
        self._add(_source_of(model.UNROUTABLE, exchange), key)

    def for_subscriber(self, topic: StoredExchange, queue: str) -> None:
        self._add(_source_of(model.UNDELIVERED, topic), queue)

    def in_mqtt(self, namespace: str, topic: str) -> None:
        self._counters.mqtt_unroutable_messages += 1
        self._add((model.UNROUTABLE, model.Scope.MQTT, namespace, "", 0), topic)

    def _add(self, source: _Source, key: str | None) -> None:
        if source not in self._tallies:
            self._tallies[source] = _Tally()
            self._on_first()
        tally = self._tallies[source]
        tally.messages += 1
        if key is not None:
            tally.keys.append(key)

    def take(self) -> Iterator[model.StoredEvent]:
        tallies, self._tallies = self._tallies, {}
        for (operation, scope, namespace, name, number), tally in tallies.items():
            if operation == model.UNDELIVERED:
                detail = "a subscribed queue was missing or refused them"
            elif scope is model.Scope.EXCHANGE:
                self._counters.count_unroutable(f"{namespace}/{name}", tally.messages)
                detail = "no queue matched"
            else:
                detail = "nobody had subscribed"
            # A shortened MQTT topic could escape the deny entry that hides the whole one.
            keys = [key for key in reversed(tally.keys) if len(key) <= _KEY_CHARACTERS_MAX]
            yield model.StoredEvent(
                operation,
                model.EventResource(scope, namespace, name),
                str(number),
                messages=tally.messages,
                detail=detail,
                is_continuous=True,
                recent_keys=tuple(dict.fromkeys(keys))[: model.RECENT_KEYS_MAX],
            )


def _source_of(operation: str, exchange: StoredExchange) -> _Source:
    return operation, model.Scope.EXCHANGE, exchange.namespace, exchange.name, exchange.number
