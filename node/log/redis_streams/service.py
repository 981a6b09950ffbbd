"""Sends the requests of this node's clients about entries to the leaders of their streams.

A stream has one batch of additions under way, and collects the next ones meanwhile. That keeps
their order through any retry, lets all connections share log entries, and means that the partition
has to remember only one result for each writer.

The queue of a stream's waiting batches is its lane. A writer is a random id under which one change
at a time is sent. The lane has one, and other changes borrow one of sixteen more.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, RandomSource
from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.background.timing import wait_at_most
from node.base.records.ingest import BatchLimits
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.log.events.service import EventLog
from node.log.produce.budget import Budget, Gate
from node.log.produce.send_queues import draining, no_room
from node.log.redis_streams.batch import EntryBatch, IdOrFailure, NewEntry, added_of, pause_if_large
from node.log.redis_streams.expiry import PlanDeletion, StreamExpiry
from node.log.redis_streams.leader import RedisStreamLeader
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import DeletedInDoubt, PartitionRouter
from node.v1 import entries_pb2 as pb

Outcomes = Sequence[IdOrFailure | RequestRefused]
type Reporter[T] = Callable[[Outcomes], T]

WAITING_BYTES_MAX = 32 << 20
_ENTRY_BYTES = 300  # This is the memory of a waiting entry without its record.
_GATHER_S_MAX = 0.005
_QUIET_TURNS = 3  # A reply takes two turns of the event loop to leave.
_LANE_WRITER = 0  # The other writers have the numbers from 1 on.
_OTHER_WRITERS = 16  # So many changes other than batches of the lane run at once for a stream.


@dataclass(slots=True)
class _WaitingBatch:
    batch: EntryBatch
    deadline: Deadline
    # Each caller's future, its reporter, and the index at which its entries end in the batch.
    callers: list[tuple[asyncio.Future[Any], Reporter[Any], int]] = field(default_factory=list)

    def expect[T](self, report: Reporter[T]) -> asyncio.Future[T]:
        """Returns the future for the entries that were added since the last call."""
        future = asyncio.get_running_loop().create_future()
        self.callers.append((future, report, len(self.batch)))
        return future

    def answer(self, outcomes: Outcomes) -> None:
        assert len(outcomes) == len(self.batch)
        first = 0
        for future, report, end in self.callers:
            if not future.done():
                future.set_result(report(outcomes[first:end]))
            first = end


async def _gather(lane: deque[_WaitingBatch]) -> None:
    """Lets the first batch grow while entries keep arriving. Clients that were just answered
    would otherwise miss it, and form a second group that needs Raft rounds of its own."""
    batch = lane[0].batch
    now = asyncio.get_running_loop().time
    until = now() + _GATHER_S_MAX
    quiet_turns = 0
    while len(lane) == 1 and quiet_turns < _QUIET_TURNS and now() < until:
        count = len(batch)
        await asyncio.sleep(0)
        quiet_turns = quiet_turns + 1 if len(batch) == count else 0


class _Writers:
    """Lends the numbers of a stream's writers, so that each has one change under way."""

    def __init__(self) -> None:
        self.free = asyncio.LifoQueue[int]()
        self.users = 0  # the changes that have a writer or wait for one
        for number in range(_OTHER_WRITERS, 0, -1):
            self.free.put_nowait(number)


