"""Finds and discards the hidden topics of restores that are running or were interrupted."""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from node.base.rpc import backup_methods as methods
from node.cli.backup.calls import BackupCalls
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.upload import end_hidden
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic

_NAMED_SHARED_MAX = 100


@dataclass(slots=True)
class UnfinishedTopics:
    """Collects hidden topics. Of many shared ones, only the first are kept by name."""

    names: list[str] = field(default_factory=list)
    unnamed_count: int = 0
    _dedicated: list[Topic] = field(default_factory=list)
    _shared: array[int] = field(default_factory=lambda: array("Q"))

    def add(self, topics: Iterable[Topic], names: Collection[str]) -> None:
        for topic in topics:
            if not topic.is_hidden or (names and topic.name not in names):
                continue
            if not topic.is_shared:
                self._dedicated.append(topic)
            else:
                self._shared.append(topic.number)
            if names or len(self._shared) <= _NAMED_SHARED_MAX:
                self.names.append(topic.name)
            else:
                self.unnamed_count += 1

    async def discard(self, calls: BackupCalls) -> None:
        for topic in self._dedicated:
            request = pb.EndRestoreRequest(topic_id=topic.topic_id, topic=topic.name, discards=True)
            await calls.call(methods.END_RESTORE, request)
        await end_hidden(calls, self._shared, TransferProgress(), discards=True)


async def unfinished_topics(calls: BackupCalls, names: Collection[str] = ()) -> UnfinishedTopics:
    """Returns the hidden topics with these names, by default all."""
    found, catalog = UnfinishedTopics(), await calls.catalog(("topics",))
    found.add(catalog.rows.topics, names)
    if catalog.shared_factor:
        async for page in calls.shared_topics():
            found.add(page, names)
    return found
