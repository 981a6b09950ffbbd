"""Wakes a blocked Redis reader when a stream that it is waiting for is created."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from node.store.metadata.partition_router import PartitionRouter


class TopicArrivals:
    """Watches the catalog for changes of the topics with certain names.

    A catalog edit costs one lookup for each awaited name. For a change of shared topics, only the
    names of those topics are looked up.
    """

    def __init__(self, router: PartitionRouter) -> None:
        self._catalog = router.catalog
        # By name: the topic's row (or None) when the wait began, and the waiters' events.
        self._awaited: dict[str, tuple[object, dict[asyncio.Event, None]]] = {}
        router.watch_edits(lambda: self._wake(self._awaited))
        router.watch_catalog(self._wake_shared)

    @contextmanager
    def watching(self, names: Sequence[str]) -> Iterator[asyncio.Event]:
        """Gives an event that is set once a topic of one of these full names has changed."""
        changed = asyncio.Event()
        for name in names:
            _, events = self._awaited.setdefault(name, (self._catalog.topic_by_name(name), {}))
            events[changed] = None
        try:
            yield changed
        finally:
            for name in names:
                _, events = self._awaited.get(name, (None, {}))
                events.pop(changed, None)
                if not events:
                    self._awaited.pop(name, None)

    def _wake_shared(self) -> None:
        if awaited := self._awaited:
            changed = self._catalog.changed_shared.values()
            self._wake({topic.name: None for topic in changed if topic.name in awaited})

    def _wake(self, names: Iterable[str]) -> None:
        for name in list(names):
            former_row, events = self._awaited[name]
            if self._catalog.topic_by_name(name) is not former_row:
                del self._awaited[name]
                for changed in events:
                    changed.set()
