"""Bounds the bytes that a listener holds for clients that send or read slowly."""

from __future__ import annotations

import asyncio
from typing import Protocol

STALLED_S = 5.0


class TransitHolder(Protocol):
    """Describes a connection that can be evicted."""

    def abort(self, why: str) -> None:
        """Closes the connection, and releases what it holds."""


class TransitBytes:
    """Counts bytes that wait for clients. At its limit, it aborts the oldest large transfer."""

    def __init__(self, bytes_max: int) -> None:
        self.total = 0
        self._bytes_max = bytes_max
        self._held: dict[TransitHolder, tuple[int, float]] = {}  # bytes and start, oldest first

    def hold(self, holder: TransitHolder, size: int) -> None:
        """Sets how much a connection holds. A transfer ends when that is 0."""
        if not size:
            self.total -= self._held.pop(holder, (0, 0.0))[0]
            return
        before, since = self._held.get(holder) or (0, asyncio.get_running_loop().time())
        self._held[holder] = size, since
        self.total += size - before
        while self.total > self._bytes_max:
            # A small request that only waits for its turn is often older, but frees nothing.
            average = self.total // len(self._held)
            self._evict(next(one for one, (held, _) in self._held.items() if held >= average))

    def evict_stalled(self) -> None:
        limit = asyncio.get_running_loop().time() - STALLED_S
        for holder in [holder for holder, (_, since) in self._held.items() if since <= limit]:
            self._evict(holder)

    def _evict(self, holder: TransitHolder) -> None:
        self.hold(holder, 0)
        holder.abort("its transfer is the slowest, and other connections need the memory")
