"""Applies the acknowledgements of pending entries that are part of a transaction.

A staged entry stays pending with its consumer. Claims skip it and other acknowledgements wait for
the outcome, so it is counted once.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from node.partition.queues.queue import Queue
from node.partition.queues.turn import QueueAcks
from node.partition.redis_groups.group import PENDING_LEASE_ID


def first_lost(queue: Queue, transaction: int, acks: QueueAcks) -> tuple[int, int] | None:
    """Returns, twice, an offset that is not pending or belongs to another transaction."""
    group = queue.group
    for run in _runs(acks):
        if group is None:
            return run[0], run[0]
        is_pending = len(run) > 1 and group.pending.count_between(run.start, run.stop) == len(run)
        for offset in run:
            if not is_pending and group.pending.at_offset(offset) is None:
                return offset, offset
            if group.staged.get(offset, transaction) != transaction:
                return offset, offset
    return None


def prepare(queue: Queue, transaction: int, acks: QueueAcks) -> None:
    if queue.group is not None:
        queue.group.staged.update(dict.fromkeys(chain.from_iterable(_runs(acks)), transaction))
        queue.has_changed = True


def end(queue: Queue, transaction: int, *, is_committed: bool) -> None:
    if (group := queue.group) is None:
        return
    offsets = sorted([offset for offset, owner in group.staged.items() if owner == transaction])
    for offset in offsets:
        del group.staged[offset]
    if offsets:
        queue.has_changed = True
        if is_committed:
            queue.count_acknowledged(group.pending.remove_offsets(offsets))


def _runs(acks: QueueAcks) -> Iterator[range]:
    numbers = iter(acks.acknowledged)
    for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
        if lease_id == PENDING_LEASE_ID and count:
            yield range(first, first + count)
