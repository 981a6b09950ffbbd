"""Finds the offset below which records exceed a topic's age or size limit.

The leader removes them with a Trim command. Only whole batches are removed, and the size limit
always spares the last one. The work is bounded by a binary search over the record index.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class BatchLocation(NamedTuple):
    """Locates a batch. `start_bytes` is the size of the earlier batches plus a constant. It and the
    offsets increase from batch to batch, and append times never decrease.

    With `is_block`, it stands for several remote batches, and has the time of the last one.
    """

    base_offset: int
    next_offset: int
    start_bytes: int
    append_time_ms: int
    stored_bytes: int
    entry_index: int
    is_block: bool = False

    def bytes_below(self, offset: int) -> int:
        """Estimates the `start_bytes` of an offset in the batch."""
        share = max(0, offset - self.base_offset) / (self.next_offset - self.base_offset)
        return self.start_bytes + int(self.stored_bytes * min(1, share))


# Returns the batch that holds an offset, or else the next one, or None beyond the last.
FindBatch = Callable[[int], BatchLocation | None]


def first_offset_by_bytes(
    find: FindBatch, *, first_offset: int, next_offset: int, stored_bytes_ever: int, bytes_max: int
) -> int:
    """Returns the lowest first offset that keeps at most `bytes_max`."""
    start_bytes_min = stored_bytes_ever - bytes_max
    return _first_kept(
        find,
        first_offset=first_offset,
        next_offset=next_offset,
        is_kept=lambda batch: _last_start_bytes(batch) >= start_bytes_min,
        keep_last=True,
    )


def _last_start_bytes(batch: BatchLocation) -> int:
    """Returns the highest `start_bytes` that a batch within it can have, so that a remote block
    stays as long as any of its batches might."""
    return batch.start_bytes + (batch.stored_bytes - 1 if batch.is_block else 0)


def first_offset_by_time(
    find: FindBatch, *, first_offset: int, next_offset: int, append_time_ms_min: int
) -> int:
    """Returns the lowest first offset that keeps no record appended before that time."""
    return _first_kept(
        find,
        first_offset=first_offset,
        next_offset=next_offset,
        is_kept=lambda batch: batch.append_time_ms >= append_time_ms_min,
        keep_last=False,
    )


def _first_kept(
    find: FindBatch,
    *,
    first_offset: int,
    next_offset: int,
    is_kept: Callable[[BatchLocation], bool],
    keep_last: bool,
) -> int:
    """Finds the first kept batch; all later ones must be kept too. The search gallops from the
    start, because usually nothing or little has become due since the last trim."""
    low = first_offset
    step = 1
    kept_offset = next_offset
    last_base = first_offset
    high = next_offset
    while low < high:
        probe = min(low + step - 1, high - 1) if high == next_offset else (low + high) // 2
        batch = find(probe)
        if batch is None or batch.base_offset >= high:
            high = probe
            continue
        if is_kept(batch):
            high = max(batch.base_offset, first_offset)
            kept_offset = high
        else:
            last_base = max(last_base, batch.base_offset)
            low = batch.next_offset
            step = step * 2
    if kept_offset == next_offset and keep_last:
        return max(last_base, first_offset)
    # Compacted and aborted offsets stay valid positions until a batch after them expires.
    return low
