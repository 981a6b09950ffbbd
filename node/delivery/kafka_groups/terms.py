"""Holds the Kafka groups that this node coordinates, and runs their timeouts.

Groups are divided among shards (see `locator`). A term is the time for which one node coordinates
one shard. `CoordinatorTerm` has the groups of a term, and `CoordinatorTerms` begins and ends the
terms of this node. A group's key is its escaped name.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from cluster.api import Cluster
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import QUICK_RETRY_S, SLOW_RETRY_S, every, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns, pause_if_due
from node.base.work.steps import Steps, completed
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.kafka_groups.model import (
    ALL_GROUPS_BYTES_MAX,
    GroupError,
    GroupRefused,
    GroupType,
    Machine,
)
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.delivery.kafka_groups.stores import GroupPartitions, GroupRowStore
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.partition_router import PartitionRouter
from node.v1.groups_pb2 import GroupRecord

logger = logging.getLogger(__name__)

# The timeout of one storage operation. Requests of a connection wait for each other, so it stays
# below the shortest session timeout.
STEP_S = 5.0
_GROUP_OVERHEAD_BYTES = 2_048

_MACHINES = {cls.group_type: cls for cls in (GroupMachine, ConsumerGroupMachine, ShareGroupMachine)}

_TICK_S = 0.1
_SEQUENCE_BITS_PER_MS = 16  # A term's sequence numbers begin at its wall time, shifted by this.


@dataclass(eq=False, repr=False)
class CoordinatorTerm:
    """Loads groups on demand, runs their timeouts, and ends with its `store`.

    A group is *hosted*, or in memory, from `open` or `load` until it has no users, members or
    unsaved changes. Its `users` are the running requests and background saves, and its `machine`
    holds its members.

    `now_ms` is the clock of the members' timeouts. It advances only while there are groups, and not
    while the process is stalled. Offset commits are ordered by `epoch` and `next_sequence`.
    """

    store: GroupRowStore
    _objects: CatalogObjects
    _offsets: GroupOffsets
    _tasks: TaskGroup
    _sequence: int
    room: Callable[[], int]  # returns the bytes that the node's groups may add
    wake: Callable[[], None]  # starts the timer that calls `tick`, and `end` once the term is over

    def __post_init__(self) -> None:
        self.now_ms = 0
        self.epoch = self.store.epoch
        self.used_bytes = 0
        self.is_loaded = False  # whether every group with members has been opened
        self._groups: dict[str, HostedGroup] = {}
        self._load_lock = asyncio.Lock()
        self._loading_key: str | None = None  # the key of the group that holds that lock

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    async def load(self, key: str) -> None:
        """Loads a saved group in steps. Call it before `open`, which would load without a pause."""
        if key in self._groups or key not in self.store.keys:
            return
        async with self._load_lock:
            if not self.store.is_current or key in self._groups:
                return
            if record := self.store.record(key):
                self._loading_key = key
                try:
                    machine = await in_turns(loading_steps(record, self.now_ms))
                finally:
                    self._loading_key = None
                group = self._host(key, record, machine)
                self._drop_if_unused(group)

    @contextmanager
    def open(self, key: str, name: str = "") -> Iterator[HostedGroup]:
        """Keeps a group in memory, even one that does not exist yet."""
        self.store.check()
        if key == self._loading_key:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        if (group := self._groups.get(key)) is None:
            saved = self.store.record(key) or stored_group(self._objects.catalog, key)
            record = saved or GroupRecord(name=name)
            machine = completed(loading_steps(record, self.now_ms))
            group = self._host(key, record, machine)
        if group.is_deleting:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        group.name = group.name or name
        group.users += 1
        try:
            yield group
        finally:
            group.users -= 1
            self._drop_if_unused(group)

    def hosted(self) -> list[HostedGroup]:
        """Returns the groups that are in memory."""
        return list(self._groups.values())

    def has_members(self, key: str) -> bool:
        """Returns whether the group is in memory and has members."""
        return key in self._groups and bool(self._groups[key].machine.members)

    def count(self, group: HostedGroup) -> None:
        """Updates the memory budget after a group's members have changed."""
        size = group.machine.size + _GROUP_OVERHEAD_BYTES
        self.used_bytes += size - group.counted_bytes
        group.counted_bytes = size

    async def tick(self, elapsed_ms: int) -> None:
        """Expires members, and saves the changes that no running request is going to save."""
        self.now_ms += elapsed_ms
        for group in self.hosted():
            if group.machine.due_ms <= self.now_ms:
                await self._expire(group)
            needs_save = not group.is_saved and not group.users and group.exists
            if needs_save and self._is_still_hosted(group):
                group.users += 1  # until the task ends
                self._tasks.start(self._save(group), name="save group")

    def end(self) -> None:
        self.store.end()
        for group in self._groups.values():
            group.machine.refuse_waiting(GroupError.NOT_COORDINATOR, self.now_ms)

    def _host(self, key: str, record: GroupRecord, machine: Machine) -> HostedGroup:
        has_subscription = partial(self._offsets.is_kept, key)
        group = HostedGroup(
            key, record, machine, self._objects, self.store, is_kept=has_subscription
        )
        self._groups[key] = group
        self.count(group)
        return group

    def _is_still_hosted(self, group: HostedGroup) -> bool:
        """Returns False if the group was dropped, or the term ended, during an await."""
        return self._groups.get(group.key) is group and self.store.is_current

    async def _expire(self, group: HostedGroup) -> None:
        """Removes timed-out members, with pauses: after a failover, all may expire in one tick."""
        while group.machine.due_ms <= self.now_ms and self._is_still_hosted(group):
            bytes_before = group.machine.size
            group.machine.expire(self.now_ms)
            self.count(group)
            self._drop_if_unused(group)
            freed_bytes = bytes_before - group.machine.size
            if freed_bytes <= 0:
                return
            await pause_if_due()

    def _drop_if_unused(self, group: HostedGroup) -> None:
        """Drops the group from memory if nothing needs it, and otherwise keeps the timer
        running."""
        is_unused = not group.users and group.machine.is_idle
        if is_unused and (group.is_saved or not group.exists):
            self.used_bytes -= group.counted_bytes
            self._groups.pop(group.key, None)
        elif self.store.is_current:
            self.wake()

    async def _save(self, group: HostedGroup) -> None:
        try:
            await group.save(Deadline(STEP_S))
        except (GroupRefused, RequestRefused) as refused:
            logger.info("consumer group %s is not saved yet: %s", group.key, refused)
            await asyncio.sleep(SLOW_RETRY_S)
        finally:
            group.users -= 1
        self._drop_if_unused(group)


