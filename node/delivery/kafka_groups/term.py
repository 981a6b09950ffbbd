"""Holds the groups that a node coordinates for one shard during one term."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from cluster.tasks import TaskGroup
from node.base.background.timing import SLOW_RETRY_S
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.base.work.steps import completed, in_turns
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.machine import Machine
from node.delivery.kafka_groups.machine_types import loading_steps
from node.delivery.kafka_groups.model import (
    GroupError,
    GroupRefused,
    GroupType,
)
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.delivery.kafka_groups.stores import GroupStore
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.topics.tables import TopicTables
from node.v1.groups_pb2 import GroupRecord

logger = logging.getLogger(__name__)

# Requests of a connection wait for each other, so this stays below the shortest session timeout.
STEP_S = 5.0
_GROUP_OVERHEAD_BYTES = 2_048
_EXPIRED_BYTES_PER_US = 40


class CoordinatorTerm:
    """Loads groups on demand, runs their timeouts, and ends with its `store`.

    `now_ms` advances only while there are groups, and not while the process stands still. Commits
    are ordered by `epoch` and `next_sequence`. `room` returns the bytes that the node's groups may
    add. `wake` makes sure that `tick` is called, and that waiting requests end with the term.
    """

    def __init__(
        self,
        store: GroupStore,
        objects: CatalogObjects,
        offsets: GroupOffsets,
        tasks: TaskGroup,
        *,
        wall_ms: int,
        room: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self.now_ms = 0
        self.epoch = store.epoch
        self.store = store
        self.used_bytes = 0
        self.is_loaded = False  # whether every group with members has been opened
        self.wake = wake
        self._room = room
        self._objects = objects
        self._offsets = offsets
        self._tasks = tasks
        self._groups: dict[str, HostedGroup] = {}
        self._loads = asyncio.Lock()
        self._loading: str | None = None  # the key of the group that holds that lock
        # A forced recovery can repeat an epoch, but must not repeat its sequences.
        self._sequence = wall_ms << 16

    @property
    def is_current(self) -> bool:
        return self.store.is_current

    @property
    def room(self) -> int:
        return self._room()

    def check(self) -> None:
        self.store.check()

    async def confirm(self, deadline: Deadline) -> None:
        """Returns when a majority has confirmed that no later coordinator existed at this call."""
        await self.store.confirm(deadline)

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    async def load(self, key: str) -> None:
        """Precedes `open`, which would build all the saved members of a group without a pause."""
        if key in self._groups or key not in self.store.keys:
            return
        async with self._loads:
            if self.is_current and key not in self._groups and (record := self.store.record(key)):
                self._loading = key
                try:
                    machine = await in_turns(loading_steps(record, self.now_ms))
                finally:
                    self._loading = None
                self._release(self._host(key, record, machine))

    @contextmanager
    def open(self, key: str, name: str = "") -> Iterator[HostedGroup]:
        """Keeps a group in memory, even one that does not exist yet."""
        self.check()
        if key == self._loading:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        if (group := self._groups.get(key)) is None:
            saved = self.store.record(key) or stored_group(self._objects.catalog, key)
            record = saved or GroupRecord(name=name)
            group = self._host(key, record, completed(loading_steps(record, self.now_ms)))
        if group.is_deleting:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        group.name = group.name or name
        group.users += 1
        try:
            yield group
        finally:
            group.users -= 1
            self._release(group)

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

    async def tick(self, elapsed_ms: int, pace: WorkPace) -> None:
        self.now_ms += elapsed_ms
        for group in self.hosted():
            if group.machine.due_ms <= self.now_ms:
                await self._expire(group, pace)
            if not group.is_saved and not group.users and group.exists and self._hosts(group):
                group.users += 1
                self._tasks.start(self._save(group), name="save group")

    def end(self) -> None:
        self.store.end()
        for group in self._groups.values():
            group.machine.refuse_waiting(GroupError.NOT_COORDINATOR, self.now_ms)

    def _host(self, key: str, record: GroupRecord, machine: Machine) -> HostedGroup:
        kept = partial(is_kept, self._objects.catalog, self._offsets, key)
        group = HostedGroup(key, record, machine, self._objects, self.store, is_kept=kept)
        self._groups[key] = group
        self.count(group)
        return group

    def _hosts(self, group: HostedGroup) -> bool:
        """During a pause, the group may have been dropped, or the term may have ended."""
        return self._groups.get(group.key) is group and self.is_current

    async def _expire(self, group: HostedGroup, pace: WorkPace) -> None:
        """After a failover, the members of all groups may time out in the same tick."""
        while group.machine.due_ms <= self.now_ms and self._hosts(group):
            before = group.machine.size
            group.machine.expire(self.now_ms)
            self.count(group)
            self._release(group)
            if (freed := before - group.machine.size) <= 0:
                return
            await pace.spend(freed // _EXPIRED_BYTES_PER_US)

    def _release(self, group: HostedGroup) -> None:
        if not group.users and group.machine.is_idle and (group.is_saved or not group.exists):
            self.used_bytes -= group.counted_bytes
            self._groups.pop(group.key, None)
        elif self.is_current:
            self.wake()

    async def _save(self, group: HostedGroup) -> None:
        try:
            await group.save(Deadline(STEP_S))
        except (GroupRefused, RequestRefused) as refused:
            logger.info("consumer group %s is not saved yet: %s", group.key, refused)
            await asyncio.sleep(SLOW_RETRY_S)
        finally:
            group.users -= 1
        self._release(group)


def is_kept(
    catalog: TopicTables, offsets: GroupOffsets, key: str, group_type: GroupType, topic: str
) -> bool:
    """Returns whether a group has a subscription, or may get one from a running restore."""
    if group_type is not GroupType.SHARE:
        return offsets.is_kept(key, topic)
    return offsets.is_queue(key, topic) or catalog.hidden_topic(topic) is not None
