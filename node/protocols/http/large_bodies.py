"""Makes the large bodies of HTTP requests wait for memory on a small worker.

They then use the same reservations as the messages of other ports. A larger worker only rejects
requests beyond its `TransferBudget`.
"""

from __future__ import annotations

import asyncio

from node.protocols.connection.budget import NodeInput
from node.protocols.connection.listener import Listener
from node.protocols.connection.reservations import LARGE_BODY_BYTES


class BodyUpload:
    """Implements `BodyReader` for one request. Leaving its block releases the reservation."""

    def __init__(
        self, node_input: NodeInput, listener: Listener, transport: asyncio.Transport, user: str
    ) -> None:
        self.account = user
        self.received_bytes = 0
        self.expected_bytes = 0
        self.is_size_known = True
        self.is_reading = True
        self._input = node_input
        self._listener = listener
        self._transport = transport
        self._paused_by: set[object] = set()
        self._resumed = asyncio.Event()

    def __enter__(self) -> BodyUpload:
        return self

    def __exit__(self, *_exception: object) -> None:
        if self.expected_bytes and self._input.shared_bodies is not None:
            self.expected_bytes = 0
            self._input.shared_bodies.release(self)

    def charge(self, arrived: int, length: int | None, bytes_max: int) -> None:
        """Sets how much of the body has arrived. `length` is its size, if that is known."""
        bodies = self._input.shared_bodies
        if bodies is not None and arrived > LARGE_BODY_BYTES and arrived != length:
            self.received_bytes = arrived
            self.expected_bytes = length or bytes_max
            self.is_size_known = length is not None
            self._input.charge(bodies, self, arrived)

    async def await_memory(self) -> None:
        """Waits until the body may be read further. The connection is not idle meanwhile."""
        with self._listener.busy(self._transport):
            while not self.is_reading:
                self._resumed.clear()
                await self._resumed.wait()

    def pause(self, holder: object) -> None:
        self._paused_by.add(holder)
        self.is_reading = False

    def resume(self, holder: object) -> None:
        self._paused_by.discard(holder)
        self.is_reading = not self._paused_by
        self._resumed.set()

    def abort(self, why: str) -> None:
        self._transport.abort()
