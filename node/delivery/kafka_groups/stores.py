"""Stores the members of groups for one term of a coordinator, and fences the earlier terms."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from cluster.api import Group, NotLeader
from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer, batch_length
from node.base.rpc.call import Deadline
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.delivery.kafka_groups.partitions import PAGE_BYTES, PartitionLink
from node.delivery.kafka_groups.records import record_of_rows
from node.store.metadata.topics.model import GROUPS_TOPIC
from node.store.metadata.topics.tables import TopicTables
from node.v1.group_rows_pb2 import GroupRow, GroupRowsChange, ReadGroupRows
from node.v1.groups_pb2 import GroupRecord

_WRITE_S = 5.0
_SAVES_PER_WRITE = 256


class GroupStore(ABC):
    """Raises GroupRefused NOT_COORDINATOR once the term has ended. Unless it `has_rows`, the
    members are part of a group's catalog object."""

    epoch: int
    has_rows = False
    is_remote = False  # Such a store learns of a later term only when it reads or writes.
    _has_ended = False

    @property
    @abstractmethod
    def is_current(self) -> bool:
        """Whether the term lasts, as far as this node knows. It never becomes true again."""

    @abstractmethod
    async def confirm(self, deadline: Deadline) -> None:
        """Returns when a majority has confirmed that no later coordinator existed at this call."""

    def end(self) -> None:
        self._has_ended = True

    def check(self) -> None:
        if not self.is_current:
            raise GroupRefused(GroupError.NOT_COORDINATOR)

    @property
    def keys(self) -> Collection[str]:
        """The groups that have rows."""
        return ()

    def record(self, key: str) -> GroupRecord | None:
        return None

    async def put(self, key: str, record: GroupRecord | None) -> None:  # noqa: B027
        """Returns when a group's rows are replicated. None deletes them."""


class ControllerStore(GroupStore):
    """Lasts while this node leads the controller and the internal topic does not exist. The entry
    that creates that topic therefore separates this term from those of its partitions."""

    def __init__(self, controller: Group, catalog: TopicTables) -> None:
        self.epoch = controller.term
        self._controller = controller
        self._catalog = catalog

    @property
    def is_current(self) -> bool:
        self._has_ended |= self._catalog.internal_topic(GROUPS_TOPIC) is not None
        self._has_ended |= not self._controller.is_leader or self._controller.term != self.epoch
        return not self._has_ended

    async def confirm(self, deadline: Deadline) -> None:
        try:
            async with asyncio.timeout(deadline.left_s()):
                await self._controller.read_index()
        except (NotLeader, TimeoutError) as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR) from error
        self.check()


class _Save(NamedTuple):
    rows: list[GroupRow]
    done: asyncio.Future[None]


class GroupRowStore(GroupStore):
    """Keeps a copy of a partition's rows, and writes those that differ from it.

    A write that fails ends the term, because the copy may then be wrong. The next term, which can
    be on the same node, reads the rows again.
    """

    has_rows = True

    def __init__(self, link: PartitionLink, tasks: TaskGroup) -> None:
        self.epoch = 0
        self.is_remote = not link.is_local
        self._link = link
        self._rows: dict[str, dict[int, bytes]] = {}
        self._numbers: dict[str, dict[str, int]] = {}  # by key and member id
        self._sequence = 0
        self._saves = Coalescer[None, _Save](tasks, "save groups", self._write, self._abandon)

    async def begin(self, deadline: Deadline) -> None:
        """Fences the earlier terms, and then reads what they have saved."""
        self.epoch = await self._link.change(GroupRowsChange(), deadline)
        request = ReadGroupRows(after="")
        while self.epoch:
            page = await self._link.read(request, deadline)
            self._note(page.epoch)
            for row in page.rows:
                self._rows.setdefault(row.key, {})[row.number] = row.value
            if not page.has_more:
                return
            request.after = page.rows[-1].key
            await asyncio.sleep(0)
        raise GroupRefused(GroupError.NOT_COORDINATOR)

    @property
    def is_current(self) -> bool:
        self._has_ended |= not self._link.is_intact
        return not self._has_ended

    async def confirm(self, deadline: Deadline) -> None:
        self._note((await self._link.read(ReadGroupRows(), deadline)).epoch)

    @property
    def keys(self) -> Collection[str]:
        return self._rows.keys()

    def record(self, key: str) -> GroupRecord | None:
        if (rows := self._rows.get(key)) is None:
            return None
        record = record_of_rows(rows)
        ids = (member.member_id for member in record.members)
        self._numbers[key] = dict(zip(ids, sorted(rows)[1:], strict=True))
        return record

    async def put(self, key: str, record: GroupRecord | None) -> None:
        self.check()
        old, numbers = self._rows.pop(key, {}), self._numbers.pop(key, {})
        new: dict[int, bytes] = {}
        if record is not None:
            self._rows[key], self._numbers[key] = new, {}
            last = max(old, default=0)
            for member in record.members:
                number = numbers.get(member.member_id) or (last := last + 1)
                self._numbers[key][member.member_id] = number
                new[number] = member.SerializeToString(deterministic=True)
            head = {f.name: value for f, value in record.ListFields() if f.name != "members"}
            new[0] = GroupRecord(**head).SerializeToString(deterministic=True)
        changed = [number for number in sorted(old | new) if old.get(number) != new.get(number)]
        rows = [GroupRow(key=key, number=number, value=new.get(number)) for number in changed]
        # Even without rows it must wait, since the caller of an earlier save may have given up.
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._saves[None].append(_Save(rows, done))
        await done
        self.check()

    async def _write(self, _: None, waiting: deque[_Save]) -> None:
        sizes = (sum(row.ByteSize() for row in save.rows) for save in waiting)
        count = batch_length(sizes, _SAVES_PER_WRITE, PAGE_BYTES)
        self._sequence += 1
        change = GroupRowsChange(epoch=self.epoch, sequence=self._sequence)
        for at in range(count):
            change.rows.extend(waiting[at].rows)
        if change.rows and self.is_current:
            epoch = 0
            with suppress(GroupRefused):
                epoch = await self._link.change(change, Deadline(_WRITE_S))
            self._has_ended |= epoch != self.epoch
        for _at in range(count):
            if not (done := waiting.popleft().done).done():
                done.set_result(None)

    def _abandon(self, save: _Save) -> None:
        self.end()
        if not save.done.done():
            save.done.set_result(None)

    def _note(self, epoch: int) -> None:
        self._has_ended |= epoch != self.epoch
        self.check()