class RedisStreamService:
    """Adds, changes and reads entries from any node. Its methods raise RequestRefused."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        leader: RedisStreamLeader,
        plan_deletion: PlanDeletion,
        events: EventLog,
        random: RandomSource,
        tasks: TaskGroup,
        gate: Gate,
    ) -> None:
        self._gate = gate
        self._router = router
        self._random = random
        expiry = StreamExpiry(cluster, router, access, leader.change, plan_deletion, events, tasks)
        self.await_removals = expiry.await_removals
        self._deadline = router.offer("entries.deadline", expiry.deadline)
        self._change = router.offer(
            "entries.change",
            expiry.change,
            changes=True,
            edits_request=True,
            run_parked=leader.add_first,
        )
        self._read = router.offer("entries.read", leader.read)
        self._describe = router.offer("entries.describe", leader.describe)
        self._first_writer = 0  # It is drawn on first use, and identifies this process.
        self._numbers = itertools.count(1)
        self._lanes = Coalescer(tasks, "entries", self._store_next, self._abandon)  # by group
        self._writers: dict[int, _Writers] = {}
        self._budget = Budget(bytes_max=WAITING_BYTES_MAX)
        self._is_stopping = False

    @property
    def has_room(self) -> bool:
        is_open = not (self._is_stopping or self._gate.is_closed)
        return is_open and self._budget.bytes < WAITING_BYTES_MAX

    async def wait_for_room(self, deadline: Deadline) -> None:
        while not self.has_room:
            if self._is_stopping:
                raise draining()
            try:
                async with asyncio.timeout_at(deadline.at):
                    await (self._gate if self._gate.is_closed else self._budget).given()
            except TimeoutError:
                raise no_room("this node holds as many unanswered entries as it may") from None

    def add[T](
        self, group_id: int, name: str, limits: BatchLimits, entry: NewEntry, report: Reporter[T]
    ) -> asyncio.Future[T]:
        """Queues a valid entry. The future gets what `report` makes of its outcome."""
        lane = self._lanes.get(group_id)
        if not (lane and lane[-1].batch.topic == name and lane[-1].batch.add(entry)):
            lane = self._begin_batch(group_id, name, limits)
            lane[-1].batch.add(entry)
        self._budget.add(len(entry.record) + _ENTRY_BYTES)
        return lane[-1].expect(report)

    def add_plain[T](
        self,
        group_id: int,
        name: str,
        limits: BatchLimits,
        records: Sequence[bytes],
        report: Reporter[T],
    ) -> asyncio.Future[T]:
        """Queues entries with automatic ids and no trim, which fit into one batch. See `add`."""
        lane = self._lanes.get(group_id)
        size = sum(map(len, records))
        if not (lane and lane[-1].batch.topic == name and lane[-1].batch.add_plain(records, size)):
            lane = self._begin_batch(group_id, name, limits)
            lane[-1].batch.add_plain(records, size)
        self._budget.add(size + len(records) * _ENTRY_BYTES)
        return lane[-1].expect(report)

    def _begin_batch(self, group_id: int, name: str, limits: BatchLimits) -> deque[_WaitingBatch]:
        lane = self._lanes[group_id]
        lane.append(_WaitingBatch(EntryBatch(limits, name), Deadline(HOLD_S)))
        self._budget.take(0)  # This counts the batch. Its bytes are added with each entry.
        return lane

    async def change(
        self, group_id: int, request: pb.ChangeEntriesRequest, deadline: Deadline
    ) -> pb.EntryResult:
        """Makes a change once, in no particular order with the queued entries."""
        with self._writers_of(group_id) as writers:
            try:
                async with asyncio.timeout_at(deadline.at):
                    writer = await writers.free.get()
            except TimeoutError:
                raise RequestRefused("NO_LEADER", "the stream had no leader in time") from None
            try:
                return await self._send(group_id, writer, request, deadline)
            finally:
                writers.free.put_nowait(writer)

    async def read(
        self, group_id: int, request: pb.ReadEntriesRequest, deadline: Deadline
    ) -> pb.EntryPage:
        return await self._router.ask(group_id, self._read, request, deadline)

    async def describe(
        self, group_id: int, request: pb.DescribeEntriesRequest, deadline: Deadline
    ) -> pb.EntriesDescription:
        return await self._router.ask(group_id, self._describe, request, deadline)

    async def deadline(self, group_id: int, deadline: Deadline) -> pb.StreamDeadline:
        return await self._router.ask(group_id, self._deadline, Empty(), deadline)

    async def stop(self, *, within_s: float) -> None:
        """Accepts no more entries, and lets the queued ones finish."""
        self._is_stopping = True
        await wait_at_most(within_s, self._budget.empty())

    @contextmanager
    def _writers_of(self, group_id: int) -> Iterator[_Writers]:
        if (writers := self._writers.get(group_id)) is None:
            writers = self._writers[group_id] = _Writers()
        writers.users += 1
        try:
            yield writers
        finally:
            writers.users -= 1
            if not writers.users:
                del self._writers[group_id]

    async def _send(
        self, group_id: int, writer: int, request: pb.ChangeEntriesRequest, deadline: Deadline
    ) -> pb.EntryResult:
        """Numbers a change and sends it to the leader, which recognizes retries by that number."""
        self._first_writer = self._first_writer or self._random.randrange(1, 1 << 63)
        request.change.writer = self._first_writer + writer
        request.change.number = next(self._numbers)
        try:
            return await self._router.ask(group_id, self._change, request, deadline)
        except DeletedInDoubt as refused:  # The change must not be repeated in a successor.
            raise RequestRefused("OUTCOME_UNKNOWN", refused.error.message) from None
        except RequestRefused as refused:
            is_missing = refused.reason == "TOPIC_NOT_FOUND"
            if is_missing and (topic := self._router.catalog.topic_by_name(request.topic)):
                await self._router.latest(topic)  # The leader has learned of a RENAME first.
            raise

    async def _store_next(self, group_id: int, lane: deque[_WaitingBatch]) -> None:
        if len(lane[0].callers) > 1:
            await _gather(lane)
        waiting = lane.popleft()
        try:
            request = waiting.batch.request()
            await pause_if_large(waiting.batch.size)
            result = await self._send(group_id, _LANE_WRITER, request, waiting.deadline)
        except asyncio.CancelledError:
            self._finish(waiting, RequestRefused("OUTCOME_UNKNOWN", "the node is shutting down"))
            raise
        except Exception as error:  # It becomes the answer, and `refused_of` logs any bug.
            self._finish(waiting, refused_of(error))
        else:
            self._finish(waiting, added_of(result))

    def _abandon(self, waiting: _WaitingBatch) -> None:
        self._finish(waiting, draining())

    def _finish(
        self, waiting: _WaitingBatch, outcomes: Sequence[IdOrFailure] | RequestRefused
    ) -> None:
        count = len(waiting.batch)
        self._budget.give(waiting.batch.size + count * _ENTRY_BYTES)
        waiting.answer([outcomes] * count if isinstance(outcomes, RequestRefused) else outcomes)
