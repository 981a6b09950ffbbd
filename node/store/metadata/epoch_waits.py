"""Lets tasks wait until partitions have been added to a topic.

A topic's *partition epoch* rises whenever its keys are mapped to a new set of partitions.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from node.base.rpc.call import Deadline
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Topic


@dataclass(slots=True)
class _EpochWait:
    epoch: int
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    waiters: int = 0


class EpochWaits:
    """The waiting tasks of one node. A topic has an entry only while a task waits for it."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._waits: dict[int, _EpochWait] = {}  # by topic number

    async def change(self, topic: Topic, deadline: Deadline | None) -> None:
        """Waits until the topic has another epoch or is deleted. Raises TimeoutError."""
        wait = self._waits.setdefault(topic.number, _EpochWait(topic.partition_epoch))
        wait.waiters += 1
        try:
            async with asyncio.timeout_at(None if deadline is None else deadline.at):
                await wait.changed.wait()
        finally:
            wait.waiters -= 1
            if not wait.waiters and not wait.changed.is_set():
                del self._waits[topic.number]

    def check_all_topics(self) -> None:
        for number in list(self._waits):
            self._wake_if_changed(number)

    def check_shared_topics(self) -> None:
        """Checks only the shared topics that the latest change of the catalog has affected."""
        if not self._waits:
            return
        for topic in self._catalog.changed_shared.values():
            if topic.number in self._waits:
                self._wake_if_changed(topic.number)

    def _wake_if_changed(self, number: int) -> None:
        wait = self._waits[number]
        topic = self._catalog.topic(number)
        if topic is None or topic.partition_epoch != wait.epoch:
            del self._waits[number]
            wait.changed.set()
