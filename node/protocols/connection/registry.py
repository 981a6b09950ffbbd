"""Lists the live client connections of a node, across protocols, and measures their rates."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count
from weakref import WeakSet

from node.api.admin.connections.calls import LiveConnection, TrafficCounts

SAMPLE_S = 5.0
_SAMPLES_PER_TURN = 1_000
_RATE_S_MIN = 1.0  # The handshake of a new connection would otherwise look like a high rate.

_Sample = tuple[float, TrafficCounts]  # with the event loop's time

UNFREED_MIN = 1_000  # Fewer closed connections in memory never start a garbage collection.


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
        loop = asyncio.get_running_loop()
        number = next(self._ids)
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
        due = due or list(self._entries.values())
        now = loop.time()
        for entry in due[:_SAMPLES_PER_TURN]:
            entry.older = entry.newer
            entry.newer = now, entry.connection.traffic()
        rest = due[_SAMPLES_PER_TURN:]
        self._timer = loop.call_later(0 if rest else SAMPLE_S, self._sample, rest)


class ClosedConnections:
    """Runs the garbage collector when closed connections in memory outnumber open ones.

    Most connections form reference cycles, and a node collects its old objects very rarely, so
    clients that keep reconnecting would otherwise increase its memory use.

    A full collection blocks the node in proportion to its connections. The bound therefore follows
    their peak, and a single reconnection of all clients stays below it.
    """

    def __init__(self) -> None:
        self._unfreed = WeakSet[object]()
        self._open_peak = 0

    def add(self, connection: object, open_count: int) -> None:
        self._unfreed.add(connection)
        self._open_peak = max(self._open_peak, open_count)
        bound = UNFREED_MIN + self._open_peak
        if len(self._unfreed) < bound:
            return
        gc.collect(1)  # This is cheap, and frees the connections that were short-lived.
        if len(self._unfreed) >= bound // 2:
            gc.collect()
            self._unfreed.clear()  # Frozen objects must not cause another collection.
            self._open_peak = open_count
