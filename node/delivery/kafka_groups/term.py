"""Holds the groups that a node coordinates during one term as the controller's leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from cluster.api import Group, NotLeader
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import SLOW_RETRY_S, every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import ALL_GROUPS_BYTES_MAX, GroupError, GroupRefused
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.store.metadata.objects.access import ObjectStore

logger = logging.getLogger(__name__)

# Requests of a connection wait for each other, so this stays below the shortest session timeout.
STEP_S = 5.0
_TICK_S = 0.1
_GROUP_OVERHEAD_BYTES = 2_048


class CoordinatorTerm:
    """Loads groups on demand, runs their timeouts, and ends with the leadership.

    `now_ms` advances only while there are groups, and not while the process stands still. Commits
    are ordered by `epoch` and `next_sequence`.
    """

    def __init__(
        self,
        controller: Group,
        objects: ObjectStore,
        offsets: GroupOffsets,
        tasks: TaskGroup,
        wall_ms: int,
    ) -> None:
        self.now_ms = 0
        self.epoch = self._term = controller.term
        self._controller = controller
        self._objects = objects
        self._offsets = offsets
        self._tasks = tasks
        self._groups: dict[str, HostedGroup] = {}
        self._bytes = 0
        # A forced recovery of the controller can repeat a term, but must not repeat its sequences.
        self._sequence = wall_ms << 16
        self._is_ticking = False

    @property
    def is_current(self) -> bool:
        return self._controller.is_leader and self._controller.term == self._term

    @property
    def room(self) -> int:
        return ALL_GROUPS_BYTES_MAX - self._bytes

    def check(self) -> None:
        if not self.is_current:
            raise GroupRefused(GroupError.NOT_COORDINATOR)

    async def confirm(self, deadline: Deadline) -> None:
        """Returns when a majority has confirmed that no later coordinator existed at this call."""
        try:
            async with asyncio.timeout(deadline.left_s()):
                await self._controller.read_index()
        except (NotLeader, TimeoutError) as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR) from error
        self.check()

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    @contextmanager
    def open(self, key: str, name: str = "") -> Iterator[HostedGroup]:
        """Keeps a group in memory, even one that does not exist yet."""
        self.check()
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = HostedGroup(
                key,
                name,
                self._objects,
                now_ms=self.now_ms,
                check_term=self.check,
                is_kept=partial(self._offsets.is_kept, key),
            )
            self.count(group)
        if group.is_deleting:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        group.name = group.name or name
        group.users += 1
        try:
            yield group
        finally:
            group.users -= 1
            self._release(group)

    def count(self, group: HostedGroup) -> None:
        """Updates the memory budget after a group's members have changed."""
        size = group.machine.size + _GROUP_OVERHEAD_BYTES
        self._bytes += size - group.counted_bytes
        group.counted_bytes = size

    def wake(self) -> None:
        """Makes sure that timeouts run, and that waiting requests end with the term."""
        if not self._is_ticking:
            self._is_ticking = True
            with suppress(TaskGroupClosing):
                self._tasks.start(self._tick(), name="group timeouts")

    def _release(self, group: HostedGroup) -> None:
        if not group.users and group.machine.is_idle and (group.is_saved or not group.exists):
            self._bytes -= group.counted_bytes
            self._groups.pop(group.key, None)
        elif self.is_current:
            self.wake()

    async def _tick(self) -> None:
        async for elapsed_ms in every(_TICK_S):
            if not self._groups or not self.is_current:
                break
            self.now_ms += elapsed_ms
            for group in list(self._groups.values()):
                if group.machine.due_ms <= self.now_ms:
                    group.machine.expire(self.now_ms)
                    self.count(group)
                    self._release(group)
                if not group.is_saved and not group.users and group.exists:
                    group.users += 1
                    self._tasks.start(self._save(group), name="save group")
        self._is_ticking = False
        for group in self._groups.values():
            group.machine.refuse_waiting(GroupError.NOT_COORDINATOR, self.now_ms)

    async def _save(self, group: HostedGroup) -> None:
        try:
            await group.save(Deadline(STEP_S))
        except (GroupRefused, RequestRefused) as refused:
            logger.info("consumer group %s is not saved yet: %s", group.key, refused)
            await asyncio.sleep(SLOW_RETRY_S)
        finally:
            group.users -= 1
        self._release(group)
