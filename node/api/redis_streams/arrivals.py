"""Lets blocked readers wait for the topics that their missing keys may come to name."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from node.store.metadata.partition_router import PartitionRouter


class TopicArrivals:
    """An edit of the catalog costs one lookup for each awaited name, and wakes no other reader. A
    change of a shared topic costs only its own."""

    def __init__(self, router: PartitionRouter) -> None:
        self._catalog = router.catalog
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
        find = self._catalog.topic_by_name
        for name in [name for name in names if find(name) is not self._awaited[name][0]]:
            for changed in self._awaited.pop(name)[1]:
                changed.set()
