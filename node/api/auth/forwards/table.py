"""Stores forwards so that they can be found from either end."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from node.api.auth.forwards.endpoints import (
    Endpoint,
    Forward,
)


class ForwardTable:
    def __init__(self) -> None:
        self._by_source: dict[Endpoint, tuple[Forward, ...]] = {}
        self._by_target: dict[Endpoint, dict[str | None, dict[Forward, None]]] = {}

    def leading_to(self, target: Endpoint) -> Mapping[str | None, Iterable[Forward]]:
        """Returns the forwards by their routing keys."""
        return self._by_target.get(target, {})

    def leaving(self, source: Endpoint) -> Iterable[Forward]:
        return self._by_source.get(source, ())

    def replace(self, source: Endpoint, forwards: tuple[Forward, ...]) -> bool:
        """Sets all forwards of a source, and returns whether they have changed."""
        if forwards == self._by_source.get(source, ()):
            return False
        for forward in dict.fromkeys(self._by_source.pop(source, ())):
            by_key = self._by_target[forward.target]
            del by_key[forward.routing_key][forward]
            if not by_key[forward.routing_key]:
                del by_key[forward.routing_key]
            if not by_key:
                del self._by_target[forward.target]
        for forward in forwards:
            by_key = self._by_target.setdefault(forward.target, {})
            by_key.setdefault(forward.routing_key, {})[forward] = None
        if forwards:
            self._by_source[source] = forwards
        return True