def loading_steps(record: GroupRecord, now_ms: int) -> Steps[Machine]:
    """Builds a group's machine in steps, between which the caller can let other tasks run."""
    machine_type = _MACHINES[GroupType(record.type)]
    if record.members:
        return (yield from machine_type.loading_steps(record, now_ms))
    return machine_type(record, now_ms)


@dataclass(eq=False, repr=False)
class CoordinatorTerms:
    """This node's terms, at most one per shard. They share one timer and one memory budget."""

    _cluster: Cluster
    _router: PartitionRouter
    _access: CatalogAccess
    _objects: CatalogObjects
    _offsets: GroupOffsets
    _locator: CoordinatorLocator
    _tasks: TaskGroup

    def __post_init__(self) -> None:
        self._partitions = GroupPartitions(self._router, self._locator)
        self._terms: dict[int, CoordinatorTerm] = {}
        self._begin_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._is_ticking = False

    def current(self) -> dict[int, CoordinatorTerm]:
        """Returns the terms by shard, and drops those that have ended."""
        for shard in [shard for shard, term in self._terms.items() if not term.store.is_current]:
            self.end(shard)
        return dict(self._terms)

    def end(self, shard: int) -> None:
        if (term := self._terms.pop(shard, None)) is not None:
            term.end()

    async def at(self, shard: int) -> CoordinatorTerm:
        """Returns the shard's term, and begins one if necessary. Raises GroupRefused unless this
        node coordinates the shard."""
        if (term := self._terms.get(shard)) is not None and term.store.is_current:
            return term
        self.end(shard)
        deadline = Deadline(STEP_S)
        try:
            async with asyncio.timeout_at(deadline.at), self._begin_locks[shard]:
                # Another request may have begun the term while this one waited for the lock.
                if (term := self.current().get(shard)) is not None:
                    return term
                return self._add(shard, await self._partition_store(shard, deadline))
        except TimeoutError as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR) from error

    async def catch_up(self) -> None:
        """Waits until the catalog has every change that was made before this call."""
        try:
            await self._access.current(Deadline(STEP_S))
        except RequestRefused as refused:
            raise GroupRefused(GroupError.NOT_COORDINATOR, str(refused)) from refused

    async def _partition_store(self, shard: int, deadline: Deadline) -> GroupRowStore:
        router = self._router

        def is_settled() -> bool:
            """Returns False while this node has been elected but cannot serve yet."""
            return not router.elected_term(shard) or router.led_here(shard) is not None

        await poll_until(is_settled, QUICK_RETRY_S, deadline)
        if self._locator.node_at(shard) != router.node_id:
            raise GroupRefused(GroupError.NOT_COORDINATOR)
        store = GroupRowStore(self._partitions, shard, self._tasks)
        await store.begin(deadline)
        await self.catch_up()  # The earlier terms have also written to the catalog.
        return store

    def _add(self, shard: int, store: GroupRowStore) -> CoordinatorTerm:
        store.check()
        # A forced recovery can repeat an epoch, but must not repeat its sequences.
        sequence = self._cluster.platform.clock.wall_ms() << _SEQUENCE_BITS_PER_MS
        term = self._terms[shard] = CoordinatorTerm(
            store, self._objects, self._offsets, self._tasks, sequence, self._room, self._wake
        )
        return term

    def _room(self) -> int:
        return ALL_GROUPS_BYTES_MAX - sum(term.used_bytes for term in self._terms.values())

    def _wake(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            with suppress(TaskGroupClosing):
                self._tasks.start(self._tick(), name="group timeouts")

    async def _tick(self) -> None:
        """Runs the timeouts of all terms, until none of them has a group in memory."""
        async for elapsed_ms in every(_TICK_S):
            terms = [term for term in self.current().values() if term.used_bytes]
            if not terms:
                break
            for term in terms:
                await term.tick(elapsed_ms)
        self._is_ticking = False
