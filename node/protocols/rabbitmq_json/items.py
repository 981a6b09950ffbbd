"""Reads the fields of one object of RabbitMQ's JSON, such as a queue or a policy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

PREDECLARED = ("amq.direct", "amq.fanout", "amq.topic", "amq.headers", "amq.match")
_TYPE_NAMES = {str: "a string", bool: "true or false", int: "an integer", dict: "an object"}


class InvalidDefinitions(Exception):
    """Reports a malformed file."""


@dataclass(frozen=True, slots=True)
class Definition:
    """Holds one item of a section. The errors of its accessors name the item's location."""

    location: str  # such as `queues[3]`
    vhost: str
    fields: Mapping[str, Any]

    def get[T](self, name: str, kind: type[T], default: T | None = None) -> T:
        """Returns a field, which is required unless it has a default."""
        value = self.fields.get(name)
        if value is None:
            value = default
        if value is None:
            raise InvalidDefinitions(f"{self.location} has no {name}")
        if type(value) is not kind:
            raise InvalidDefinitions(f"{self.location}: {name} must be {_TYPE_NAMES[kind]}")
        return value

    def table(self, name: str) -> dict[str, Any]:
        """Returns an optional object. Erlang writes some objects as lists of pairs."""
        value = self.fields.get(name)
        if isinstance(value, list) and all(_is_pair(item) for item in value):
            return dict(value)
        return self.get(name, dict, {})

    def inner(self, name: str) -> Definition:
        return Definition(f"{self.location}.{name}", self.vhost, self.table(name))


def _is_pair(item: object) -> bool:
    return isinstance(item, list) and len(item) == 2 and isinstance(item[0], str)
