"""Bounds the memory of closed connections that only the garbage collector can free.

Most connections form reference cycles. A node collects its old objects very rarely
(node/store/replica/collector.py), so clients that keep reconnecting would grow it.
"""

from __future__ import annotations

import gc
from weakref import WeakSet

UNFREED_MIN = 1_000


class ClosedConnections:
    """Starts a collection when closed connections that are still in memory outnumber open ones.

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
