"""Holds what the steps of one ChangeGroup command share.

A *step* is one command of a Redis client for a consumer group, such as XREADGROUP or XCLAIM.
"""

from __future__ import annotations

from node.partition.accounts.account import Cause
from node.partition.partition import Partition
from node.partition.queues.queue import Queue
from node.partition.queues.requeuer import Requeuer
from node.partition.queues.rows import History, Waiting
from node.partition.queues.update import QueueUpdate
from node.partition.redis_groups.chunk import Pending
from node.partition.redis_groups.consumers import Consumer
from node.partition.redis_groups.group import StreamGroup
from node.v1 import pending_pb2 as pb

DELIVERIES_MAX = (1 << 63) - 1  # XNACK FATAL sets this count, and it stays.

_CLAIMED = "the entry was claimed from its consumer"


class StepContext:
    """The queue and group that a command changes, with the operations that several steps need."""

    def __init__(
        self, machine: Partition, queue: Queue, group: StreamGroup, failed_attempts_max: int = 0
    ) -> None:
        self.machine = machine
        self.queue = queue
        self.group = group
        self.now_ms = machine.wall_time_ms
        self._failed_attempts_max = failed_attempts_max

    def touch_consumer(self, step: pb.GroupStep, result: pb.StepResult) -> Consumer | None:
        """Updates the seen time of the step's consumer, which is created if necessary. Returns None
        and refuses the step if a new one does not fit."""
        pending = self.group.pending
        consumer = self.group.consumers.see(step.consumer, self.now_ms, lambda: pending.by_consumer)
        if consumer is None:
            result.limit = "consumers_per_group"
        return consumer

    def activate(self, consumer: Consumer) -> None:
        """Records that the consumer has received entries just now."""
        self.group.consumers.put(Consumer(consumer.number, self.now_ms, self.now_ms, consumer.name))

    def is_stored(self, offset: int) -> bool:
        machine = self.machine
        return 0 <= offset < machine.stable_offset and machine.live_offset(offset) == offset

    def redeliver(self, entry: Pending, consumer: int, stamp: int, deliveries: int) -> None:
        changed = Pending(
            entry.offset, entry.ms, entry.seq, consumer, stamp, deliveries, entry.holds
        )
        self.group.pending.put(changed)
        if deliveries > entry.deliveries:
            self.queue.count_delivered(1)
            self.queue.context.counts.redelivered_records += 1

    def try_dead_letter(
        self, entry: Pending, reason: str = _CLAIMED, *, is_fatal: bool = False
    ) -> bool:
        """Makes the entry a dead letter if its subscription allows it no further attempt."""
        limit = self._failed_attempts_max
        queue = self.queue
        is_last = limit > 0 and (is_fatal or entry.deliveries >= limit)
        if not (is_last and entry.holds) or queue.is_backpressured:
            return False
        self.group.pending.let_go(entry.offset, entry.offset + 1)
        self.group.pending.remove_range(entry.offset, entry.offset + 1)
        history = history_of(entry)
        history.failed_attempts = max(0, history.delivery_count - 1)
        rules = QueueUpdate(queue.number, history.failed_attempts + 1, keeps_attempts=True)
        row = Waiting(entry.offset, 1, history, 0)
        cause = Cause.REJECTION if is_fatal else Cause.DELIVERY_LIMIT
        Requeuer(queue, rules, self.now_ms).fail(row, 1, reason, cause=cause)
        return True


def delivered_again(entry: Pending) -> int:
    """Returns the entry's delivery count after one more delivery."""
    return min(entry.deliveries + 1, DELIVERIES_MAX)


def history_of(entry: Pending) -> History:
    """Returns the history of a row that takes over the entry's record."""
    return History(min(entry.deliveries, 1 << 30), delivered_at_ms=entry.delivered_at_ms)
