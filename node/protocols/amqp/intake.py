"""Decides when a connection reads, and counts the input that it holds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.protocols.amqp.budget import LARGE_BODY_BYTES, AmqpBudget, BudgetedConnection
from node.protocols.amqp.errors import AmqpError, ReplyCode
from node.protocols.amqp.frame_input import FrameInput

# Reading pauses while the commands that wait for their channels exceed this size.
BACKLOG_BYTES_HIGH = 256 << 10
# This replaces it while the node holds much input, so that blocked publishers are not evicted.
SCARCE_BACKLOG_BYTES_HIGH = 8 << 10
PARTIAL_BYTES_MAX = 64 << 20
_BACKLOG, _TURN = "backlog", "turn"


class ConnectionIntake:
    """Implements `ChannelIntake`. It calls `on_turn` whenever it may be able to continue."""

    def __init__(
        self,
        transport: asyncio.Transport,
        connection: BudgetedConnection,
        budget: AmqpBudget,
        frames: FrameInput,
        on_turn: Callable[[], None],
    ) -> None:
        self.received_bytes = 0
        self.is_reading = True
        self._transport = transport
        self._connection = connection
        self._budget = budget
        self._frames = frames
        self._on_turn = on_turn
        self._holders: dict[object, None] = {}
        self._backlog_bytes = self._partial_bytes = 0
        self._is_discarding = self._is_ending = self._is_scheduled = False
        self._is_counted = True

    @property
    def is_paused(self) -> bool:
        return bool(self._holders)

    def feed(self, data: bytes) -> None:
        self.received_bytes += len(data)
        if not self._is_discarding:
            self._frames.feed(data)

    def take_frames(self) -> None:
        """Raises AmqpError, after which the input must be discarded."""
        self._frames.is_stopped = self.is_paused or self._is_discarding
        if self._frames.advance():
            self.pause(_TURN)

    def settle(self) -> None:
        """Applies the pauses to the socket, and reports the held bytes to the budget."""
        if self.is_reading == self.is_paused and not self._transport.is_closing():
            self.is_reading = not self.is_reading
            (self._transport.resume_reading if self.is_reading else self._transport.pause_reading)()
        if self._is_counted:
            incomplete = 0 if self._is_discarding else self._frames.size + self._partial_bytes
            self._budget.receiving.hold(self._connection, incomplete + self._backlog_bytes)

    def pause(self, holder: object) -> None:
        if holder == _TURN or not self._is_ending:
            self._holders[holder] = None
            self._frames.is_stopped = True
            self._schedule()

    def resume(self, holder: object) -> None:
        if holder in self._holders:
            del self._holders[holder]
            self._schedule()

    def stop_pausing(self) -> None:
        """From now on, reading only yields to other connections, so that it reaches the end."""
        self._is_ending = True
        self._holders.clear()
        self._schedule()

    def discard(self) -> None:
        """Drops the input that has not been taken, and all later input."""
        self._is_discarding = self._frames.is_stopped = True
        self._frames.clear()

    def stop_counting(self) -> None:
        self._is_counted = False

    def hold_partial(self, size: int) -> None:
        self._partial_bytes += size
        expected = max(self._partial_bytes, self._budget.reserved_by(self._connection))
        if size > 0 and expected > PARTIAL_BYTES_MAX:
            text = f"the incomplete messages of a connection exceed {PARTIAL_BYTES_MAX} bytes"
            raise AmqpError(ReplyCode.RESOURCE_ERROR, text)

    def hold_command(self, size: int) -> None:
        self._backlog_bytes += size
        if abs(size) > LARGE_BODY_BYTES:
            self._budget.keep(self._connection, size)
        high = SCARCE_BACKLOG_BYTES_HIGH if self._budget.is_input_scarce else BACKLOG_BYTES_HIGH
        if self._backlog_bytes > high:
            self.pause(_BACKLOG)
        elif self._backlog_bytes <= high // 2:
            self.resume(_BACKLOG)
        if not self._backlog_bytes or abs(size) > LARGE_BODY_BYTES:
            self._schedule()  # This corrects the node's total.

    def reserve(self, size: int) -> None:
        if not self._is_ending:
            self._budget.reserve(self._connection, size)

    def release(self, size: int) -> None:
        self._budget.release(self._connection, size)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._is_scheduled = False
        self._holders.pop(_TURN, None)
        self._on_turn()
