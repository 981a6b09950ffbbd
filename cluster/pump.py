"""Moves messages by plain calls, and involves a task only when they have to wait."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NoReturn

# A function that cannot take another message returns this, and None otherwise. Awaiting its call
# ends the back pressure.
Wait = Callable[[], Awaitable[object]]


async def wait_for(wait: Wait | None) -> None:
    if wait is not None:
        await wait()


class Pump:
    """Repeats a step that passes on all available messages.

    A task runs the pump, and so owns its waits and its errors. That task sleeps while nothing
    blocks, because waking it would cost each message an iteration of the event loop.
    """

    def __init__(self) -> None:
        self._step: Callable[[], Wait | None] | None = None
        self._idle: asyncio.Future[Wait] | None = None

    async def run(self, step: Callable[[], Wait | None]) -> NoReturn:
        """Runs until a step or a wait raises an exception."""
        self._step = step
        try:
            while True:
                if (wait := step()) is None:
                    self._idle = asyncio.get_running_loop().create_future()
                    wait = await self._idle
                await wait()
                del wait  # It may hold a message.
        finally:
            self._step = None
            self._idle = None

    def advance(self) -> None:
        """Runs the step now, unless the task will. The step itself must not call this."""
        idle = self._idle
        if idle is None or idle.done() or self._step is None:
            return
        try:
            wait = self._step()
        except Exception as error:
            if not idle.done():  # The step may have cancelled its own task.
                idle.set_exception(error)
        else:
            if wait is not None and not idle.done():
                idle.set_result(wait)
