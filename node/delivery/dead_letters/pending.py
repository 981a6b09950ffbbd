"""Decides which records of a dead-letter topic still await an operator."""

from __future__ import annotations

from node.delivery.dead_letters.targets import named_subscriptions
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bits_at, run_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import within
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.replica.local import LocalReplica
from quorumq.v1.messaging_pb2 import StartPosition

_UNION_BITS_MAX = 200_000  # Offsets times queues. Statistics count every partition periodically.


class PendingLetters:
    """Determines which records of a partition have neither been redriven nor settled.

    If `subscription` names a queue, that queue decides what is settled. Otherwise the topic's named
    queues decide, or else its queue subscriptions without a filter. A record is pending if one of
    these has not settled it, if it precedes the start of all of them, or if there are none.

    With `with_settled`, which a purge passes, settled records count too, unless a `subscription` is
    named. The constructor and `count` raise CorruptRow.
    """

    def __init__(
        self,
        catalog: TopicCatalog,
        local: LocalReplica,
        subscription: str = "",
        *,
        with_settled: bool = False,
    ) -> None:
        self._machine = machine = local.store.machine
        self._queues: list[Queue] = []
        self._first_offset = 0  # No queue was responsible for the records below it.
        if subscription:
            row = catalog.subscription_by_name(local.topic, subscription)
            queue = None if row is None else machine.queues.get(id_in(machine, row))
            self._queues = [] if queue is None else [queue]
        elif with_settled:
            self._first_offset = machine.stable_offset
        elif (topic := catalog.topic(local.topic)) is not None:
            starts = []
            for row in _deciding_subscriptions(catalog, topic):
                if (queue := machine.queues.get(id_in(machine, row))) is not None:
                    self._queues.append(queue)
                    starts.append(_start_of(local, topic, row, queue))
            self._first_offset = min(starts, default=machine.stable_offset)

    def among(self, first: int, count: int) -> int:
        """Returns the pending records of `count` offsets from `first` on, a bit each."""
        machine = self._machine
        bits = machine.stored_bits(first, count) & machine.redrives.present(first, count)
        pending = run_bits(0, min(count, max(0, self._first_offset - first)))
        for queue in self._queues:
            pending |= _unsettled(queue, first, count)
        return bits & pending

    def next_candidate(self, offset: int) -> int:
        """Skips the records from `offset` on that all queues have settled."""
        if offset < self._first_offset or not self._queues:
            return offset
        return max(offset, min(queue.settled.floor for queue in self._queues))

    def count(self) -> int:
        """Counts without reading records. If the backlogs of several queues are too long to be
        merged cheaply, it takes the largest."""
        machine = self._machine
        before_queues = machine.count_records(0, self._first_offset)
        if before_queues:
            before_queues = max(0, before_queues - departed_records(machine, self._first_offset))
        if len(self._queues) > 1 and not machine.origins.is_empty:  # It may hold dead letters.
            first = self.next_candidate(max(self._first_offset, machine.first_offset))
            span = max(0, machine.stable_offset - first)
            if span * len(self._queues) <= _UNION_BITS_MAX:
                in_any_queue = self.among(first, span).bit_count() if span else 0
                return before_queues + in_any_queue
        counts = (queue.pending_records(machine.stable_offset) for queue in self._queues)
        return before_queues + max(counts, default=0)


def departed_records(machine: PartitionMachine, end: int) -> int:
    """Counts the records below `end` that were redriven or purged, and are not trimmed yet."""
    if not machine.redrives.is_used:
        return 0
    departed = machine.redrives.departed
    in_holes = sum(
        departed.count(hole.first_offset, hole.next_offset)
        for hole in machine.holes
        if hole.next_offset <= end
    )
    return departed.count(machine.first_offset, end) - in_holes


def _deciding_subscriptions(catalog: TopicCatalog, topic: Topic) -> list[Subscription]:
    if named := named_subscriptions(catalog, topic):
        return named
    unfiltered = []
    for row in catalog.queues_of(topic.number):
        settings = queue_settings(row.settings)
        if not settings.filter and not settings.subject_filter:
            unfiltered.append(row)
    return unfiltered


def _start_of(local: LocalReplica, topic: Topic, row: Subscription, queue: Queue) -> int:
    """Returns the first offset that the subscription has received."""
    start = StartPosition.FromString(row.start)
    if start.HasField("time_ms"):
        return _offset_at(local, min(start.time_ms, row.created_at_ms), queue)
    if start.HasField("earliest") or topic.was_added_after(local.partition, row):
        return 0
    if start.HasField("offset"):
        return start.offset
    if queue.number >= RESTORED_QUEUE_NUMBER_MIN:
        return 0  # An earlier release has restored it, and has not kept the time of its start.
    return _offset_at(local, row.created_at_ms, queue)


def _offset_at(local: LocalReplica, time_ms: int, queue: Queue) -> int:
    """Returns the first offset appended at or after a time. After a correction of the clock,
    that time may be too late, so the opening of the queue bounds the result."""
    store = local.store
    offset = store.offset_appended_at(time_ms)
    if store.machine.time_corrections:
        return min(offset, store.offset_after_entry(queue.number))
    return offset


def _unsettled(queue: Queue, first: int, count: int) -> int:
    """Returns the bits of the unsettled records, without those that the queue has cancelled or
    is itself passing on as dead letters."""
    bits = queue.settled.unsettled(first, run_bits(0, count))
    if bits and queue.cancelled:
        offsets = queue.cancelled if len(queue.cancelled) < count else range(first, first + count)
        places = [n - first for n in offsets if 0 <= n - first < count and n in queue.cancelled]
        bits &= ~bits_at(places, count)
    if not bits:
        return 0
    for row in queue.dead_letters.values():
        if leaving := within(row, first, count):
            shift = row.base_offset - first
            bits &= ~(leaving << shift if shift >= 0 else leaving >> -shift)
    return bits
