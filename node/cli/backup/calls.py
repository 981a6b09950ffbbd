"""Calls BackupService through the client library, which retries and changes nodes.

Shared topics, which live together in a few Raft groups, can be too many to read at once. `catalog`
therefore includes only those that its caller selects, and `shared_topics` lists them by page.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.base.rpc import backup_methods as methods
from node.store.metadata import kinds
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from quorumq import Client
from quorumq.channel import Method

# The catalog is read one table at a time, in this order. Rows refer only to earlier tables.
TABLES = tuple(kinds.BY_TABLE)
_REFERRED_TO = ("topics", "subscriptions", "exchanges")  # Other tables refer to these by number.
_READS_MAX = 3
_TOPICS_PER_REQUEST = 2_000

# Takes the internal topic of the shared groups, and returns the rows of some shared topics.
SharedRows = Callable[[Topic], Awaitable[pb.BackupCatalog]]


class PartitionId(NamedTuple):
    """Identifies a partition."""

    topic_id: str
    partition: int

    def message(self) -> pb.BackupPlace:
        return pb.BackupPlace(topic_id=self.topic_id, partition=self.partition)


def places_of(topics: Iterable[Topic]) -> dict[PartitionId, Topic]:
    """Returns the partitions of the topics that are not hidden, each with its topic."""
    return {
        PartitionId(topic.topic_id, number): topic
        for topic in topics
        if not topic.is_hidden
        for number in range(topic.partitions)
    }


@dataclass(frozen=True, slots=True)
class ClusterCatalog:
    rows: pb.BackupCatalog
    cluster_id: str
    machine_version: int
    active_nodes: int
    shared_factor: int = 0  # the replication factor of the shared groups, if there are any


class BackupCalls:
    """Makes each call within the timeout of the client's administrative calls."""

    def __init__(self, client: Client) -> None:
        self._admin = client.admin

    async def call[Q, R](self, method: Method[Q, R], request: Q) -> R:
        # The service is internal, so the library has no public way to call it.
        return await self._admin._call(method, request)

    async def steady_catalog(self, shared: SharedRows | None = None) -> ClusterCatalog:
        """Returns the whole catalog, although it may change while its tables are read.

        A second reading shows whether topics, subscriptions or exchanges were created or deleted
        meanwhile, and if so this starts again. The last attempt only drops the deleted ones.
        """
        for _ in range(_READS_MAX):
            catalog = await self.catalog(TABLES, shared)
            later = (await self.catalog(_REFERRED_TO, shared)).rows
            if all(_numbers(catalog.rows, name) == _numbers(later, name) for name in _REFERRED_TO):
                return catalog
        _drop_deleted(catalog.rows, later)
        return catalog

    async def has_remote_store(self) -> bool:
        return any(node.has_remote_store for node in (await self._admin.get_cluster()).nodes)

    async def inspect(
        self, place: PartitionId, hold: pb.LetterHold = pb.LETTER_HOLD_UNSPECIFIED
    ) -> pb.InspectPartitionResponse:
        """Returns a partition's present status. `hold` can make it delay incoming dead letters."""
        request = pb.InspectPartitionRequest(place=place.message(), hold=hold)
        return await self.call(methods.INSPECT_PARTITION, request)

    async def catalog(
        self, tables: tuple[str, ...] = TABLES, shared: SharedRows | None = None
    ) -> ClusterCatalog:
        """Reads these tables. Shared topics are omitted, except for those that `shared` returns."""
        rows = pb.BackupCatalog()
        shared_rows = pb.BackupCatalog()
        page = pb.ExportCatalogResponse()  # The latest page. Each also describes the cluster.
        for table in tables:
            request = pb.ExportCatalogRequest(table=table, omits_shared=True)
            while True:
                page = await self.call(methods.EXPORT_CATALOG, request)
                rows.MergeFrom(page.rows)
                request.after = page.next_after
                if not request.after:
                    break
            if table == "topics" and shared is not None and page.HasField("shared_groups"):
                shared_rows = await shared(page.shared_groups)
        _add_rows(rows, shared_rows)
        factor = page.shared_groups.replication_factor
        return ClusterCatalog(
            rows, page.cluster_id, page.machine_version, page.active_nodes, factor
        )

    async def shared_topics(self, after: int = 0) -> AsyncIterator[Sequence[Topic]]:
        """Yields pages of the shared topics with higher numbers, without their settings."""
        request = pb.ListSharedTopicsRequest(after=after)
        end = 0  # The first page fixes the end, in case topics keep being created.
        while True:
            page = await self.call(methods.LIST_SHARED_TOPICS, request)
            yield page.topics
            request.after = page.next_after
            end = end or page.next_topic
            if not request.after or request.after >= end:
                return

    async def topic_rows(
        self, *, numbers: Sequence[int] = (), names: Sequence[str] = ()
    ) -> pb.BackupCatalog:
        """Returns those of the topics that exist, with their subscriptions and queues."""
        rows = pb.BackupCatalog()
        while numbers or names:
            request = pb.ExportTopicsRequest(numbers=numbers[:_TOPICS_PER_REQUEST])
            if not numbers:  # The names follow when all numbers are done.
                request.names.extend(names[:_TOPICS_PER_REQUEST])
            page = await self.call(methods.EXPORT_TOPICS, request)
            rows.MergeFrom(page.rows)
            if numbers:
                numbers = numbers[page.count :]
            else:
                names = names[page.count :]
        return rows


def _drop_deleted(rows: pb.BackupCatalog, later: pb.BackupCatalog) -> None:
    """Removes the topics, subscriptions and exchanges that a later reading lacks."""
    for name in _REFERRED_TO:
        table = getattr(rows, name)
        numbers = _numbers(later, name)
        remaining = [row for row in table if row.number in numbers]
        del table[:]
        table.extend(remaining)


def _add_rows(rows: pb.BackupCatalog, added: pb.BackupCatalog) -> None:
    """Merges `added` into `rows`. A topic that has moved to a group of its own may be in both."""
    if not added.topics:
        return
    for name in ("topics", "subscriptions", "objects"):
        table = getattr(rows, name)
        known = _numbers(rows, name)
        table.extend(row for row in getattr(added, name) if row.number not in known)
        table.sort(key=lambda row: row.number)


def _numbers(rows: pb.BackupCatalog, table: str) -> set[int]:
    return {row.number for row in getattr(rows, table)}
