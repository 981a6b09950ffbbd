"""Holds a transaction's acknowledgements in a queue until its outcome is known.

Preparing moves records out of their lease. No settlement, expiry or end of a session can reach them
afterwards, so the commit cannot fail. Operators and retention can still remove them, as they can a
leased record; the end of the transaction then finds nothing to do.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from node.partition.queues.queue import Queue
from node.partition.queues.requeuer import Requeuer
from node.partition.queues.rows import Prepared, Waiting, within
from node.partition.queues.update import QueueAcks, QueueUpdate, reclaim_session_id
from node.partition.redis_groups.group import PENDING_LEASE_ID

TRANSACTION_ABORTED = "the transaction was aborted"  # the reason of such a failed attempt

# The reason and the headers of a dead letter, or None for a plain acknowledgement.
_Letter = tuple[str, bytes] | None


def first_lost(queue: Queue, transaction: int, acks: QueueAcks) -> tuple[int, int] | None:
    """Returns the first and last offset of a range that its lease no longer holds completely.

    A record that is already settled is lost too, because somebody else may have processed it. One
    that this transaction has taken from the same lease is not, so a repeat is accepted.
    """
    taken: dict[int, list[Prepared]] | None = None
    for lease_id, first, count, _ in _ranges(acks):
        lease = queue.leases.get(_holder(queue, lease_id, first, count))
        held = 0 if lease is None else within(lease, first, count).bit_count()
        if held < count:
            if taken is None:
                taken = _by_lease(queue, transaction)
            held += sum(within(row, first, count).bit_count() for row in taken.get(lease_id, ()))
        if held < count:
            return first, first + count - 1
    return None


def prepare(queue: Queue, transaction: int, acks: QueueAcks) -> None:
    """Moves the records that are still leased into one row for each lease and action."""
    chosen: dict[tuple[int, int, _Letter], int] = {}
    for lease_id, first, count, letter in _ranges(acks):
        row_id = _holder(queue, lease_id, first, count)
        if (lease := queue.leases.get(row_id)) is not None:
            key = row_id, lease_id, letter
            chosen[key] = chosen.get(key, 0) | within(lease, first, count)
    for (row_id, lease_id, letter), wanted in chosen.items():
        lease = queue.leases.get(row_id)
        if lease is None:
            continue
        bits = wanted & lease.bits
        if not bits:
            continue
        queue.has_changed = True
        session_id = queue.sessions[lease.session].session_id
        queue.context.transaction_changes.add(queue.number, session_id)
        if bits != lease.bits:
            # A later settlement of these records then reports a lost lease, not an unknown record.
            lease = replace(lease, expired=lease.expired | bits)
        queue.leases.remove(row_id, lease, bits)
        common = lease.base_offset, bits, lease.history
        queue.prepared.add(
            Prepared(*common, transaction, lease_id, acks.failed_attempts_max, letter)
        )


def end(queue: Queue, transaction: int, *, is_committed: bool, wall_time_ms: int) -> None:
    """Settles the transaction's prepared records, or counts a failed attempt for them."""
    queue.has_changed = True
    queue.context.transaction_changes.add(queue.number)
    for row_id in list(queue.prepared.by_transaction[transaction]):
        row = queue.prepared[row_id]
        queue.prepared.remove(row_id, row, row.bits)
        if is_committed and row.letter is None:
            queue.settled.add(row.base_offset, row.bits)
            queue.count_acknowledged(row.bits.bit_count())
            continue
        rules = QueueUpdate(queue.number, row.failed_attempts_max, keeps_attempts=True)
        requeuer = Requeuer(queue, rules, wall_time_ms)
        # The consumer has processed these records and survived, so they are no suspects.
        history = replace(row.history, was_lost=False, is_suspect=False)
        failed = Waiting(row.base_offset, row.bits, history, 0)
        if is_committed and row.letter is not None:
            requeuer.give_up(failed, row.bits, *row.letter)
        else:
            requeuer.fail(failed, row.bits, TRANSACTION_ABORTED)


def _ranges(acks: QueueAcks) -> Iterator[tuple[int, int, int, _Letter]]:
    """Yields the lease id, the first offset, the count and the action of each range of records."""
    numbers = iter(acks.acknowledged)
    for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
        if lease_id != PENDING_LEASE_ID:  # redis_groups/staged.py handles those.
            yield lease_id, first, count, None
    for offset_range in acks.given_up:
        yield (
            offset_range.lease_id,
            offset_range.first,
            offset_range.count,
            (offset_range.reason, offset_range.headers),
        )


def _holder(queue: Queue, lease_id: int, first: int, count: int) -> int:
    """Returns the id of the lease that has the records now. That is `lease_id`, unless it has
    expired and its consumer has reclaimed the record under a new lease."""
    number = queue.session_numbers.get(reclaim_session_id(lease_id)) if count == 1 else None
    if number is None:
        return lease_id
    holders = (
        row_id for row_id in queue.leases_of[number] if queue.leases[row_id].base_offset == first
    )
    return next(holders, lease_id)


def _by_lease(queue: Queue, transaction: int) -> dict[int, list[Prepared]]:
    rows: dict[int, list[Prepared]] = {}
    for row_id in queue.prepared.by_transaction.get(transaction, ()):
        row = queue.prepared[row_id]
        rows.setdefault(row.lease_id, []).append(row)
    return rows
