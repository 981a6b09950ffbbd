"""Decides which records of a dead-letter topic still await an operator.

A record stops being *pending* when it is redriven (sent back to its source) or purged, or when the
queues that consume the topic have settled it. Sets of records are integers, in which bit n stands
for the offset `first + n`.
"""

from __future__ import annotations

from node.delivery.dead_letters.targets import named_subscriptions
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, by_block, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import within
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.replica.local import LocalReplica
from quorumq.v1.messaging_pb2 import StartPosition

# The limit on offsets times queues for an exact count, which statistics request periodically.
_UNION_BITS_MAX = 200_000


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
        self._queues: list[Queue] = []  # those that decide what is settled
        self._first_offset = 0  # The records below it are pending whatever the queues have done.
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
        present = machine.stored_bits(first, count) & machine.redrives.present(first, count)
        before_queues = min(count, max(0, self._first_offset - first))
        unsettled = range_bits(0, before_queues)
        for queue in self._queues:
            unsettled |= _unsettled(queue, first, count)
        return present & unsettled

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
        # Only a partition that has received dead letters has origins, and is worth an exact count.
        if len(self._queues) > 1 and not machine.origins.is_empty:
            first = self.next_candidate(max(self._first_offset, machine.first_offset))
            span = max(0, machine.stable_offset - first)
            if span * len(self._queues) <= _UNION_BITS_MAX:
                in_any_queue = self.among(first, span).bit_count() if span else 0
                return before_queues + in_any_queue
        counts = (queue.pending_records(machine.stable_offset) for queue in self._queues)
        return before_queues + max(counts, default=0)


def departed_records(machine: PartitionMachine, end: int) -> int:
    """Counts the records below `end` that were redriven or purged, and are still stored."""
    if not machine.redrives.is_used:
        return 0
    count = 0
    for first, stop in machine.live_ranges():  # A hole behind an old letter can be very long.
        for number, bits in by_block(first, min(stop, end)):
            if departed := bits & machine.redrives.departed.block(number):
                stored = machine.stored_bits(number * BLOCK_OFFSETS, BLOCK_OFFSETS)
                count += (departed & stored).bit_count()
    return count


def _deciding_subscriptions(catalog: TopicCatalog, topic: Topic) -> list[Subscription]:
    if named := named_subscriptions(catalog, topic):
        return named
    unfiltered = []
    for subscription in catalog.queues_of(topic.number):
        settings = queue_settings(subscription.settings)
        if not settings.filter and not settings.subject_filter:
            unfiltered.append(subscription)
    return unfiltered


def _start_of(local: LocalReplica, topic: Topic, subscription: Subscription, queue: Queue) -> int:
    """Returns the first offset that the subscription has received."""
    start = StartPosition.FromString(subscription.start)
    if start.HasField("time_ms"):
        return _offset_at(local, min(start.time_ms, subscription.created_at_ms), queue)
    if start.HasField("earliest") or topic.was_added_after(local.partition, subscription):
        return 0
    if start.HasField("offset"):
        return start.offset
    # The subscription started at the end of the partition, as it was at its creation.
    if queue.number >= RESTORED_QUEUE_NUMBER_MIN:
        return 0  # An earlier release has restored it, and has not kept the time of its start.
    return _offset_at(local, subscription.created_at_ms, queue)


def _offset_at(local: LocalReplica, time_ms: int, queue: Queue) -> int:
    """Returns the first offset appended at or after a time. After a correction of the clock,
    that time may be too late, so the opening of the queue bounds the result."""
    store = local.store
    offset = store.offset_appended_at(time_ms)
    if store.machine.time_corrections:
        # A queue's number is the index of the log entry that opened it.
        return min(offset, store.offset_after_entry(queue.number))
    return offset


def _unsettled(queue: Queue, first: int, count: int) -> int:
    """Returns the bits of the unsettled records, without those that the queue has cancelled or
    is itself passing on as dead letters."""
    bits = queue.settled.unsettled(first, range_bits(0, count))
    if bits and queue.cancelled:
        bits &= ~queue.cancelled.bits(first, count)
    if not bits:
        return 0
    for row in queue.dead_letters.values():
        if leaving := within(row, first, count):
            shift = row.base_offset - first  # A row's bits count from its own base offset.
            bits &= ~(leaving << shift if shift >= 0 else leaving >> -shift)
    return bits
