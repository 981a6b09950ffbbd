"""Connects the Kafka server of a node to its port."""

from __future__ import annotations

import asyncio
from functools import partial

from node.protocols.http.listener import AcceptTls, HttpListener
from node.protocols.kafka.server import KafkaServer


class KafkaAdapter:
    """Serves the Kafka protocol on one port."""

    def __init__(
        self,
        server: KafkaServer,
        *,
        accept_tls: AcceptTls | None,
        connections_max: int,
        idle_ms: int,
    ) -> None:
        self._server = server
        self._listener = HttpListener(
            self._new_connection,
            # A plaintext client gets no explanation, which it would read as the size of a frame.
            accept_tls=None if accept_tls is None else lambda gate, _: accept_tls(gate, b""),
            connections_max=connections_max,
            idle_s=idle_ms / 1000,
            on_count=partial(setattr, server.counted, "connections"),
        )

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""
        self._server.start()
        await self._listener.start(endpoint)

    def start_draining(self) -> None:
        self._server.start_draining()

    async def stop_serving(self, *, grace_s: float) -> None:
        self._listener.stop_listening()
        await self._server.stop_serving(grace_s=grace_s)

    async def close(self, *, grace_s: float) -> None:
        await self._listener.close()
        await self._server.close()

    def _new_connection(self) -> asyncio.Protocol:
        return self._server.new_connection(self._listener.busy)
