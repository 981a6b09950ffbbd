"""Connects the AMQP server of a node to its port."""

from __future__ import annotations

import asyncio
from functools import partial

from node.protocols.amqp.connection import HANDSHAKE_S_MAX
from node.protocols.amqp.server import AmqpServer
from node.protocols.http.listener import AcceptTls, HttpListener


class AmqpAdapter:
    """Serves AMQP 0-9-1 on one port. To the listener, a connection is idle until it is open."""

    def __init__(
        self, server: AmqpServer, *, accept_tls: AcceptTls | None, connections_max: int
    ) -> None:
        self._server = server
        self._listener = HttpListener(
            self._new_connection,
            # A plaintext client gets no explanation, which it would read as a frame.
            accept_tls=None if accept_tls is None else lambda gate, _: accept_tls(gate, b""),
            connections_max=connections_max,
            idle_s=HANDSHAKE_S_MAX,
            on_count=partial(setattr, server.counted, "connections"),
        )

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""
        self._server.start()
        await self._listener.start(endpoint)

    def start_draining(self) -> None:
        # A refused connection makes a client try its next address at once.
        self._listener.stop_listening()
        self._server.start_draining()

    async def stop_serving(self, *, grace_s: float) -> None:
        await self._server.stop_serving(grace_s=grace_s)

    async def close(self, *, grace_s: float) -> None:
        await self._listener.close()
        await self._server.close()

    def _new_connection(self) -> asyncio.Protocol:
        return self._server.new_connection(self._listener.busy)
