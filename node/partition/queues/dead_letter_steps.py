"""Applies what becomes of a queue's dead letters.

                 keep_dead_letters
    pending  ──────────────────────►  kept
       │     ◄──────────────────────    │
       │        resume_dead_letters     │ remove_letters: a purge or a redrive
       │                                │ remove_kept_within: their records were deleted
       │ confirm_dead_letters           ▼
       └ discard_dead_letters ──────► gone

A pending dead letter is on its way to its destination, and is not settled until it has arrived.
One that has no destination is kept, and is settled from then on, so that it holds up nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from node.partition.accounts.account import Cause
from node.partition.offset_bits import SettledOffsets
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row, numbered, overlap, range_selector
from node.partition.queues.stored_failures import decode_failures
from node.partition.queues.update import DUE, QueueUpdate


def confirm_dead_letters(queue: Queue, update: QueueUpdate, at_ms: int) -> None:
    """Settles the dead letters that the update reports as stored or discarded."""
    leaving = queue.dead_letters.below(update.dead_lettered_below, update.waiting_letters)
    for row_id, row, bits in list(leaving):
        queue.dead_letters.remove(row_id, row, bits)
        queue.settled.add(row.base_offset, bits)
        if row.reason == DUE and not row.cause:  # A holding queue has passed them on.
            queue.count_acknowledged(0, bits.bit_count())
            continue
        lost = bits & numbered(row, update.discarded_letters)
        queue.count_removed(row.cause, row.base_offset, lost, at_ms)
        queue.count_removed(row.cause, row.base_offset, bits ^ lost, at_ms, is_dead_letter=True)


def keep_dead_letters(queue: Queue, numbers: Sequence[int]) -> None:
    """Applies `QueueUpdate.kept_letters`."""
    letters = queue.dead_letters
    for row_id, row in list(letters.rows_from(numbers[0])):
        if row.first_number >= numbers[-1]:
            break
        if bits := numbered(row, numbers):
            letters.remove(row_id, row, bits)
            queue.settled.add(row.base_offset, bits)
            queue.kept_letters.keep(row, bits, queue.context.segments)


def resume_dead_letters(queue: Queue, encoded: bytes) -> None:
    """Applies `QueueUpdate.resumed_letters`. Letters that have left since are ignored."""
    kept = queue.kept_letters
    for row_id, failure in decode_failures(encoded):
        row = kept.get(row_id)
        if row is not None and (bits := overlap(failure, row.base_offset, row.bits)):
            kept.remove(row_id, row, overlap(row, failure.base_offset, bits))
            kept.resumed_records += bits.bit_count()
            number = queue.dead_letters.next_number
            queue.dead_letters.add(replace(failure, bits=bits, first_number=number))


def discard_dead_letters(queue: Queue, end_number: int) -> int:
    """Settles the pending dead letters below a number, and returns their count."""
    queue.has_changed = True
    letters = queue.dead_letters
    count_before = letters.records
    # Later rows are cheaper to remove.
    for row_id, row, bits in reversed(list(letters.below(end_number, ()))):
        letters.remove(row_id, row, bits)
        queue.settled.add(row.base_offset, bits)
    return count_before - letters.records


def remove_letters(
    queue: Queue,
    select: Callable[[Row], int],
    cause: Cause,
    at_ms: int,
    *,
    includes_pending: bool = False,
) -> int:
    """Removes and counts the kept letters that `select` returns, and returns how many."""
    removed = queue.kept_letters.remove_selected(select)
    if includes_pending:
        removed += queue.dead_letters.remove_selected(select)
    offsets = SettledOffsets()
    for base_offset, bits in removed:
        queue.has_changed = True
        queue.settled.add(base_offset, bits)
        offsets.add(base_offset, bits)
    records = sum(bits.bit_count() for _, bits in removed)
    if records and (account := queue.account) is not None:
        queue.context.count_removed(queue.subscription_id, account, cause, records, at_ms)
        end = max(base_offset + bits.bit_length() for base_offset, bits in removed)
        ranges = (one for one in offsets.ranges() if one[0] < one[1])
        account.history = account.history.added(ranges, end, cause, False, at_ms)
    return records


def remove_kept_within(
    queue: Queue, ranges: Sequence[tuple[int, int]], cause: Cause, at_ms: int
) -> None:
    """Removes the kept letters in sorted (first, end) ranges, whose records were deleted."""
    if queue.kept_letters:
        remove_letters(queue, range_selector(ranges), cause, at_ms)
