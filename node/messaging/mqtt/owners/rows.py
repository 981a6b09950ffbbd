"""Writes the rows of a coordinator during one term of its leader, in the order of the decisions."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from cluster import features
from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.errors import RequestRefused
from node.partition.commands import ChangeGroupRows, GroupRowsChanged
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupRow, GroupRowsChange
from node.v1.mqtt_owners_pb2 import MqttEpochRow

LEASES = ""  # This key has the leases, and the last epoch as row 0.

_STEPS_PER_WRITE = 1024
_BYTES_PER_WRITE = 1 << 20
_EPOCHS_PER_MS = 1024

_Step = GroupRow | Callable[[], None]


class CoordinatorRows:
    """The leader decides in memory, ahead of the log. A failover keeps a prefix of its writes, so
    every effect outside the leader must go through `then` or `committed`."""

    def __init__(
        self,
        router: PartitionRouter,
        local: LocalReplica,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
    ) -> None:
        self.local = local
        self.term = 0  # the epoch of the partition's rows, which fences earlier leaders
        self._router = router
        self._raft_term = local.store.leader_term
        self._wall_ms = wall_ms
        self._sequence = self._last_epoch = 0
        self._steps = Coalescer[None, _Step](tasks, "write claims", self._write)
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._has_ended = False

    @property
    def is_current(self) -> bool:
        is_led = self._router.led_here(self.local.group_id) is self.local
        return is_led and self.local.store.leader_term == self._raft_term and not self._has_ended

    async def begin(self) -> dict[str, dict[int, bytes]]:
        """Returns the stored rows by key and number. Raises NotLeader."""
        self.term = await self._propose(GroupRowsChange())
        stored = self.local.store.machine.group_rows.groups
        self._last_epoch = MqttEpochRow.FromString(stored.get(LEASES, {}).get(0, b"")).last
        return stored

    def next_epoch(self) -> int:
        """The time keeps epochs rising when a partition is replaced or recovered."""
        self._last_epoch = max(self._last_epoch + 1, self._wall_ms() * _EPOCHS_PER_MS)
        return self._last_epoch

    def put(self, key: str, number: int, value: bytes) -> None:
        """An empty value deletes the row."""
        self._add(GroupRow(key=key, number=number, value=value))

    def then(self, effect: Callable[[], None]) -> None:
        """Calls `effect` once all earlier rows are committed, unless the term ends first."""
        self._add(effect)

    async def committed(self) -> None:
        """Waits until all earlier rows are committed. Raises NotLeader."""
        if self._has_ended:
            raise NotLeader("the term has ended")
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[done] = None
        self.then(partial(_resolve, done))
        try:
            await done
        finally:
            del self._waiters[done]

    def end(self) -> None:
        self._has_ended = True
        for done in self._waiters:
            if not done.done():
                done.set_exception(NotLeader("the term has ended"))

    def _add(self, step: _Step) -> None:
        with suppress(TaskGroupClosing):
            self._steps[None].append(step)

    async def _write(self, _: None, waiting: deque[_Step]) -> None:
        sizes = (step.ByteSize() if isinstance(step, GroupRow) else 0 for step in waiting)
        count = batch_length(sizes, _STEPS_PER_WRITE, _BYTES_PER_WRITE)
        steps = [waiting.popleft() for _at in range(count)]
        if rows := [step for step in steps if isinstance(step, GroupRow)]:
            self._sequence += 1
            change = GroupRowsChange(epoch=self.term, sequence=self._sequence, rows=rows)
            last = MqttEpochRow(last=self._last_epoch).SerializeToString()
            change.rows.add(key=LEASES, number=0, value=last)
            try:
                if await self._propose(change) != self.term:
                    self.end()
            except NotLeader:
                self.end()
        for step in steps:
            if not (self._has_ended or isinstance(step, GroupRow)):
                step()

    async def _propose(self, change: GroupRowsChange) -> int:
        """Repeats the change while the term lasts. Its sequence number makes a repeat void."""
        local, data = self.local, change.SerializeToString()
        while self.is_current:
            with suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown, RequestRefused):
                await self._router.ensure_machine_version(local, features.GROUP_COORDINATORS)
                if self.is_current:
                    reply = await propose(local, ChangeGroupRows(local.store.stamp(), data))
                    assert isinstance(reply, GroupRowsChanged), f"{reply}"
                    return reply.epoch
            await asyncio.sleep(QUICK_RETRY_S)
        raise NotLeader("the term has ended")


def _resolve(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)
