"""Sends the next batches of many topics of a shared group in one request.

Copies wait in the `PartitionBatcher` of their topic, which joins their `Lane` when all its earlier
records are answered. One task per lane repeats three steps: `_take` takes a batch from each
batcher, `_send` sends them as one request, and `_store` tells each batcher its outcome.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from itertools import islice

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.log.produce.batch_sender import ANSWER_MARGIN_S
from node.log.produce.batcher import PartitionBatcher
from node.log.produce.budget import Budget
from node.log.produce.fan_out_window import FanOutWindow
from node.log.produce.group_appends import COPIED_BYTES_MAX, COPIES_MAX
from node.log.produce.group_copies import CopyBatch, GroupCopies, Lane
from node.log.produce.group_requests import GroupRequests
from node.log.produce.unanswered import BATCH_BYTES_MAX
from node.store.replica.retained_entries import ENTRY_RATIO_MAX
from node.v1 import shared_pb2 as pb

_AWAITED_MAX = 100_000
# A request has only a few different batches with records of this size, so that instances refer to
# its entry. For smaller records, more Raft rounds would cost more than a second write.
_LARGE_RECORD_BYTES = 16 << 10

_Ready = OrderedDict[PartitionBatcher, None]


class GroupBatcher:
    """Collects batchers while a request of their lane is in flight."""

    def __init__(
        self, requests: GroupRequests, window: FanOutWindow, budget: Budget, tasks: TaskGroup
    ) -> None:
        self.requests = requests
        # The numbers of the topics whose latest copies had a consumer waiting for them.
        self.awaited: set[int] = set()
        self._window = window
        self._sending_budget = budget
        self._lanes: dict[Lane, _Ready] = {}  # the batchers that each lane has yet to visit
        self._senders = KeyedTasks(tasks, "send copies")
        # The copies of each request, by the timeout through which `end_withdrawn` cancels it.
        self._in_flight: dict[asyncio.Timeout, list[GroupCopies]] = {}

    def open(self, lane: Lane, delay_s: float = 0) -> _Ready:
        """Starts the lane's task unless it is running. It begins after the delay."""
        if lane not in self._lanes:
            self._lanes[lane] = OrderedDict()
            self._senders.start(lane, self._drain, lane, delay_s)
        return self._lanes[lane]

    def join(self, lane: Lane, batcher: PartitionBatcher) -> None:
        self.open(lane)[batcher] = None

    def end_withdrawn(self) -> None:
        """Stops repeating the requests whose copies have all been withdrawn."""
        for timeout, sent in self._in_flight.items():
            if not timeout.expired() and all(copies.is_withdrawn for copies in sent):
                timeout.reschedule(0)

    async def _drain(self, lane: Lane, delay_s: float) -> None:
        ready = self._lanes[lane]
        if delay_s:
            await asyncio.sleep(delay_s)
        while ready:
            load = partial(_next_load, ready)
            async with self._window.passing_copies(lane.fan_out, lane.host_id, load):
                while not self._sending_budget.fits(1):
                    await self._sending_budget.given()
                if batches := _take(ready):
                    await self._store(lane.host_id, batches)
        del self._lanes[lane]

    async def _store(self, host_id: int, batches: dict[PartitionBatcher, CopyBatch]) -> None:
        try:
            unstored = await self._send(host_id, batches)
        except RequestRefused, TimeoutError:
            for batcher in batches:
                batcher.copies_unanswered()
            return
        for batcher in batches:
            if batcher not in unstored:
                batcher.copies_stored()
        for batcher in unstored:
            batcher.copies_returned()
            await pause_if_due()

    async def _send(
        self, host_id: int, batches: dict[PartitionBatcher, CopyBatch]
    ) -> dict[PartitionBatcher, None]:
        """Returns the batchers whose copies are not stored. An exception leaves that unknown."""
        indexes = {batch: index for index, batch in enumerate(dict.fromkeys(batches.values()))}
        encoded = [batch_of([data for one in batch for data in one.records]) for batch in indexes]
        numbers = [batcher.topic_number for batcher in batches]
        batch_indexes = [indexes[batch] for batch in batches.values()]
        request = pb.AppendCopiesRequest(
            batches=encoded, numbers=numbers, batch_places=batch_indexes
        )
        sent = [copies for batch in indexes for copies in batch]
        answer_by = max([copies.answer_by for copies in sent]) - ANSWER_MARGIN_S
        deadline = Deadline(answer_by - asyncio.get_running_loop().time())
        size = sum(map(len, encoded))
        async with asyncio.timeout(None) as timeout:
            self._in_flight[timeout] = sent
            self._sending_budget.take(size)
            try:
                response = await self.requests.send(host_id, request, deadline)
            finally:
                self._sending_budget.give(size)
                del self._in_flight[timeout]
        if len(self.awaited) > _AWAITED_MAX:
            self.awaited.clear()
        self.awaited.difference_update(numbers)
        self.awaited.update(response.awaited_numbers)
        batchers = list(batches)
        return {batchers[index]: None for index in response.unstored}


def _take(ready: _Ready) -> dict[PartitionBatcher, CopyBatch]:
    """Returns the batches of the next request, which their batchers now count as sent."""
    taken: dict[PartitionBatcher, CopyBatch] = {}
    room = COPIED_BYTES_MAX
    repeat_costs: dict[CopyBatch, int] = {}  # what a taken batch costs for each further topic
    while ready and len(taken) < COPIES_MAX:
        batcher = next(iter(ready))
        batch, size = batcher.next_copies()
        if batch:
            if (cost := repeat_costs.get(batch)) is None:
                cost = _first_copy_cost(batch, size)
                repeat_costs[batch] = sum([copies.repeat_bytes for copies in batch])
            if cost > room:
                break
            room -= cost
            batcher.send_copies(batch, size)
            taken[batcher] = batch
        del ready[batcher]
    return taken


def _first_copy_cost(batch: CopyBatch, size: int) -> int:
    """Returns how much of a request a batch takes. The largest leaves room for its repeats."""
    if len(batch[0].records[0]) >= _LARGE_RECORD_BYTES:
        size = max(size, COPIED_BYTES_MAX // (ENTRY_RATIO_MAX - 1))
    return min(size, COPIED_BYTES_MAX - BATCH_BYTES_MAX)


def _next_load(ready: Iterable[PartitionBatcher]) -> tuple[int, int]:
    """Estimates the copies and the bytes of a lane's next request."""
    sizes = [batcher.copy_bytes for batcher in islice(ready, COPIES_MAX)]
    return len(sizes), min(sum(sizes), COPIED_BYTES_MAX)
