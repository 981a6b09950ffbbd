"""Holds the events that a node has yet to write, and summarizes floods of them."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from node.store.metadata.events.model import BROKER, EventCaller, EventResource, Scope, StoredEvent

# These limit the events of one kind between two writes.
OF_SOURCE_MAX, OF_KIND_MAX, SUMMARIES_MAX = 200, 500, 50

_SEVERAL_CALLERS = EventCaller("several callers")


class PendingEvents:
    """Counts every action and message, but names only a bounded number of resources."""

    def __init__(self) -> None:
        self._events: dict[int, StoredEvent] = {}  # by arrival
        self._latest: dict[object, int] = {}  # by operation and resource
        self._arrivals = 0
        self._counts = Counter[object]()  # by kind, and by kind and source
        self._summaries: dict[object, dict[object, StoredEvent]] = {}  # by kind, then source

    def add(self, event: StoredEvent) -> None:
        series = event.operation, event.resource
        arrival = self._latest.get(series)
        both = None if arrival is None else self._events[arrival].continued_by(event)
        if both is not None:
            del self._events[self._latest[series]]
        elif self._has_room(event):
            self._counts.update([event.kind, (event.kind, event.source)])
        else:
            self._summarize(event)
            return
        self._arrivals += 1
        self._latest[series] = self._arrivals
        self._events[self._arrivals] = both or event

    def events(self) -> list[StoredEvent]:
        summaries = [one for of_kind in self._summaries.values() for one in of_kind.values()]
        return [*self._events.values(), *summaries]

    def _has_room(self, event: StoredEvent) -> bool:
        of_source = self._counts[event.kind, event.source]
        return of_source < OF_SOURCE_MAX and self._counts[event.kind] < OF_KIND_MAX

    def _summarize(self, event: StoredEvent) -> None:
        summaries = self._summaries.setdefault(event.kind, {})
        namespace, caller = event.source
        if event.source not in summaries and len(summaries) >= SUMMARIES_MAX:
            namespace = ""
            caller = BROKER if caller == BROKER else _SEVERAL_CALLERS
        summary = StoredEvent(
            event.operation,
            EventResource(Scope.NAMESPACE if namespace else Scope.CLUSTER, namespace),
            caller=caller,
            first_at_ms=event.first_at_ms,
            at_ms=event.at_ms,
            messages=event.messages,
            policy=event.policy,
            detail="further resources, too many to list",
            is_continuous=event.is_continuous,
        )
        if (earlier := summaries.get(summary.source)) is not None:
            policy = event.policy if event.policy == earlier.policy else ""
            summary = replace(earlier.plus(summary), policy=policy)
        summaries[summary.source] = summary
