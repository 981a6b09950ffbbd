"""Collects the frames that a connection sends during one turn of the event loop."""

from __future__ import annotations

import asyncio

from node.protocols.amqp.budget import LARGE_OUTPUT_BYTES, AmqpBudget, BudgetedConnection

# Deliveries stop when a turn has produced this much, or when the socket takes no more.
TURN_BYTES_HIGH = 128 << 10
_TRANSPORT_BYTES_HIGH = 16 << 10


class FrameOutput:
    """Writes once per turn, and reports unsent bytes to the budget."""

    def __init__(
        self, transport: asyncio.Transport, connection: BudgetedConnection, budget: AmqpBudget
    ) -> None:
        self.has_room = True
        self.has_written = False  # The heartbeat timer resets this.
        self._transport = transport
        self._connection = connection
        self._budget = budget
        self._frames: list[bytes] = []
        self._size = 0
        self._is_held = self._is_paused = self._has_ended = False
        self._delivers = True
        transport.set_write_buffer_limits(_TRANSPORT_BYTES_HIGH)

    def send(self, frames: bytes) -> None:
        if self._has_ended:
            return
        if not self._frames:
            asyncio.get_running_loop().call_soon(self.flush)
        self._frames.append(frames)
        self._size += len(frames)
        if self._size >= TURN_BYTES_HIGH:
            self.has_room = False
            if self._size >= LARGE_OUTPUT_BYTES:
                self._account()

    def flush(self) -> None:
        frames, self._frames, self._size = self._frames, [], 0
        if self._has_ended or self._transport.is_closing():
            return
        if frames:
            self.has_written = True
            self._transport.write(b"".join(frames))
        if self._is_paused or self._is_held:
            self._account()
        if self._delivers and not (self.has_room or self._is_paused):
            self.has_room = True
            self._connection.resume_deliveries()

    def pause(self) -> None:
        self._is_paused, self.has_room = True, False

    def resume(self) -> None:
        self._is_paused = False
        # The transport calls this in the middle of its own write.
        asyncio.get_running_loop().call_soon(self.flush)

    def stop_deliveries(self) -> None:
        self._delivers = self.has_room = False

    def end(self) -> None:
        """Discards what has not been written, and all later frames."""
        self.stop_deliveries()
        self._has_ended = True
        self._frames, self._size = [], 0
        self._budget.hold_output(self._connection, 0)

    def _account(self) -> None:
        size = self._size + (self._transport.get_write_buffer_size() if self._is_paused else 0)
        self._is_held = size > 0
        self._budget.hold_output(self._connection, size)
        if self._has_ended:  # The budget has evicted this very connection.
            self._budget.hold_output(self._connection, 0)
