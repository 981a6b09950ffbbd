"""Spreads the background work of compaction over time, so that requests are not delayed.

Work is counted in units of roughly one microsecond, not measured, which keeps simulations
deterministic.
"""

from __future__ import annotations

import asyncio

ROW_WORK = 60  # to read an index row and its entry; a record counts as 1
_BYTES_PER_WORK = 500
_STEP_WORK = 4_000
_PAUSE_S = 0.003


def work_of(size_bytes: int) -> int:
    return size_bytes // _BYTES_PER_WORK


class WorkPace:
    """Pauses after each step of a few milliseconds."""

    def __init__(self) -> None:
        self._work = 0

    async def spend(self, work: int) -> None:
        self._work += work
        if self._work >= _STEP_WORK:
            self._work = 0
            await asyncio.sleep(_PAUSE_S)
