"""Gives the parts of the mirror service their access to the catalog and to the partitions.

A mirror is a row of the catalog, whose *revision* rises with each change. The local topics that it
fills are its *copies*. A `host` is the local replica of the Raft group that holds a partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from cluster.api import Cluster, RaftRefused
from cluster.controller.commands import CatalogCommand, Done
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.log.copying.importer import CommandWriter, Proposer
from node.messaging.policies.arrivals import ArrivalEstimator
from node.partition.commands import (
    MirroredStamp,
)
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.drained_queues import drained_subscriptions
from node.store.metadata.mirrors.commands import PutMirror
from node.store.metadata.mirrors.model import COPYING_PHASES, StoredMirror
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.sweeps.model import WakeAll
from node.store.metadata.write_gate import require_catalog
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1.mirror_catalog_pb2 import StoredMirrorLabel

_TOPICS_PER_PAGE = 256
OWN_STAMP = MirroredStamp(0, 0)  # for a command that does not come from the source's log


@dataclass(eq=False)
class MirrorContext:
    """Holds the collaborators of the mirror service.

    `catalog_listeners` are called after each change of the catalog, and may only wake tasks. The
    `handed_over` callbacks run before a standby takes over from this cluster, so that services can
    record their unfinished work in the catalog.
    """

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    disk: DiskRoom
    tasks: TaskGroup
    spread: Callable[[], Awaitable[None]]  # It returns when all nodes route by this catalog.
    arrivals: ArrivalEstimator
    catalog_listeners: list[Callable[[], None]] = field(default_factory=list)
    handed_over: list[Callable[[Deadline], Awaitable[None]]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.router.watch_catalog(self._catalog_changed)

    def _catalog_changed(self) -> None:
        for listener in self.catalog_listeners:
            listener()

    @property
    def catalog(self) -> TopicCatalog:
        return self.router.catalog

    def is_inherited(self, row: StoredMirror) -> bool:
        """Returns whether a mirror came with data that was copied from a cluster with another
        label. It must leave its source alone, which that cluster may still be copying."""
        return StoredMirrorLabel.FromString(row.config).cluster_label != self.cluster.label

    def labelled(self, row: StoredMirror) -> StoredMirror:
        """Returns the mirror as one that was started in this cluster."""
        if not self.is_inherited(row):
            return row
        stored = StoredMirrorLabel.FromString(row.config)  # It keeps the other fields.
        stored.cluster_label = self.cluster.label
        return replace(row, config=stored.SerializeToString())

    def now_ms(self) -> int:
        return self.cluster.time.now_ms()

    async def until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Waits for a condition on the catalog. Returns False at the timeout."""
        return await until(self.catalog_listeners, condition, timeout_s)

    async def submit(self, command: CatalogCommand) -> None:
        """Applies a command to the catalog. Raises RequestRefused."""
        await self.access.submit(lambda: command, Done, Deadline(HOLD_S))

    async def ask[Q, R](self, group_id: int, operation: PartitionOperation[Q, R], request: Q) -> R:
        """Runs an operation on the leader of a partition. Raises RequestRefused."""
        return await self.router.ask(group_id, operation, request, Deadline(HOLD_S))

    @property
    def shared_group_ids(self) -> Sequence[int]:
        """The Raft groups that hold shared topics. The index of each is its slot."""
        pool = self.catalog.shared_groups()
        return pool.group_ids if pool else ()

    def shared_copy_pages(self, mirror: int, slot: int, size: int) -> Iterator[list[int]]:
        """Yields pages of the numbers of a mirror's topics in one shared group."""
        after = 0
        while numbers := self.catalog.shared_copies(mirror, slot, size, after):
            yield numbers
            after = numbers[-1]

    def copies(self, mirror: int) -> Iterator[int]:
        """Yields the numbers of a mirror's topics."""
        yield from (topic.number for topic in self.catalog.dedicated_copies(mirror))
        for slot in range(len(self.shared_group_ids)):
            for numbers in self.shared_copy_pages(mirror, slot, _TOPICS_PER_PAGE):
                yield from numbers

    def followed_groups(self, mirror: int) -> list[int]:
        """Returns the Raft groups that hold the topics of a mirror."""
        catalog = self.catalog
        dedicated = [
            group_id for topic in catalog.dedicated_copies(mirror) for group_id in topic.group_ids
        ]
        slots = enumerate(self.shared_group_ids)
        return dedicated + [
            group_id for slot, group_id in slots if catalog.shared_copies(mirror, slot, 1)
        ]

    async def change(self, row: StoredMirror, **values: Any) -> None:
        """Changes a mirror if its revision is still that of `row`. Raises RequestRefused."""

        def make() -> PutMirror:
            current = self.catalog.mirrors.get(row.number)
            if current and current.revision == row.revision:
                return PutMirror(mirror=replace(row, **values))
            text = f"mirror {row.name} has changed meanwhile"
            raise RequestRefused("OPERATION_CONFLICT", text, retriable=True)

        await self.access.submit(make, Done, Deadline(HOLD_S))

    async def resume_expiry(self, row: StoredMirror) -> None:
        """Lets the queues of an ended drain expire again. Shared ones were parked without a due
        time, so they have to be woken."""
        if drained_subscriptions(row.position):
            await self.submit(WakeAll())

    async def require_catalog(self, host: LocalReplica, version: int) -> None:
        """Logs that the leaders of a Raft group need at least this version of the catalog. Raises
        the errors of `propose`."""
        if self.catalog.version < version:
            await self.access.current(Deadline(HOLD_S))
        await require_catalog(host, self.catalog)


class MirrorWriter(CommandWriter):
    """Proposes commands for one revision of a mirror, and raises RaftRefused after a change."""

    def __init__(self, context: MirrorContext, row: StoredMirror, host: LocalReplica) -> None:
        super().__init__(context.cluster, host)
        self._context = context
        self._row = row
        self._host = host

    def check_room(self, local: LocalReplica) -> None:
        """Raises RequestRefused if the disks cannot take records."""
        self._context.router.refuse_if_full(local, disk_full=self._context.disk.full)

    def _propose(self, local: LocalReplica, propose: Proposer) -> asyncio.Future[object] | None:
        current = self._context.catalog.mirrors.get(self._row.number)
        if current is None or current.revision != self._row.revision:
            raise RaftRefused("the mirror has changed")
        is_held = local.backup_hold.is_active or self._host.backup_hold.is_active
        if is_held and current.phase in COPYING_PHASES:
            return None  # A backup needs a moment in which no dead letter or commit arrives.
        return super()._propose(local, propose)


async def until(
    listeners: list[Callable[[], None]], condition: Callable[[], object], timeout_s: float | None
) -> bool:
    """Tests the condition whenever the listeners are called. Returns False at the timeout."""
    if condition():
        return True
    changed = asyncio.Event()
    listeners.append(changed.set)
    try:
        await wait_until(condition, changed, timeout_s)
    finally:
        listeners.remove(changed.set)
    return bool(condition())
