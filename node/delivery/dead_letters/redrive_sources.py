"""Finds the records that a redrive can take from one partition. Each kind of redrive has a class.

    The request has   Source          Finds                                 Removes them from
    kept_by           _KeptLetters    those that a queue keeps (kept.py)    that queue
    moves_backlog     _QueueBacklog   a queue's waiting records             that queue
    neither           _TopicLetters   the letters in a dead-letter topic    the topic, or one queue

A source shows its records to the step's plan (redrive_plan.py), which decides whether they move.
It stops when the step has done enough work, and returns the offset at which the next step begins.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.base.records.batches import records_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.backlog import Backlog, Browse
from node.delivery.dead_letters.kept import FailureReader, KeptLetters, RecordReader
from node.delivery.dead_letters.letters import (
    Letter,
)
from node.delivery.dead_letters.pending import PendingLetters
from node.delivery.dead_letters.provenance import (
    LetterRecognizer,
)
from node.delivery.dead_letters.redrive_copies import letter_within
from node.delivery.dead_letters.redrive_destinations import (
    GONE,
    QUEUE_FULL,
)
from node.delivery.dead_letters.redrive_plan import StepPlan
from node.delivery.dead_letters.selection import (
    has_other_subscriptions,
    selected_offsets,
    takes_any_record,
)
from node.partition.offset_bits import offsets_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.records import StoredBatch
from node.store.storage.record_index import RecordRow
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import records_pb2

# These bound what one step moves, which is at least one record, and what it scans.
_STEP_BYTES = 256 << 10
_MOVE_STEP_BYTES = 1 << 20  # A move has read a page of this size anyway.
_STEP_RECORDS = 1_000
_SCANNED_MAX = 10_000
_SPAN_MAX = 100_000  # A command has a bit for each offset from its first record on.
_FETCHING_S = 1.0  # A step ends its search of offloaded letters before its caller gives up.

_TOO_SCATTERED = RequestRefused(
    "QUOTA", "too many records have left the middle of the queue; upgrade all nodes first"
)


class RemovedFrom(NamedTuple):
    """Says what the records leave. The fields are as in Redrive; the default is the topic."""

    kept_by: str = ""
    are_unsettled: bool = False
    moves_backlog: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """Describes what one step may take from a partition that this node leads."""

    local: LocalReplica
    wanted: admin.RedriveRequest
    end_offset: int
    count_max: int


def source_of(router: PartitionRouter, step: Step, browse: Browse) -> Source:
    if step.wanted.moves_backlog:
        return _QueueBacklog(router, step, browse)
    if step.wanted.kept_by:
        return _KeptLetters(router, step)
    return _TopicLetters(router, step)


class Source(ABC):
    """Serves one step."""

    def __init__(self, router: PartitionRouter, step: Step) -> None:
        self._router = router
        self._catalog = router.catalog
        self._local = step.local
        self._wanted = step.wanted
        self._end = step.end_offset
        self._count_max = min(step.count_max, _STEP_RECORDS)
        # The offsets that the request lists, or None if it takes any.
        self._listed = selected_offsets(step.wanted, step.local.partition)

    @abstractmethod
    async def fill(self, plan: StepPlan, position: int) -> int:
        """Shows the plan the records from the offset `position` on, and returns where it stopped.

        Raises CorruptRow, CorruptEntry or RequestRefused.
        """

    @abstractmethod
    def removed_from(self) -> RemovedFrom | RequestRefused:
        """Returns what the planned records leave, or why none of them can."""

    def _is_full(self, plan: StepPlan, bytes_max: int) -> bool:
        return plan.count >= self._count_max or plan.size_bytes >= bytes_max

    def _next_candidate(self, position: int) -> int:
        """Returns the first offset from `position` on that is stored and listed, or the end."""
        live_offset = self._local.store.machine.live_offset
        listed = self._listed
        position = live_offset(position)
        while listed is not None and position < self._end:
            at = bisect_left(listed, position)
            if at == len(listed):
                return self._end
            if listed[at] == position:
                break
            position = live_offset(min(listed[at], self._end))
        return position

    def _named_queue(self) -> RemovedFrom | RequestRefused:
        """Has the records leave the backlog of the request's queue, and stay in the topic."""
        local = self._local
        row = self._catalog.subscription_by_name(local.topic, self._wanted.subscription)
        queue = row and local.store.machine.queues.get(row.subscription_id)
        if not queue:
            return GONE
        # With no room to note them, the queue would deliver the records that have been moved.
        if not queue.has_room_for_departures:
            return _TOO_SCATTERED
        moves_backlog = self._wanted.moves_backlog
        return RemovedFrom(queue.subscription_id, are_unsettled=True, moves_backlog=moves_backlog)


