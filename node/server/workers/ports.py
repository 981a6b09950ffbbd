"""Holds a node's ports for its workers.

Each worker listens on the client ports itself, with SO_REUSEPORT, and the kernel spreads the
connections. A connection to the peer port is meant for one particular worker, so the supervisor
accepts it and passes the socket on. No data flows through the supervisor.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable

from cluster.peer_server import HELLO_TIMEOUT_S, PENDING_HANDSHAKES_MAX
from cluster.tasks import TaskGroup
from cluster.worker_address import PREAMBLE_BYTES, PREAMBLE_START
from node.base.background.timing import QUICK_RETRY_S
from node.protocols.grpc.binding import listening_sockets

logger = logging.getLogger(__name__)

_BACKLOG = 4_096


async def reserve(endpoint: str) -> list[socket.socket]:
    """Returns sockets that keep others off a port, even while no worker listens. Raises OSError.

    The port is first taken exclusively, which fails if anybody else has it, including another
    node's workers. The sockets then stop listening, and admit SO_REUSEPORT but not SO_REUSEADDR.
    """
    sockets = await listening_sockets(endpoint)
    for holder in sockets:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        holder.shutdown(socket.SHUT_RD)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    return sockets


class PeerPort:
    """Accepts peer connections and calls `deliver` with each one and the worker that it names.

    The socket is closed afterwards, so `deliver` must duplicate it.
    """

    def __init__(self, deliver: Callable[[int, socket.socket], None], tasks: TaskGroup) -> None:
        self._deliver = deliver
        self._tasks = tasks
        # The tasks of the connections that have not named their worker yet, oldest first.
        self._silent: dict[asyncio.Task[None], None] = {}

    async def listen(self, endpoint: str) -> list[socket.socket]:
        """Returns the listening sockets, which the caller closes last. Raises OSError."""
        listeners = await listening_sockets(endpoint)
        for listener in listeners:
            listener.listen(_BACKLOG)
            listener.setblocking(False)
            self._tasks.start(self._accept(listener), name="peer port")
        return listeners

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            await _readable(listener)
            try:
                connection, _ = listener.accept()
            except OSError as error:
                logger.debug("a peer connection was not accepted: %s", error)
                await asyncio.sleep(QUICK_RETRY_S)
                continue
            if len(self._silent) >= PENDING_HANDSHAKES_MAX:
                oldest = next(iter(self._silent))
                del self._silent[oldest]
                oldest.cancel()
            self._start_routing(connection)

    def _start_routing(self, connection: socket.socket) -> None:
        def forget(task: asyncio.Task[None]) -> None:
            self._silent.pop(task, None)
            connection.close()

        task = self._tasks.start(self._route(connection), name="peer connection")
        self._silent[task] = None
        task.add_done_callback(forget)

    async def _route(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        with contextlib.suppress(OSError):  # This includes the timeout.
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                self._deliver(await _read_preamble(connection), connection)


async def _read_preamble(connection: socket.socket) -> int:
    """Consumes the preamble and returns its worker. Without one, it returns 0 and reads nothing."""
    while True:
        await _readable(connection)
        start = connection.recv(PREAMBLE_BYTES, socket.MSG_PEEK)
        if not start:
            raise ConnectionResetError
        if not PREAMBLE_START.startswith(start[: len(PREAMBLE_START)]):
            return 0
        if len(start) == PREAMBLE_BYTES:
            return connection.recv(PREAMBLE_BYTES)[-1]
        # The socket stays readable while the rest is in transit.
        await asyncio.sleep(QUICK_RETRY_S)


async def _readable(source: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(source.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(source.fileno())
