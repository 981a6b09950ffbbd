"""Stores the members of Kafka groups for one term of a coordinator, and fences earlier terms.

Groups are divided among *shards*, the partitions of an internal topic. A *term* is the period in
which one node coordinates a shard, and its *epoch* is the number that the shard issues for it. The
shard ignores changes with an earlier epoch. A group's `key` is its escaped name.

Members are rows of their shard (`GroupRowStore`). A coordinator is usually its shard's Raft leader.
If the leader has no Kafka port, another node coordinates, and reads and writes through it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from weakref import WeakValueDictionary

from cluster.api import (
    NotLeader,
    ProposalLost,
    ProposalOutcomeUnknown,
    Throttled,
    Transferring,
)
from cluster.tasks import TaskGroup
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.locator import CoordinatorLocator, record_of_rows
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.fenced_rows import PAGE_BYTES, FencedRowWriter, propose_rows
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupRow, GroupRows, GroupRowsChange, ReadGroupRows
from node.v1.groups_pb2 import GroupRecord

_WRITE_TIMEOUT_S = 5.0
_STEPS_PER_WRITE = 512  # Each `put` gives the writer two steps: its rows, and its wait for them.
# This row has a group's record without the members. Each member has a row with a higher number.
_HEADER_ROW = 0

_LEADERSHIP_ERRORS = (NotLeader, ProposalLost, ProposalOutcomeUnknown, Throttled, Transferring)


class GroupRowStore:
    """The storage of one term. It raises GroupRefused NOT_COORDINATOR once the term has ended.

    It keeps a copy of a shard's rows, and writes those that differ from it. A write that fails ends
    the term, because the copy may then be wrong. The next term, which can be on the same node,
    reads the rows again.
    """

    def __init__(self, partitions: GroupPartitions, shard: int, tasks: TaskGroup) -> None:
        self._partitions = partitions
        self._router = partitions.router
        self._shard = shard
        # The store lasts only while the shard keeps this leader.
        self._leadership = self._router.leadership(shard)
        self._raft_term = self._router.elected_term(shard)  # 0 if another node leads
        # A remote store learns of a later term only when it reads or writes.
        self.is_remote = not self._raft_term
        self.epoch = 0  # until `begin`
        self._has_ended = False
        self._rows: dict[str, dict[int, bytes]] = {}  # by group key and row number
        self._row_numbers: dict[str, dict[str, int]] = {}  # by group key and member id
        self._writer = FencedRowWriter(self._send, tasks, steps_max=_STEPS_PER_WRITE)
        partitions.stores[shard] = self

    async def begin(self, deadline: Deadline) -> None:
        """Fences the earlier terms, and then reads what they have saved."""
        self.epoch = self._writer.term = await self._acquire_epoch(deadline)
        if not self.epoch:
            raise GroupRefused(GroupError.NOT_COORDINATOR)
        await self._load_rows(deadline)

    async def _acquire_epoch(self, deadline: Deadline) -> int:
        """Asks for a new epoch by a change that has none. Returns 0 if the leader refuses."""
        return await self._change(GroupRowsChange(), deadline)

    async def _load_rows(self, deadline: Deadline) -> None:
        request = ReadGroupRows(after="")
        while True:
            page = await self._read(request, deadline)
            for row in page.rows:
                self._rows.setdefault(row.key, {})[row.number] = row.value
            if not page.has_more:
                return
            request.after = page.rows[-1].key
            await asyncio.sleep(0)

    @property
    def is_current(self) -> bool:
        """Whether the term lasts, as far as this node knows. It never becomes true again."""
        if self._has_ended or self._writer.has_ended:
            return False
        if self.is_remote:
            return self._router.leadership(self._shard) == self._leadership
        return self._router.elected_term(self._shard) == self._raft_term

    def end(self) -> None:
        self._has_ended = True

    def check(self) -> None:
        if not self.is_current:
            raise GroupRefused(GroupError.NOT_COORDINATOR)

    async def confirm(self, deadline: Deadline) -> None:
        """Returns when a majority has confirmed that no later coordinator existed at this call."""
        epoch_only = ReadGroupRows()  # Without `after`, the leader returns no rows.
        await self._read(epoch_only, deadline)

    @property
    def keys(self) -> Collection[str]:
        """The groups that have rows."""
        return self._rows.keys()

    def record(self, key: str) -> GroupRecord | None:
        """Decodes a group, and remembers its members' row numbers for the next `put`."""
        if (rows := self._rows.get(key)) is None:
            return None
        record = record_of_rows(rows)
        member_ids = (member.member_id for member in record.members)
        _header, *member_rows = sorted(rows)
        self._row_numbers[key] = dict(zip(member_ids, member_rows, strict=True))
        return record

    async def put(self, key: str, record: GroupRecord | None) -> None:
        """Returns when a group's rows are replicated. None deletes them."""
        self.check()
        old = self._rows.pop(key, {})
        old_numbers = self._row_numbers.pop(key, {})
        new: dict[int, bytes] = {}
        if record is not None:
            last_number = max(old, default=_HEADER_ROW)
            new, self._row_numbers[key] = _encode_rows(record, old_numbers, last_number)
            self._rows[key] = new
        changed = [number for number in sorted(old | new) if old.get(number) != new.get(number)]
        # A row without a value is deleted.
        self._writer.add([GroupRow(key=key, number=n, value=new.get(n)) for n in changed])
        # Even without rows it must wait, since the caller of an earlier save may have given up.
        with suppress(NotLeader):
            await self._writer.committed()
        self.check()

    async def _send(self, change: GroupRowsChange) -> int:
        """Sends a change for the writer, which expects every failure as NotLeader."""
        try:
            self.check()
            return await self._change(change, self._router.write_deadline(_WRITE_TIMEOUT_S))
        except GroupRefused as refused:
            raise NotLeader(str(refused)) from refused

    async def _change(self, change: GroupRowsChange, deadline: Deadline) -> int:
        """Replicates a change, and returns the shard's latest epoch."""
        change.node_id = self._router.node_id
        return (await self._ask(self._partitions.change, change, deadline)).epoch

    async def _read(self, request: ReadGroupRows, deadline: Deadline) -> GroupRows:
        """Returns a page of rows, or ends the term if the shard has a later epoch."""
        page = await self._ask(self._partitions.read, request, deadline)
        if page.epoch != self.epoch:
            self._has_ended = True
        self.check()
        return page

    async def _ask[Q](
        self, operation: PartitionOperation[Q, GroupRows], request: Q, deadline: Deadline
    ) -> GroupRows:
        """Runs an operation at the shard's leader. A failure raises NOT_COORDINATOR."""
        try:
            if self.is_remote:
                return await self._router.ask(self._shard, operation, request, deadline)
            # The router would wait for the next leader, and the clients with it.
            if self.is_current and (local := self._router.led_here(self._shard)) is not None:
                async with asyncio.timeout_at(deadline.at):
                    return await operation.run(local, request)
        except (RequestRefused, TimeoutError, *_LEADERSHIP_ERRORS) as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR, str(error)) from error
        raise GroupRefused(GroupError.NOT_COORDINATOR)


