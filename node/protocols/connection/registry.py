"""Lists the live client connections of a node, across protocols, and measures their rates."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count

from node.api.admin.connections.calls import LiveConnection, TrafficCounts
from node.protocols.connection.garbage import ClosedConnections

SAMPLE_S = 5.0
_SAMPLES_PER_TURN = 1_000
_RATE_S_MIN = 1.0  # The handshake of a new connection would otherwise look like a high rate.

_Sample = tuple[float, TrafficCounts]  # with the event loop's time


@dataclass(slots=True)
class _Entry:
    connection: LiveConnection
    older: _Sample
    newer: _Sample


class ConnectionRegistry:
    """Holds each connection while its socket is open. It does no work per message.

    It implements `ConnectionTable`. A protocol that is not told when its connections end adds a
    function to `sweeps`, which removes them.
    """

    def __init__(self) -> None:
        self.sweeps: list[Callable[[], Awaitable[None]]] = []
        self._entries: dict[int, _Entry] = {}
        self._closed = ClosedConnections()
        self._ids = count(1)
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connection: LiveConnection) -> int:
        """Returns the connection's number, which this registry never assigns again."""
        loop, number = asyncio.get_running_loop(), next(self._ids)
        start = loop.time(), TrafficCounts()
        self._entries[number] = _Entry(connection, start, start)
        if self._timer is None:
            self._timer = loop.call_later(SAMPLE_S, self._sample, [])
        return number

    def remove(self, number: int) -> None:
        self._closed.add(self._entries.pop(number).connection, len(self._entries))
        if not self._entries and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def snapshot(self) -> dict[int, LiveConnection]:
        """Returns the connections by number, oldest first."""
        return {number: entry.connection for number, entry in self._entries.items()}

    def rates(self, number: int) -> TrafficCounts:
        """Returns the traffic per second since the last sample but one."""
        if (entry := self._entries.get(number)) is None:
            return TrafficCounts()
        since, before = entry.older
        elapsed_s = max(asyncio.get_running_loop().time() - since, _RATE_S_MIN)
        pairs = zip(entry.connection.traffic(), before, strict=True)
        return TrafficCounts(*(round((now - then) / elapsed_s, 2) for now, then in pairs))

    async def refresh(self) -> None:
        for sweep in self.sweeps:
            await sweep()

    def _sample(self, due: list[_Entry]) -> None:
        """Samples some of the entries that are due. An empty list begins a new round."""
        loop = asyncio.get_running_loop()
        due, now = due or list(self._entries.values()), loop.time()
        for entry in due[:_SAMPLES_PER_TURN]:
            entry.older, entry.newer = entry.newer, (now, entry.connection.traffic())
        rest = due[_SAMPLES_PER_TURN:]
        self._timer = loop.call_later(0 if rest else SAMPLE_S, self._sample, rest)
