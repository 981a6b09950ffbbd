"""Writes a coordinator's rows to an internal partition, in order and fenced by its term.

Kafka's groups and MQTT's client ids have such coordinators. A new coordinator begins its term with
an empty change, for which the partition issues a new epoch. From then on the partition ignores
changes with any other epoch, and those whose sequence number it has already seen.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import islice

from cluster.api import NotLeader
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.partition.commands import ChangeGroupRows, GroupRowsChanged
from node.store.metadata.partition_router import propose
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupRow, GroupRowsChange

PAGE_BYTES = 1 << 20  # of one read or write, unless rows that belong together have more

# A step is either rows that commit atomically, or a callback that follows all earlier rows.
_Step = list[GroupRow] | Callable[[], None]
# This replicates a change and returns the partition's latest epoch, or raises NotLeader.
_Send = Callable[[GroupRowsChange], Awaitable[int]]


class FencedRowWriter:
    """Keeps one write in flight, and batches the steps that arrive meanwhile.

    A write that fails ends the term, because the coordinator's memory is then ahead of the log.
    """

    def __init__(self, send: _Send, tasks: TaskGroup, *, steps_max: int) -> None:
        self.term = 0  # The coordinator sets this to the epoch that it was issued.
        self.has_ended = False
        self._send = send
        self._steps_max = steps_max
        self._sequence = 0
        # A single queue, under the key None, which `_write` drains in a background task.
        self._steps = Coalescer[None, _Step](tasks, "write rows", self._write, lambda _: self.end())
        self._waiters: dict[asyncio.Future[None], None] = {}

    def add(self, step: _Step) -> None:
        try:
            self._steps[None].append(step)
        except TaskGroupClosing:
            self.end()

    def then(self, effect: Callable[[], None]) -> None:
        """Calls `effect` once all earlier rows are committed, unless the term ends first."""
        self.add(effect)

    async def committed(self) -> None:
        """Waits until all earlier rows are committed. Raises NotLeader."""
        if self.has_ended:
            raise NotLeader("the term has ended")
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[done] = None
        self.add(lambda: None if done.done() else done.set_result(None))
        try:
            await done
        finally:
            del self._waiters[done]

    def end(self) -> None:
        self.has_ended = True
        for done in self._waiters:
            if not done.done():
                done.set_exception(NotLeader("the term has ended"))

    async def _write(self, _: None, waiting: deque[_Step]) -> None:
        """Commits the next batch of steps, and then runs its callbacks."""
        sizes = (0 if callable(step) else sum(map(GroupRow.ByteSize, step)) for step in waiting)
        # The steps stay queued during the write, so that its cancellation ends the term.
        steps = list(islice(waiting, batch_length(sizes, self._steps_max, PAGE_BYTES)))
        rows = [row for step in steps if not callable(step) for row in step]
        if rows:
            self._sequence += 1
            change = GroupRowsChange(epoch=self.term, sequence=self._sequence, rows=rows)
            try:
                if await self._send(change) != self.term:
                    self.end()
            except NotLeader:
                self.end()
        for step in steps:
            waiting.popleft()
            if callable(step) and not self.has_ended:
                step()


async def propose_rows(local: LocalReplica, change: GroupRowsChange) -> int:
    """Replicates a change on the partition's leader, and returns the latest epoch."""
    reply = await propose(local, ChangeGroupRows(local.store.stamp(), change.SerializeToString()))
    assert isinstance(reply, GroupRowsChanged), f"{reply}"
    return reply.epoch