def _encode_rows(
    record: GroupRecord, old_numbers: dict[str, int], last_number: int
) -> tuple[dict[int, bytes], dict[str, int]]:
    """Returns a group's rows by number, and the row numbers by member id.

    A member keeps its number, so that its row is written only if it has changed. New members get
    the numbers after `last_number`.
    """
    rows: dict[int, bytes] = {}
    numbers: dict[str, int] = {}
    for member in record.members:
        number = old_numbers.get(member.member_id)
        if not number:
            last_number += 1
            number = last_number
        numbers[member.member_id] = number
        rows[number] = member.SerializeToString(deterministic=True)
    header = {field.name: value for field, value in record.ListFields() if field.name != "members"}
    rows[_HEADER_ROW] = GroupRecord(**header).SerializeToString(deterministic=True)
    return rows, numbers


class GroupPartitions:
    """Serves the reads and writes of GroupRowStores for the shards that this node leads."""

    def __init__(self, router: PartitionRouter, locator: CoordinatorLocator) -> None:
        self.router = router
        self.change = router.offer("group.change_rows", self._change_here, changes=True)
        self.read = router.offer("group.read_rows", self._read_here)
        self._locator = locator
        self.stores = WeakValueDictionary[int, GroupRowStore]()  # the latest of each shard
        router.watch_leaders(self._leader_changed)

    def _leader_changed(self, shard: int) -> None:
        """A node can forget a leader and then learn of it again, which must not resume a term."""
        if (store := self.stores.get(shard)) is not None and not store.is_current:
            store.end()

    async def _change_here(self, local: LocalReplica, change: GroupRowsChange) -> GroupRows:
        asks_for_epoch = not change.epoch
        # Nodes may disagree about who is reachable, and must not take a shard from each other. Only
        # the node that this leader regards as the coordinator gets an epoch.
        if asks_for_epoch and change.node_id != self._locator.node_at(local.group_id):
            return GroupRows()
        return GroupRows(epoch=await propose_rows(local, change))

    async def _read_here(self, local: LocalReplica, request: ReadGroupRows) -> GroupRows:
        """Returns the current epoch, and a page of whole groups if the request has `after`."""
        await local.group.read_index()
        table = local.store.machine.group_rows
        page = GroupRows(epoch=table.epoch)
        size = 0
        keys = table.groups if request.HasField("after") else ()
        for key in sorted(key for key in keys if key > request.after):
            if size >= PAGE_BYTES:
                page.has_more = True
                break
            for number, value in sorted(table.groups[key].items()):
                size += page.rows.add(key=key, number=number, value=value).ByteSize()
        return page
