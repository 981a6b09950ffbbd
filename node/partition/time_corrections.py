"""Keeps the append times of a partition in order after its wall time was set back.

Stored rows are never rewritten. A correction divides the records at an offset: those below it count
as appended no later than the new time. The clock may itself have been wrong when it went back, and
would then make old records look even older. The correction is therefore revoked if the clock jumps
forward again. The earlier records get their times back, and the later ones are dated after them.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from itertools import accumulate
from typing import NamedTuple

from node.partition.commands import Stamp
from node.partition.state import SegmentReader, SingleSegmentTable

_ROW = struct.Struct("<QQQQ")


class _Correction(NamedTuple):
    """At `log_time_ms`, wall time went back by `step_ms`, which is 0 once that is revoked.
    `boundary_ms` separates the records below `end_offset` from the later ones."""

    end_offset: int
    boundary_ms: int
    step_ms: int
    log_time_ms: int

    def is_refuted(self, now: Stamp) -> bool:
        """Returns whether wall time has made up for half of the step, compared with log time."""
        elapsed_ms = now.log_time_ms - self.log_time_ms
        gained_ms = now.wall_time_ms - self.boundary_ms - elapsed_ms
        return elapsed_ms < self.step_ms <= 2 * gained_ms


class TimeCorrections(SingleSegmentTable):
    """Lists the corrections in the order of their offsets. It is false if there are none."""

    SEGMENT = b"time"

    def __init__(self) -> None:
        super().__init__()
        self._corrections: list[_Correction] = []
        self._end_offsets: list[int] = []
        self._boundaries_ms: list[int] = []  # each is limited by the later ones

    def __bool__(self) -> bool:
        return bool(self._corrections)

    def append_time_ms(self, offset: int, stored_ms: int) -> int:
        """Returns the corrected append time of a record."""
        at = bisect_right(self._end_offsets, offset)
        boundaries_ms = self._boundaries_ms
        if at:
            stored_ms = max(stored_ms, boundaries_ms[at - 1])
        return min(stored_ms, boundaries_ms[at]) if at < len(boundaries_ms) else stored_ms

    def copy(self) -> TimeCorrections:
        copy = TimeCorrections()
        copy._replace(self._corrections)
        return copy

    def has_refuted(self, now: Stamp) -> bool:
        return any(correction.is_refuted(now) for correction in self._corrections)

    def add(self, now: Stamp, step_ms: int, *, first_offset: int, next_offset: int) -> None:
        """Records that wall time went back to `now`, and forgets what affects no record."""
        trimmed = max(0, bisect_right(self._end_offsets, first_offset) - 1)
        added = _Correction(next_offset, now.wall_time_ms, step_ms, now.log_time_ms)
        self._replace([*self._corrections[trimmed:], added])

    def revoke_refuted(self, now: Stamp) -> None:
        """Moves the boundary of each refuted correction back up to the time before its step, or to
        the present if that is earlier. No later correction keeps a lower boundary."""
        corrections = []
        floor_ms = 0
        for correction in self._corrections:
            if correction.is_refuted(now):
                floor_ms = max(
                    floor_ms, min(correction.boundary_ms + correction.step_ms, now.wall_time_ms)
                )
            is_raised = floor_ms > correction.boundary_ms
            corrections.append(
                correction._replace(boundary_ms=floor_ms, step_ms=0) if is_raised else correction
            )
        self._replace(corrections)

    def _replace(self, corrections: list[_Correction]) -> None:
        self._corrections = corrections
        self._has_changed = True
        self._end_offsets = [correction.end_offset for correction in corrections]
        newest_first = (correction.boundary_ms for correction in reversed(corrections))
        self._boundaries_ms = list(accumulate(newest_first, min))[::-1]

    def _encode(self) -> bytes:
        return b"".join(_ROW.pack(*correction) for correction in self._corrections)

    def _decode(self, reader: SegmentReader) -> None:
        self._replace([_Correction(*row) for row in reader.rest(_ROW)])
