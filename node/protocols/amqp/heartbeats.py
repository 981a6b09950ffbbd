"""Sends heartbeats on an idle connection, and detects a client that has fallen silent."""

from __future__ import annotations

import asyncio
from typing import Protocol

from node.protocols.amqp.budget import BudgetedConnection
from node.protocols.amqp.frames import HEARTBEAT
from node.protocols.amqp.output import FrameOutput

_SILENT_TICKS_MAX = 4


class HeartbeatPeer(BudgetedConnection, Protocol):
    """Describes a connection to its heartbeat timer."""

    def disconnect(self, why: str) -> None: ...


class HeartbeatTimer:
    """Ticks twice per interval. It counts ticks, so a stall of the node closes no connection."""

    def __init__(self, connection: HeartbeatPeer, output: FrameOutput, interval_s: int) -> None:
        self._connection = connection
        self._output = output
        self._interval_s = interval_s
        self._received_bytes = connection.received_bytes
        self._silent_ticks = 0
        self._timer = asyncio.get_running_loop().call_later(interval_s / 2, self._tick)

    def cancel(self) -> None:
        self._timer.cancel()

    def _tick(self) -> None:
        connection, output = self._connection, self._output
        self._timer = asyncio.get_running_loop().call_later(self._interval_s / 2, self._tick)
        if not output.has_written:
            output.send(HEARTBEAT)
            output.flush()
        output.has_written = False
        is_silent = connection.is_reading and connection.received_bytes == self._received_bytes
        self._received_bytes = connection.received_bytes
        self._silent_ticks = self._silent_ticks + 1 if is_silent else 0
        if self._silent_ticks >= _SILENT_TICKS_MAX:
            connection.disconnect(
                f"it has missed heartbeats, whose interval is {self._interval_s} s"
            )
