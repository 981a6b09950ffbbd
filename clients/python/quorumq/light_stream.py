"""Decides when a consumer's stream moves from grpc.aio to a channel that costs less per message.

A consumer with a small window receives and sends one message for each job. grpc.aio passes each
of them through two other threads, which takes as much CPU time as the rest of the client does.
The other channel needs a connection of its own, so only a fast consumer moves, and only if its node
reports that no quota counts that connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

from quorumq.channel import CallFailed, Channel, HasH2Channel
from quorumq.connection import CONNECT_TIMEOUT_S
from quorumq.tasks import Tasks

# The stream moves before the leader leases ahead, because it would have to take those leases back.
FAST_DELIVERIES, FAST_WITHIN_S = 4, 0.2
PAUSE_S = 60.0  # after the h2 channel has failed


class LightStreamSwitch:
    """Watches the streams of one consumer, and connects the h2 channel in the background.

    It then sets `light` and calls `wake`. If it cannot connect, the stream stays where it is.
    """

    def __init__(self, tasks: Tasks, wake: Callable[[], None]) -> None:
        self.light: Channel | None = None
        self._tasks = tasks
        self._wake = wake
        self._channel: HasH2Channel | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._delivered_at: deque[float] = deque(maxlen=FAST_DELIVERIES)
        self._paused_until = -inf

    def watch(self, channel: Channel) -> None:
        """Allows the current stream, which is on this channel, to move."""
        self._channel = channel if isinstance(channel, HasH2Channel) else None

    def reset(self) -> None:
        """Forgets the former stream."""
        self.light = self._channel = None
        self._delivered_at.clear()
        if self._connecting is not None:
            self._connecting.cancel()

    def count_delivery(self) -> None:
        if self._channel is None:
            return
        times, now = self._delivered_at, asyncio.get_running_loop().time()
        times.append(now)
        is_fast = len(times) == FAST_DELIVERIES and now - times[0] <= FAST_WITHIN_S
        if is_fast and now >= self._paused_until:
            light, self._channel = self._channel.h2_channel(), None
            if light is not None:
                name = f"h2 channel to {light.endpoint}"
                self._connecting = self._tasks.start(self._connect(light), name=name)

    def pause(self) -> None:
        """Keeps the consumer on the usual channel for a while."""
        self._paused_until = asyncio.get_running_loop().time() + PAUSE_S

    async def _connect(self, light: Channel) -> None:
        with suppress(CallFailed):
            await light.ready(CONNECT_TIMEOUT_S)
            self.light = light
            self._wake()
