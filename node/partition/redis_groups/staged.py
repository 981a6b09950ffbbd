"""Applies a transaction's acknowledgements of the pending entries of a Redis group.

A staged entry stays pending with its consumer. Claims skip it and other acknowledgements wait for
the outcome, so it is counted once.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue
from node.partition.queues.update import QueueAcks
from node.partition.redis_groups.chunk import CHUNK_OFFSETS, by_chunk
from node.partition.redis_groups.group import PENDING_LEASE_ID


def first_lost(queue: Queue, transaction: int, acks: QueueAcks) -> tuple[int, int] | None:
    """Returns the first offset that is not pending or belongs to another transaction, as a range
    like that of `prepared_acks.first_lost`. Returns None if all can be staged."""
    if PENDING_LEASE_ID not in acks.acknowledged[::3]:
        return None
    for chunk_key, bits in _ranges(acks):
        free = 0 if queue.group is None else queue.group.pending.unstaged(chunk_key, transaction)
        if lost := bits & ~free:
            offset = chunk_key * CHUNK_OFFSETS + first_bit(lost)
            return offset, offset
    return None


def prepare(queue: Queue, transaction: int, acks: QueueAcks) -> None:
    if queue.group is not None:
        for chunk_key, bits in _ranges(acks):
            queue.group.pending.stage(transaction, chunk_key, bits)
        queue.has_changed = True


def end(queue: Queue, transaction: int, *, is_committed: bool) -> None:
    if queue.group is None:
        return
    pending = queue.group.pending
    if transaction in pending.staged:
        queue.has_changed = True
        held = pending.held
        entries = pending.end_transaction(transaction, is_committed=is_committed)
        queue.count_acknowledged(entries, held - pending.held)


def _ranges(acks: QueueAcks) -> Iterator[tuple[int, int]]:
    """Yields the key and the bits of each chunk of pending entries that `acks` names."""
    numbers = iter(acks.acknowledged)
    ranges = zip(numbers, numbers, numbers, strict=True)
    return by_chunk((first, count) for lease, first, count in ranges if lease == PENDING_LEASE_ID)
