"""Carries the services' streams between simulated nodes, with the real multiplexer at both ends.

A blocked way holds the frames that are on it. A block that outlasts `keepalive_ms` breaks the
connection, as it does those of Raft (network.py).
"""

from __future__ import annotations

import asyncio
from collections import deque

from cluster.buffers import VIEW_BYTES_MIN
from cluster.interfaces import PeerError
from cluster.multiplexer import Multiplexer
from cluster.tasks import TaskGroup


class ServiceNetwork:
    def __init__(self, network):
        self.network = network
        self.messages = 0  # the frames sent between all nodes
        self.ports = {}  # of the running nodes, by id
        network.on_silence.append(self._silence)

    def is_blocked(self, one, other):
        return self.network.is_blocked(one, other) or self.network.is_blocked(other, one)

    def _silence(self, one, other):
        if (port := self.ports.get(one)) is not None:
            port.disconnect(other)


class ServicePort:
    """Stands for the TcpTransport and the PeerServer of one process."""

    def __init__(self, network, node_id, on_failure):
        self.network = network
        self.node_id = node_id
        self.ends = {}  # of its connections in both directions
        self.is_suspended = False
        self._serve = None
        self._opened = {}  # multiplexers by node id
        self._tasks = TaskGroup("peer services", on_failure=on_failure)

    def listen(self, serve):
        self._serve = serve
        self.network.ports[self.node_id] = self

    async def services(self, node_id):
        if not self._is_connected(node_id):
            await asyncio.sleep(2 * self.network.network.delay_s())
        if not self._is_connected(node_id):
            self._connect(node_id)
        return self._opened[node_id]

    def _is_connected(self, node_id):
        return node_id in self._opened and not self._opened[node_id].frames.lost

    def _connect(self, node_id):
        peer = self.network.ports.get(node_id)
        if peer is None or self._serve is None or self.network.is_blocked(self.node_id, node_id):
            raise PeerError("UNREACHABLE", f"no connection to node {node_id}")
        if self.is_suspended or peer.is_suspended:
            raise PeerError("UNREACHABLE", "one of the nodes has withdrawn")
        here, there = _End(self), _End(peer)
        here.other, there.other = there, here
        Multiplexer(there, accept=peer.accept)
        self._opened[node_id] = Multiplexer(here)

    def accept(self, stream):
        stream.on_end = self._tasks.start(self._serve(stream), name="service").cancel

    def disconnect(self, node_id=None):
        for end in list(self.ends):
            if node_id in (None, end.other.port.node_id):
                end.lose()
                end.other.lose()

    def cut(self):
        """Breaks all connections, as the end of the process does."""
        if self.network.ports.get(self.node_id) is self:
            del self.network.ports[self.node_id]
        self._serve = None
        self.disconnect()

    async def close(self):
        self.cut()
        await self._tasks.cancel_and_wait()


class _End:
    """The part of cluster.frames.Frames that a multiplexer uses."""

    def __init__(self, port):
        self.port = port
        self.other = None
        self.sink = None
        self.on_lost = []
        self.lost = False
        self.why_lost = None
        self._on_the_way = deque()
        self._last_at = 0.0
        port.ends[self] = None

    def send(self, *parts):
        if self.lost:
            return
        services = self.port.network
        services.messages += 1
        delay_s = services.network.delay_s()
        if services.is_blocked(self.port.node_id, self.other.port.node_id):
            # The frame arrives when the block could have been healed at the latest.
            delay_s += services.network.faults.keepalive_ms / 1000
        loop = asyncio.get_running_loop()
        self._last_at = max(self._last_at, loop.time() + delay_s)
        self._on_the_way.append(b"".join(parts))
        loop.call_at(self._last_at, self._arrive)

    def _arrive(self):
        if not self.lost:
            frame = self._on_the_way.popleft()
            self.other.sink(frame if len(frame) < VIEW_BYTES_MIN else memoryview(frame))

    async def drained(self):
        if self.lost:
            raise ConnectionError("the connection was reset")

    def lose(self):
        if not self.lost:
            self.lost = True
            del self.port.ends[self]
            self._on_the_way.clear()
            for callback in self.on_lost:
                callback()
