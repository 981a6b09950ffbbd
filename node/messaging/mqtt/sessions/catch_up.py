"""Places the messages that a session does not store among the records of its backlog."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.tasks import TaskGroupClosing
from node.base.background.timing import SLOW_RETRY_S
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.sessions.context import SessionContext


class CatchUp:
    """Exists while a connection works off a backlog. A message belongs where the queue ended when
    it arrived, which only the leader knows. `release` gets the number of those that are due."""

    def __init__(
        self,
        context: SessionContext,
        group_id: int,
        release: Callable[[int], None],
        wake: Callable[[], None],
    ) -> None:
        self._context = context
        self._group_id = group_id
        self._release = release
        self._wake = wake
        self._placed: deque[tuple[int, int]] = deque()  # offsets, with their numbers of messages
        self._unplaced = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, count: int) -> None:
        self._unplaced += count
        with suppress(TaskGroupClosing):
            self._task = self._task or self._context.tasks.start(self._place(), name="session end")

    def advance(self, offset: int) -> None:
        """Notes that all records below the offset have been passed on."""
        while self._placed and self._placed[0][0] <= offset:
            self._release(self._placed.popleft()[1])

    def finish(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._release(self._unplaced + sum(count for _, count in self._placed))

    async def _place(self) -> None:
        context, group_id = self._context, self._group_id
        while count := self._unplaced:
            try:
                async with context.turn(group_id):
                    status = await context.router.ask(
                        group_id, context.calls.describe, Empty(), Deadline(HOLD_S)
                    )
            except RequestRefused:  # The feed ends the session if that is final.
                await asyncio.sleep(SLOW_RETRY_S)
            else:
                self._unplaced -= count
                self._placed.append((status.end_offset, count))
                self._wake()
        self._task = None
