"""Finds since when the oldest unsettled record of a queue has been due.

The record with the lowest offset is not the answer: it may be delayed until tomorrow, and later
ones may have waited for hours. A record is due from its append, or from its delivery time if it has
one. The result is a time and not an age, so it stays valid while the partition does not change, and
it lies in the future if no record is due yet.
"""

from __future__ import annotations

from itertools import islice

from node.base.records.ingest import FEATURES
from node.partition.offset_bits import SettledOffsets, offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.store.replica.records import PartitionRecords
from node.store.replica.rows import due_times_ms, row_features

# These bound the work. Beyond them, the result may be later than the true one.
_ROWS_MAX = 10_000
_BATCHES_MAX = 16
# A record that keeps failing must not look new after each attempt.
_SHORT_PAUSE_MS = 60_000


def oldest_due_ms(records: PartitionRecords, queue: Queue) -> int | None:
    """Returns None if all records are settled. Raises CorruptRow."""
    times = []
    done = queue.settled  # the offsets that need no further look
    if queue.delayed_records:
        done = done.copy()
        for row in filter(_is_postponed, islice(queue.waiting.values(), _ROWS_MAX)):
            done.add(row.base_offset, row.bits)
            times.append(row.due_at_ms)
    if (due_ms := _earliest_in_log(records, done)) is not None:
        times.append(due_ms)
    return min(times, default=None)


def _is_postponed(row: Waiting) -> bool:
    history = row.history
    is_prompt_retry = (
        history.failed_attempts and row.due_at_ms - history.delivered_at_ms <= _SHORT_PAUSE_MS
    )
    return bool(row.due_at_ms) and not is_prompt_retry


def _earliest_in_log(records: PartitionRecords, done: SettledOffsets) -> int | None:
    """Returns the earliest due time of the records that are not `done`."""
    machine = records.machine
    times = []
    for _ in range(_BATCHES_MAX):
        offset = machine.live_offset(done.floor)
        if offset >= machine.stable_offset:
            break
        stored = records.find(offset) if offset >= machine.local_offset else None
        if stored is None or not row_features(stored) & FEATURES["delay"]:
            appended_ms = stored.append_time_ms if stored else records.appended_at_ms(offset)
            if appended_ms is not None:
                times.append(appended_ms)
            break  # No later record can have been due before this one.
        bits = done.unsettled(stored.base_offset, range_bits(0, stored.record_count))
        times_ms = due_times_ms(stored)
        times += (times_ms[delta] for delta in offsets_of(0, bits))
        done = done.copy()
        done.raise_to(stored.next_offset)
    return min(times, default=None)
