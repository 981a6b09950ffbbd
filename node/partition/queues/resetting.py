"""Resets a whole queue: for a seek, after entries were lost, or after the clock was corrected."""

from __future__ import annotations

from dataclasses import replace

from node.partition.queues.queue import Queue
from node.partition.queues.rows import History, Lease, Row, Waiting, below


def seek(queue: Queue, position: int, *, is_for_group: bool = False) -> int:
    """Applies SeekQueue. Returns how many skipped records were neither settled nor given up.

    The result is the same as if open transactions had ended first, whatever their outcome.
    """
    passed = max(0, position - queue.cursor)
    if passed:
        passed -= queue.removed_from(queue.cursor) - queue.removed_from(position)
    queue.sessions.has_changed = True
    queue.seeks += 1
    rows: tuple[Row, ...] = (
        *_end_sessions(queue),
        *queue.waiting.values(),
        *queue.prepared.values(),
    )
    passed += sum(below(row, position).bit_count() for row in rows)
    passed -= queue.cancelled.remove(0, position)
    if (group := queue.group) is not None:
        held = group.pending.held
        group.pending.let_go(0, position)
        passed += held - group.pending.held
        group.pending.let_go(position, queue.cursor)
        if not is_for_group:
            group.reset()
    queue.waiting.remove_selected(lambda row: row.bits)
    queue.prepared.remove_selected(lambda row: row.bits)
    for letters in (queue.dead_letters, queue.kept_letters):
        letters.remove_selected(lambda row: row.bits ^ below(row, position))
    if position <= queue.cursor:
        queue.cancelled.clear()
    queue.settled.move(position)
    queue.cursor = position
    return passed


def skip_ids(queue: Queue, count: int) -> None:
    """Skips `count` row ids and ends all sessions, whose leases may have been settled in
    entries that this replica lacks."""
    for lease in _end_sessions(queue):
        queue.waiting.add(Waiting(lease.base_offset, lease.bits, lease.history, 0))
        queue.context.counts.released_records += lease.bits.bit_count()
    queue.next_id += count


def _end_sessions(queue: Queue) -> list[Lease]:
    queue.has_changed = True
    if queue.sessions.had_consumer:  # They have not left, so an auto-delete queue must stay.
        queue.sessions.had_consumer = False
        queue.sessions.has_changed = True
    return [lease for n in list(queue.sessions) for lease in queue.leases.end_session(n)]


def reschedule(queue: Queue, now_ms: int, step_ms: int) -> None:
    """Adapts the waiting rows to a wall time that was corrected, by `step_ms` if backward.

    A retry keeps its remaining wait. Records that were never delivered become deferred, so the
    leader derives their due times and expiries again from their corrected append times.
    """
    queue.has_changed = True
    if queue.group is not None:
        queue.group.correct_time(now_ms)
    for row_id, row in list(queue.waiting.items()):
        if not row.history.delivery_count and (row.due_at_ms or row.history.expires_at_ms):
            changed = Waiting(row.base_offset, row.bits, History(), now_ms)
            queue.waiting.reschedule(row_id, changed)
        elif row.due_at_ms > now_ms:
            changed = replace(row, due_at_ms=max(now_ms, row.due_at_ms - step_ms))
            queue.waiting.reschedule(row_id, changed)
