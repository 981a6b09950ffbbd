"""Bounds the memory that all connections of one protocol hold together."""

from __future__ import annotations

import asyncio
import sys
from typing import Protocol

from node.protocols.connection.request_pools import Requester, RequestPools
from node.protocols.connection.reservations import BodyReservations
from node.protocols.connection.transit_bytes import TransitBytes

# Above the first bound, the server is congested: deliveries and fetches wait. Above the second,
# the connection with the oldest large transfer is closed.
SENDING_BYTES_HIGH, SENDING_BYTES_MAX = 48 << 20, 128 << 20


class BudgetedConnection(Requester, Protocol):
    """Describes a connection to the budget, and to its own input and output."""

    def resume_output(self) -> None:
        """Continues to send, because the connection has become writable."""


class MemoryBudget:
    """Counts input and output, and evicts the clients that keep memory from others.

    Two policies make input wait before it has to be evicted. `requests` suits protocols that pass
    whole requests to handlers, and `bodies` those that announce a body before they send it.
    """

    def __init__(self, *, receiving_bytes_max: int, large_output_bytes: int = 0) -> None:
        """A connection with less output than `large_output_bytes` does not add to congestion."""
        self.receiving = TransitBytes(receiving_bytes_max)
        self.sending = TransitBytes(SENDING_BYTES_MAX)
        self.requests = RequestPools()
        self.bodies = BodyReservations()
        self.is_congested = False
        self.connections: dict[BudgetedConnection, None] = {}
        self._scarce_input_bytes = receiving_bytes_max // 4
        self._large_output_bytes = large_output_bytes
        self._large_outputs = TransitBytes(sys.maxsize)  # `sending` enforces the bound.

    @property
    def is_input_scarce(self) -> bool:
        return self.receiving.total > self._scarce_input_bytes

    def hold_output(self, connection: BudgetedConnection, size: int) -> None:
        """Sets how many bytes wait for the client to read them."""
        self._large_outputs.hold(connection, size if size >= self._large_output_bytes else 0)
        self.sending.hold(connection, size)  # This comes last, as it may evict the connection.
        was_congested = self.is_congested
        self.is_congested = self._large_outputs.total >= SENDING_BYTES_HIGH
        if was_congested and not self.is_congested:
            asyncio.get_running_loop().call_soon(self._resume_output)

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            if self.is_congested:
                self._large_outputs.evict_stalled()
            self.requests.check()
            self.bodies.check()

    def _resume_output(self) -> None:
        """Starts with the connections that did not get a turn the last time."""
        for connection in list(self.connections):
            if self.is_congested:
                break
            if connection in self.connections:  # An earlier turn may have ended it.
                self.connections[connection] = self.connections.pop(connection)
                connection.resume_output()
