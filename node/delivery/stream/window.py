"""Divides a stream consumer's window, so that a partition that is held up does not stop the others.

A position cannot pass a failing record. The records behind it stay in the window although they are
processed, and soon fill it. Such a partition is *held up*, and the others then get a *spare* window
in addition:

    window of 1,000    held up    spare window
    one partition      1,000      up to 500
    two partitions     1,500      up to 333

With n partitions held up, the spare window is at most 1/(n + 1) of the window, so the consumer's
memory grows only with the logarithm of n. It begins at one record, and doubles whenever the
consumer has committed all of it. A consumer that is slow, or fails everywhere, thus gets almost
nothing more.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class _Load:
    """Counts records that are sent, and whose commit is not requested."""

    records: int = 0
    size: int = 0


class StreamWindow:
    """Counts what the consumer holds, and says how much more fits."""

    def __init__(self, records: int, size: int) -> None:
        self.records = records
        self.size = size
        self._held_up = _Load()
        self._moving = _Load()  # of all other partitions
        self._partitions_held_up = 0
        self._spare_records = 1

    @property
    def awaits_commits(self) -> bool:
        """Whether the consumer is likely to make more room soon."""
        return self._moving.records > 0

    @property
    def is_held_up(self) -> bool:
        """Whether the partitions that are held up fill the window alone."""
        return self._held_up.records >= self.records or self._held_up.size >= self.size

    def add(self, records: int, size: int, *, is_held_up: bool) -> None:
        load = self._held_up if is_held_up else self._moving
        load.records += records
        load.size += size

    def free(self, records: int, size: int, *, is_held_up: bool) -> None:
        self.add(-records, -size, is_held_up=is_held_up)
        if records and not is_held_up and not self._moving.records:
            self._spare_records = min(2 * self._spare_records, max(1, self.records))

    def hold_up(self, records: int, size: int) -> None:
        """Notes that a partition with this load is held up."""
        self.add(-records, -size, is_held_up=False)
        self.add(records, size, is_held_up=True)
        self._partitions_held_up += 1
        self._spare_records = 1

    def release(self, records: int, size: int) -> None:
        """Notes that a partition with this load is no longer held up."""
        self.add(-records, -size, is_held_up=True)
        self.add(records, size, is_held_up=False)
        self._partitions_held_up -= 1

    def fitting(self, records: int, size: int, *, is_held_up: bool) -> int:
        """Returns how many of these records fit. One always fits into the remaining bytes."""
        records_left = self.records - self._moving.records - self._held_up.records
        bytes_left = self.size - self._moving.size - self._held_up.size
        if self._partitions_held_up and self.records and not is_held_up:
            spare_max = max(1, self.records // (self._partitions_held_up + 1))
            spare_records = min(self._spare_records, spare_max)
            spare_bytes = max(1, self.size * spare_records // self.records)
            records_left = max(records_left, spare_records - self._moving.records)
            bytes_left = max(bytes_left, spare_bytes - self._moving.size)
        fitting = min(records, records_left)
        if fitting <= 0 or bytes_left <= 0:
            return 0
        if size <= bytes_left:
            return fitting
        return max(1, min(fitting, records * bytes_left // size))
