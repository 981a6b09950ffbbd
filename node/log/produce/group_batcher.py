"""Sends the copies for many topics of a shared group in one request.

A topic gets the records of a node either from here or from its `PartitionBatcher`, and never from
both at once. Its copies wait here until that batcher is idle. They are *diverted* to the batcher
if the leader has not stored them, or if a record for this topic alone follows them.

`GroupBatcher.add` puts the copies of one fan-out into the *backlog* of each of their topics. One
task per `Lane` then repeats three steps: `_take` takes a batch from each backlog, `_send` sends
them as one request, and `_end_sent` applies each topic's outcome.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from node.base.background.keyed_tasks import KeyedTasks
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.log.produce.batcher import (
    ANSWER_MARGIN_S,
    BATCH_BYTES_MAX,
    RECORDS_MAX,
    BatcherContext,
    PartitionBatcher,
)
from node.log.produce.group_appends import COPIED_BYTES_MAX, COPIES_MAX
from node.log.produce.group_requests import GroupRequests
from node.log.produce.publications import (
    RECORD_OVERHEAD_BYTES,
    Outcome,
    PublicationTimeouts,
    Submitter,
    timed_out,
)
from node.store.metadata.topics.model import Topic
from node.store.replica.retained_entries import ENTRY_RATIO_MAX
from node.v1 import shared_pb2 as pb

_AWAITED_MAX = 100_000
# A request has only a few different batches with records of this size, so that instances refer to
# its entry. For smaller records, more Raft rounds would cost more than a second write.
_LARGE_RECORD_BYTES = 16 << 10
_DIVERTED_BYTES_PER_US = 30  # Most of these bytes are the overhead of records.


class Lane(NamedTuple):
    """The key by which copies are merged into requests. A lane has one request in flight.

    `host_id` is the shared group. A lane with a `fan_out` must pass the FanOutWindow. Withdrawable
    copies have their own lane, because other copies would keep their request alive.
    """

    host_id: int
    fan_out: Hashable
    is_withdrawable: bool


@dataclass(slots=True, eq=False, kw_only=True)
class GroupCopies:
    """Holds records that each of several topics gets. `size` is the charge for one topic.

    `submit` passes records to a topic's own batcher. `on_outcomes` hears of each topic that has
    not simply stored the records, and `done` is called when all topics have an outcome.
    """

    lane: Lane
    topics: dict[int, Topic]  # by instance id, until they are stored, refused or diverted
    records: Sequence[bytes]
    size: int
    has_dedup_ids: bool
    answer_by: float
    user: str
    submitter: Submitter
    submit: Callable[..., None]
    on_outcomes: Callable[[Topic, list[Outcome]], None]
    done: Callable[[], None]
    # `GroupBatcher.add` sets the next three. Charges are bytes of the node's memory budget.
    fail: Callable[[GroupCopies], None] = field(init=False)
    charged_bytes: int = 0  # for all topics together
    repeat_bytes: int = 0  # the charge for each topic after the first
    # The calls of `answer` still due: one per diverted topic, and one when `topics` is empty.
    unanswered: int = 1

    @property
    def is_withdrawn(self) -> bool:
        return self.submitter.is_withdrawn

    def time_out(self) -> None:
        self.fail(self)

    def diverted_ended(self, topic: Topic, outcomes: list[Outcome]) -> None:
        self.on_outcomes(topic, outcomes)
        self.answer()

    def answer(self) -> None:
        self.unanswered -= 1
        if not self.unanswered:
            self.done()


_Batch = tuple[GroupCopies, ...]


@dataclass(slots=True, eq=False)
class _Backlog:
    """Holds the unanswered copies for one topic."""

    group_id: int
    number: int
    waiting: deque[GroupCopies] = field(default_factory=deque)
    waiting_bytes: int = 0
    sent: _Batch = ()  # in the request that is in flight
    paused_batcher: PartitionBatcher | None = None  # has records that must follow `sent`

    def next_batch(self) -> tuple[_Batch, int]:
        """Returns the first waiting copies that can be merged, and their size."""
        first = self.waiting[0]
        if len(self.waiting) == 1:
            return (first,), first.size
        batch = [first]
        size = first.size
        count = len(first.records)
        for copies in islice(self.waiting, 1, None):
            count += len(copies.records)
            is_full = count > RECORDS_MAX or size + copies.size > BATCH_BYTES_MAX
            if is_full or copies.has_dedup_ids != first.has_dedup_ids:
                break
            batch.append(copies)
            size += copies.size
        return tuple(batch), size


class GroupBatcher:
    """Collects copies while a request of their lane is in flight, and keeps each topic's order."""

    def __init__(
        self,
        node: BatcherContext,
        requests: GroupRequests,
        timeouts: PublicationTimeouts,
        batchers: Mapping[tuple[int, bool], PartitionBatcher],
    ) -> None:
        self.requests = requests
        self.backlogs: dict[int, _Backlog] = {}  # by instance id
        # The numbers of the topics whose latest copies had a consumer waiting for them.
        self.awaited: set[int] = set()
        self._node = node
        self._timeouts = timeouts
        self._batchers = batchers
        # The backlogs that each running lane has yet to visit, by instance id.
        self._lanes: dict[Lane, OrderedDict[int, _Backlog]] = {}
        self._senders = KeyedTasks(node.tasks, "send copies")
        # The copies of each request, by the timeout through which `end_withdrawn` cancels it.
        self._in_flight: dict[asyncio.Timeout, list[GroupCopies]] = {}

    def add(self, copies: GroupCopies, delay_s: float) -> None:
        """Queues records that fit into one batch. An idle lane begins after the delay."""
        overhead_bytes = len(copies.records) * RECORD_OVERHEAD_BYTES
        is_stored_once = self.requests.stores_once(copies.size - overhead_bytes)
        copies.repeat_bytes = overhead_bytes if is_stored_once else copies.size
        copies.charged_bytes = copies.size + copies.repeat_bytes * (len(copies.topics) - 1)
        copies.fail = self._fail
        self._node.budget.take(copies.charged_bytes)
        if copies.user:
            self._node.produce.shares.add(copies.user, copies.charged_bytes)
        self._timeouts.add(copies)
        ready = self._open(copies.lane, delay_s)
        for group_id, topic in copies.topics.items():
            if (backlog := self.backlogs.get(group_id)) is None:
                backlog = self.backlogs[group_id] = _Backlog(group_id, topic.number)
            backlog.waiting.append(copies)
            backlog.waiting_bytes += copies.size
            ready[group_id] = backlog

    def is_full(self, group_id: int) -> bool:
        """Returns whether the backlog fills a batch. More could not be diverted in one step."""
        backlog = self.backlogs.get(group_id)
        bytes_max = min(BATCH_BYTES_MAX, self._node.partition_bytes_max)
        return backlog is not None and backlog.waiting_bytes >= bytes_max

    def diverting_us(self, topic: Topic) -> int:
        """Estimates the cost of `give_way`."""
        backlog = self.backlogs.get(topic.group_ids[0])
        return 0 if backlog is None else backlog.waiting_bytes // _DIVERTED_BYTES_PER_US

    def give_way(self, group_id: int, batcher: PartitionBatcher) -> None:
        """Makes the batcher's next record follow the copies in the topic's backlog."""
        backlog = self.backlogs.pop(group_id)
        if backlog.sent and backlog.paused_batcher is None:
            backlog.paused_batcher = batcher
            batcher.hold()
        backlog.waiting_bytes = 0
        while backlog.waiting:
            self._divert(backlog.waiting.popleft(), group_id)
        if backlog.sent:
            self.backlogs[group_id] = backlog

    def end_withdrawn(self) -> None:
        """Stops repeating the requests whose copies have all been withdrawn."""
        for timeout, sent in self._in_flight.items():
            if not timeout.expired() and all(copies.is_withdrawn for copies in sent):
                timeout.reschedule(0)

    def refuse_waiting(self, why: RequestRefused) -> None:
        for backlog in list(self.backlogs.values()):
            while backlog.waiting:
                self._fail(backlog.waiting[0], why)

    # --- sending

    def _open(self, lane: Lane, delay_s: float = 0) -> OrderedDict[int, _Backlog]:
        """Starts the lane's task if necessary, and returns the backlogs it has yet to visit."""
        if lane not in self._lanes:
            self._lanes[lane] = OrderedDict()
            self._senders.start(lane, self._drain, lane, delay_s)
        return self._lanes[lane]

    def _schedule(self, backlog: _Backlog) -> None:
        for lane in {copies.lane: None for copies in backlog.waiting}:
            self._open(lane)[backlog.group_id] = backlog

    async def _drain(self, lane: Lane, delay_s: float) -> None:
        ready = self._lanes[lane]
        if delay_s:
            await asyncio.sleep(delay_s)
        while ready:
            load = partial(_next_load, ready)
            async with self._node.window.passing_copies(lane.fan_out, lane.host_id, load):
                while not self._node.sending_budget.fits(1):
                    await self._node.sending_budget.given()
                if backlogs := self._take(ready):
                    await self._store(lane.host_id, backlogs)
        del self._lanes[lane]

    def _take(self, ready: OrderedDict[int, _Backlog]) -> list[_Backlog]:
        """Returns the backlogs of the next request, each with its batch in `sent`."""
        taken: list[_Backlog] = []
        room = COPIED_BYTES_MAX
        repeat_costs: dict[_Batch, int] = {}  # what a taken batch costs for each further topic
        while ready and len(taken) < COPIES_MAX:
            group_id, backlog = ready.popitem(last=False)
            if backlog.sent or not backlog.waiting:
                continue
            batcher = self._batchers.get((group_id, True))
            if batcher is not None and not batcher.is_idle:
                batcher.on_idle = partial(self._schedule, backlog)
                continue
            batch, size = backlog.next_batch()
            if (cost := repeat_costs.get(batch)) is None:
                cost = _first_copy_cost(batch, size)
                repeat_costs[batch] = sum([copies.repeat_bytes for copies in batch])
            if cost > room:
                ready[group_id] = backlog
                ready.move_to_end(group_id, last=False)
                break
            backlog.sent = batch
            for _ in backlog.sent:
                backlog.waiting.popleft()
            backlog.waiting_bytes -= size
            room -= cost
            taken.append(backlog)
        return taken

    async def _store(self, host_id: int, backlogs: list[_Backlog]) -> None:
        try:
            unstored = await self._send(host_id, backlogs)
        except (RequestRefused, TimeoutError):
            for backlog in backlogs:
                self._end_sent(backlog, self._leave_unknown)
            return
        for index, backlog in enumerate(backlogs):
            if index not in unstored:
                self._end_sent(backlog, self._remove)
        pace = WorkPace()
        for index in sorted(unstored):
            size = sum(copies.size for copies in backlogs[index].sent)
            self._end_sent(backlogs[index], self._divert)
            await pace.spend(size // _DIVERTED_BYTES_PER_US)

    async def _send(self, host_id: int, backlogs: list[_Backlog]) -> set[int]:
        """Returns the indexes of unstored `backlogs`. Any exception leaves the outcome unknown."""
        index_by_batch: dict[_Batch, int] = {}
        batch_indexes = [
            index_by_batch.setdefault(backlog.sent, len(index_by_batch)) for backlog in backlogs
        ]
        batches = [
            batch_of([data for one in batch for data in one.records]) for batch in index_by_batch
        ]
        numbers = [backlog.number for backlog in backlogs]
        request = pb.AppendCopiesRequest(
            batches=batches, numbers=numbers, batch_places=batch_indexes
        )
        sent = [copies for batch in index_by_batch for copies in batch]
        answer_by = max([copies.answer_by for copies in sent]) - ANSWER_MARGIN_S
        deadline = Deadline(answer_by - asyncio.get_running_loop().time())
        size = sum(map(len, batches))
        async with asyncio.timeout(None) as timeout:
            self._in_flight[timeout] = sent
            self._node.sending_budget.take(size)
            try:
                response = await self.requests.send(host_id, request, deadline)
            finally:
                self._node.sending_budget.give(size)
                del self._in_flight[timeout]
        if len(self.awaited) > _AWAITED_MAX:
            self.awaited.clear()
        self.awaited.difference_update(numbers)
        self.awaited.update(response.awaited_numbers)
        return set(response.unstored)

    # --- outcomes

    def _end_sent(self, backlog: _Backlog, end: Callable[[GroupCopies, int], None]) -> None:
        """Applies `end` to the sent copies that have not timed out, and lets later ones follow."""
        group_id = backlog.group_id
        del self.backlogs[group_id]  # Otherwise the waiting copies would be diverted first.
        paused_batcher = backlog.paused_batcher
        later = 0 if paused_batcher is None else paused_batcher.waiting_records
        for copies in backlog.sent:
            if group_id in copies.topics:
                end(copies, group_id)
        backlog.sent = ()
        backlog.paused_batcher = None
        if backlog.waiting:
            self.backlogs[group_id] = backlog
            self._schedule(backlog)
        if paused_batcher is not None:
            paused_batcher.resume(later)

    def _divert(self, copies: GroupCopies, group_id: int) -> None:
        topic = copies.topics[group_id]
        copies.unanswered += 1
        copies.submit(
            topic,
            copies.records,
            done=partial(copies.diverted_ended, topic),
            has_dedup_ids=copies.has_dedup_ids,
            fan_out=copies.lane.fan_out,
        )
        self._remove(copies, group_id)

    def _fail(self, copies: GroupCopies, why: RequestRefused | None = None) -> None:
        """Ends the copies for all remaining topics. Without a reason, they have timed out."""
        why = why or timed_out(may_be_stored=False)
        for group_id in list(copies.topics):
            backlog = self.backlogs[group_id]
            if copies in backlog.sent:
                self._leave_unknown(copies, group_id)
                continue
            backlog.waiting.remove(copies)
            backlog.waiting_bytes -= copies.size
            if not (backlog.waiting or backlog.sent):
                del self.backlogs[group_id]
            self._refuse(copies, group_id, why)

    def _leave_unknown(self, copies: GroupCopies, group_id: int) -> None:
        self._refuse(copies, group_id, timed_out(may_be_stored=True))

    def _refuse(self, copies: GroupCopies, group_id: int, why: RequestRefused) -> None:
        copies.on_outcomes(copies.topics[group_id], [why] * len(copies.records))
        self._remove(copies, group_id)

    def _remove(self, copies: GroupCopies, group_id: int) -> None:
        """Marks one topic of the copies as handled. The last one releases their budget."""
        del copies.topics[group_id]
        if copies.topics:
            return
        self._timeouts.remove(copies)
        self._node.budget.give(copies.charged_bytes)
        if copies.user:
            self._node.produce.shares.give(copies.user, copies.charged_bytes)
        # The caller may submit more, which must not find a backlog in the middle of a change.
        asyncio.get_running_loop().call_soon(copies.answer)


def _first_copy_cost(batch: _Batch, size: int) -> int:
    """Returns how much of a request a batch takes. The largest leaves room for its repeats."""
    if len(batch[0].records[0]) >= _LARGE_RECORD_BYTES:
        size = max(size, COPIED_BYTES_MAX // (ENTRY_RATIO_MAX - 1))
    return min(size, COPIED_BYTES_MAX - BATCH_BYTES_MAX)


def _next_load(ready: Mapping[int, _Backlog]) -> tuple[int, int]:
    """Estimates the copies and the bytes of a lane's next request."""
    sizes = [backlog.waiting_bytes for backlog in islice(ready.values(), COPIES_MAX)]
    return len(sizes), min(sum(sizes), COPIED_BYTES_MAX)
