"""Paces the work of a backup command, and counts it for the display of progress."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

CALLS_AT_ONCE = 16  # for calls that move no records
# A node spends about as long on a batch as on this many bytes.
_BATCH_COST_BYTES = 2 << 10


@dataclass(slots=True)
class TransferProgress:
    """Counts the partitions of the present stage, and the bytes that it has moved."""

    stage: str = ""
    partitions: int = 0
    partitions_done: int = 0
    moved_bytes: int = 0
    on_stage: Callable[[], None] = lambda: None

    def begin(self, stage: str, partitions: int) -> None:
        self.stage = stage
        self.partitions = partitions
        self.partitions_done = 0
        self.moved_bytes = 0
        self.on_stage()


class Pace:
    """Limits the bytes per second of all tasks together. A rate of 0 means no limit."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0
        self._is_deferred = False

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Lets the block run at full speed. What it spends delays the work that follows it."""
        self._is_deferred = True
        try:
            yield
        finally:
            self._is_deferred = False

    async def spend(self, size: int, *, batches: int = 0) -> None:
        if self._bytes_per_s:
            now = asyncio.get_running_loop().time()
            start = max(now, self._free_at)
            self._free_at = start + (size + batches * _BATCH_COST_BYTES) / self._bytes_per_s
            await asyncio.sleep(0 if self._is_deferred else start - now)