class _TopicLetters(Source):
    """Scans a dead-letter topic, or with `subscription` what one of its queues has not settled."""

    async def fill(self, plan: StepPlan, position: int) -> int:
        catalog = self._catalog
        local = self._local
        wanted = self._wanted
        end = self._end
        if (topic := catalog.topic(local.topic)) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the dead-letter topic was deleted")
        pending = PendingLetters(catalog, local, wanted.subscription, with_settled=wanted.discard)
        recognizer = LetterRecognizer(catalog, topic, local)
        position = self._next_candidate(pending.next_candidate(position))
        scan_end = min(end, position + _SCANNED_MAX)
        fetcher = Fetcher()
        within = Deadline(_FETCHING_S)
        while position < scan_end and (within.left_s() or not fetcher.has_fetched):
            await asyncio.sleep(0)
            first = position
            stored = await fetcher.read(local.store.read, first, bytes_max=0, end_offset=end)
            for row, offset, body in _pending_records(stored, pending, first, end):
                if self._is_full(plan, _STEP_BYTES):
                    return position
                position = offset + 1
                if body is None:  # the end of a batch
                    continue
                if self._listed is not None and self._next_candidate(offset) != offset:
                    continue
                record = records_pb2.Record.FromString(body)
                letter = recognizer.letter_of(record, row)
                if letter is None and takes_any_record(wanted, catalog, local.topic):
                    letter = Letter("", "", local.partition, "")
                if letter is not None:
                    await plan.consider(offset, letter, record)
            # Redriven letters may have been removed, and a read would not advance past that gap.
            position = self._next_candidate(position)
        return position

    def removed_from(self) -> RemovedFrom | RequestRefused:
        if self._wanted.subscription and has_other_subscriptions(self._catalog, self._local.topic):
            return self._named_queue()  # The others still need the records.
        return RemovedFrom()


class _KeptLetters(Source):
    """Lists the records that a queue has given up, and keeps because it has no target for them."""

    def __init__(self, router: PartitionRouter, step: Step) -> None:
        super().__init__(router, step)
        name = step.wanted.kept_by
        exists = self._catalog.subscription_by_name(step.local.topic, name) is not None
        self._kept = KeptLetters(self._catalog, step.local, name) if exists else None

    async def fill(self, plan: StepPlan, position: int) -> int:
        kept = self._kept
        if kept is None:
            return self._end  # The queue was deleted with its letters.
        within = Deadline(_FETCHING_S)
        reader = RecordReader(self._local)
        failures = FailureReader(kept.queue)
        candidates = kept.first(_STEP_RECORDS + 1, self._next_candidate(position))
        for index, (offset, (row_id, row, _)) in enumerate(candidates):
            if offset >= self._end:
                break
            is_full = index == _STEP_RECORDS or self._is_full(plan, _STEP_BYTES)
            is_far = offset - candidates[0][0] > _SPAN_MAX
            is_late = index > 0 and not within.left_s()
            if is_full or is_far or is_late:
                return offset
            is_candidate = self._next_candidate(offset) == offset
            if is_candidate and (record := await reader.record_at(offset)) is not None:
                letter = kept.letter_of(failures.row_at(row_id, row, offset))
                await plan.consider(offset, letter, record)
            await pause_if_due()
        return self._end

    def removed_from(self) -> RemovedFrom | RequestRefused:
        return GONE if self._kept is None else RemovedFrom(self._kept.queue.subscription_id)


class _QueueBacklog(Source):
    """Browses a queue that may have consumers (backlog.py). That queue leases nothing in the
    partition until each transfer has ended."""

    def __init__(self, router: PartitionRouter, step: Step, browse: Browse) -> None:
        super().__init__(router, step)
        self._browse = browse

    async def fill(self, plan: StepPlan, position: int) -> int:
        local = self._local
        end = self._end
        if (topic := self._catalog.topic(local.topic)) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic was deleted")
        try:
            backlog = Backlog(self._catalog, local, self._wanted.subscription, self._browse)
        except RequestRefused as unmovable:
            plan.add_stuck(0, unmovable)
            return end
        letter = letter_within(topic, local.partition)
        reader = RecordReader(local)
        page_size = len(self._listed) if self._listed else _STEP_RECORDS
        page = await backlog.page(self._next_candidate(position), page_size)
        after_page = min(self._next_candidate(int(page.next_page_token or end)), end)
        for shown in page.records:
            offset = shown.offset
            is_far = offset - page.records[0].offset > _SPAN_MAX
            if offset >= end or is_far or self._is_full(plan, _MOVE_STEP_BYTES):
                return min(offset, end)
            if self._next_candidate(offset) != offset:
                continue
            # A page omits large records.
            record = shown.record if shown.HasField("record") else await reader.record_at(offset)
            if record is None:
                continue
            is_leased = shown.state == admin.RECORD_STATE_LEASED
            if await plan.consider(offset, letter, record, is_leased=is_leased) is QUEUE_FULL:
                return end  # Later records must not overtake this one when there is room.
            await pause_if_due()
        return after_page

    def removed_from(self) -> RemovedFrom | RequestRefused:
        return self._named_queue()


def _pending_records(
    batches: Sequence[StoredBatch], pending: PendingLetters, first: int, end: int
) -> Iterator[tuple[RecordRow, int, bytes | None]]:
    """Yields the pending records of the next batch with their offsets, and then its last offset
    with None."""
    for stored in batches:
        row = stored.row
        begin = max(first, row.base_offset)
        end = min(end, row.next_offset)
        if bits := pending.among(begin, end - begin):
            bodies = records_of(stored.batch)
            for offset in offsets_of(begin, bits):
                yield row, offset, bodies[offset - row.base_offset]
        yield row, end - 1, None
