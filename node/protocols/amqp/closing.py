"""Ends a connection in steps: its backlog, its resources, and then the closing handshake."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress

from node.api.queues.named_queues import QueueOwner
from node.protocols.amqp import methods as m
from node.protocols.amqp.channel import AmqpChannel, quietly
from node.protocols.amqp.method_codec import AmqpMethod, method_frame
from node.protocols.connection.output import Output

# A closing connection has this long to execute its backlog, and then the client to confirm.
FINISH_S_MAX, CLOSE_OK_S_MAX = 30.0, 10.0


class ClosingSequence:
    """Sends connection.close or close-ok only when the connection has released everything."""

    def __init__(self, output: Output) -> None:
        self.is_released = self.owes_close_ok = False
        self._output = output
        self._failure: m.ConnectionClose | None = None
        self._timeout: asyncio.Timeout | None = None
        self._finish_s = FINISH_S_MAX

    def announce(self, failure: m.ConnectionClose) -> None:
        """A client that has asked to close gets no close-ok, which it would take for success."""
        self._failure, self.owes_close_ok = failure, False

    def hurry(self, within_s: float) -> None:
        """Limits the time for each remaining step."""
        self._finish_s = min(self._finish_s, within_s)
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + self._finish_s)

    async def execute_backlogs(self, channels: Sequence[AmqpChannel]) -> bool:
        """Returns whether all channels have finished in time."""
        for channel in channels:
            channel.end()
        if tasks := [channel.task for channel in channels if channel.task is not None]:
            await self._within_limit(asyncio.wait(tasks))
        return not any(channel.task for channel in channels)

    async def release(self, owner: QueueOwner | None) -> None:
        """Deletes the connection's exclusive queues."""
        if owner is not None:
            await quietly(owner.close)
            await self._within_limit(quietly(owner.released))
        self.is_released = True

    def say_goodbye(self) -> None:
        if self._failure is not None:
            self._send(self._failure)
        # The receiver of close-ok closes the socket. Some clients fail if the node is first.
        if self.owes_close_ok:
            self._send(m.ConnectionCloseOk())
        elif self._failure is None:
            self._output.close()

    def take(self, ids: tuple[int, int]) -> None:
        """Takes a method of channel 0."""
        if ids == m.ConnectionClose.IDS and not self.owes_close_ok:
            self.owes_close_ok = True
            if self.is_released:
                self._send(m.ConnectionCloseOk())
        elif ids == m.ConnectionCloseOk.IDS and self.is_released:
            self._output.close()

    async def _within_limit(self, step: Awaitable[object]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._finish_s) as self._timeout:
                await step
        self._timeout = None

    def _send(self, method: AmqpMethod) -> None:
        self._output.send(method_frame(0, method))
