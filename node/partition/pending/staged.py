"""Applies the acknowledgements of pending entries that are part of a transaction.

A staged entry stays pending with its consumer. Claims skip it and other acknowledgements wait for
the outcome, so it is counted once.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.partition.pending.group import PENDING_LEASE_ID
from node.partition.queue import Queue
from node.partition.queue_turn import QueueAcks


def first_lost(queue: Queue, transaction: int, acks: QueueAcks) -> tuple[int, int] | None:
    """Returns, twice, an offset that is not pending or belongs to another transaction."""
    group = queue.group
    for offset in _offsets(acks):
        if group is None or group.pending.at_offset(offset) is None:
            return offset, offset
        if group.staged.get(offset, transaction) != transaction:
            return offset, offset
    return None


def prepare(queue: Queue, transaction: int, acks: QueueAcks) -> None:
    if queue.group is not None:
        queue.group.staged.update((offset, transaction) for offset in _offsets(acks))
        queue.has_changed = True


def end(queue: Queue, transaction: int, *, is_committed: bool) -> None:
    if (group := queue.group) is None:
        return
    for offset in [offset for offset, owner in group.staged.items() if owner == transaction]:
        del group.staged[offset]
        queue.has_changed = True
        if is_committed and group.pending.remove_range(offset, offset + 1):
            queue.count_acknowledged(1)


def _offsets(acks: QueueAcks) -> Iterator[int]:
    numbers = iter(acks.acknowledged)
    for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
        if lease_id == PENDING_LEASE_ID:
            yield from range(first, first + count)
