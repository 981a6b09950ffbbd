"""Says which endpoints the index must have, so that it reads no other shared queue from disk.

An endpoint is *covered* if it may have messages that somebody is denied:

- A deny entry names it, as `default/pay*` names the queue `payroll`.
- A route has led to it from a covered endpoint, as from `payroll` to its dead-letter queue.
- It has such messages from earlier: it is a copy, or has denied sources (source_recorder.py).

Covering too much only costs work. Patterns therefore stay when their deny entries are deleted.
"""

from __future__ import annotations

from node.api.auth.deny_rules import (
    spellings,
)
from node.api.auth.forwards.endpoints import (
    Endpoint,
    all_queues,
)
from node.api.auth.forwards.table import ForwardTable
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import former_names
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject


class Coverage:
    def __init__(self, catalog: TopicCatalog, table: ForwardTable) -> None:
        self.patterns: dict[str, None] = {}  # the names and prefixes on which `consume` is denied
        self.reached: set[Endpoint] = set()  # A route has led to these.
        self._catalog = catalog
        self._table = table
        self._prefix_lengths: set[int] = set()  # of the patterns that end in `*`
        # The denied sources of exclusive queues, which have no topic, by their objects' numbers.
        self._exclusive_sources: dict[int, tuple[str, ...]] = {}

    def covers(self, endpoint: Endpoint) -> bool:
        if endpoint in self.reached or self._table.leaving(endpoint):
            return True
        if self._table.leading_to(all_queues(endpoint.namespace)):
            return True
        topic = None if endpoint.is_exchange else self._catalog.topic_by_name(endpoint.resource)
        if topic is not None and former_names(topic.name, topic.former_names):
            return True
        if not endpoint.is_exchange and self.denied_sources(endpoint.resource):
            return True
        return self._is_denied(endpoint.resource)

    def _is_denied(self, resource: str) -> bool:
        return any(
            pattern in self.patterns
            for name in spellings(resource)
            for pattern in (name, *(name[:length] + "*" for length in self._prefix_lengths))
        )

    def add_pattern(self, pattern: str) -> None:
        self.patterns[pattern] = None
        if pattern.endswith("*"):
            self._prefix_lengths.add(len(pattern) - 1)

    def include(self, endpoint: Endpoint) -> None:
        """Keeps an endpoint covered. That takes no memory if a pattern names it."""
        if not self._is_denied(endpoint.resource):
            self.reached.add(endpoint)

    def forget(self, queue: Endpoint) -> None:
        """Frees the memory of a deleted queue, since clients keep binding new temporary ones."""
        if self._catalog.bindings_to_queue(queue.resource):
            return  # An SNS subscription will feed the next queue of this name.
        if not (self._table.leading_to(queue) or self._catalog.topic_by_name(queue.resource)):
            self.reached.discard(queue)

    # --- denied sources --------------------------------------------------------------------------

    def denied_sources(self, resource: str) -> tuple[str, ...]:
        """Returns what is recorded for a topic or an exclusive queue."""
        topic = self._catalog.topic_by_name(resource)
        sources = topic.denied_sources if topic else ()
        if self._exclusive_sources and (row := self._catalog.object_by_name(QUEUE_KIND, resource)):
            sources += self._exclusive_sources.get(row.number, ())
        return sources

    def set_exclusive_sources(self, queue: StoredObject, sources: tuple[str, ...]) -> None:
        self._exclusive_sources[queue.number] = sources

    def note_queue(self, row: StoredObject) -> None:
        """Forgets the sources of a queue that a command is about to drop. The catalog has not
        changed yet, so it has exactly this row only in that case."""
        has_sources = row.number in self._exclusive_sources
        if has_sources and row == self._catalog.objects.get((row.kind, row.name)):
            del self._exclusive_sources[row.number]
