"""Lets blocked readers wait for the topics that their missing keys may come to name."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from node.store.metadata.partition_router import PartitionRouter


class TopicArrivals:
    """A change of the catalog costs one lookup for each awaited name, and wakes no other reader."""

    def __init__(self, router: PartitionRouter) -> None:
        self._catalog = router.catalog
        self._awaited: dict[str, tuple[object, dict[asyncio.Event, None]]] = {}
        router.watch_catalog(self._wake)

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

    def _wake(self) -> None:
        find = self._catalog.topic_by_name
        for name in [name for name, (seen, _) in self._awaited.items() if find(name) is not seen]:
            for changed in self._awaited.pop(name)[1]:
                changed.set()
