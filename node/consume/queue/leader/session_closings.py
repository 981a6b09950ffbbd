"""Ends the sessions of a queue, on request or when their consumers fall silent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum

from node.consume.queue.leader.session_timeouts import SessionTimeouts
from node.partition.queue import Queue


class SessionEnd(IntEnum):
    """Says why a session ends. The values are those of `QueueTurn.closed`."""

    CLOSED = 0  # Its records return to the queue without a failed attempt.
    LOST = 1


class SessionClosings:
    """Keeps a session `pending`, and so in every turn, until the state machine has removed it."""

    def __init__(self, queue: Queue, wake: Callable[[], None]) -> None:
        self.pending: dict[int, SessionEnd] = {}  # by session number
        self.timeouts = SessionTimeouts(queue)
        self._queue = queue
        self._wake = wake
        self._callers: list[tuple[int, asyncio.Future[bool]]] = []
        self._error: Exception | None = None  # set once the leader has ended

    @property
    def has_callers(self) -> bool:
        return bool(self._callers)

    def close(self, session_id: str) -> asyncio.Future[bool]:
        """Returns whether the session existed, once its end is durable."""
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._error is not None:
            result.set_exception(self._error)
        elif (number := self._queue.session_numbers.get(session_id)) is None:
            result.set_result(False)
        else:
            self.pending[number] = SessionEnd.CLOSED
            self._callers.append((number, result))
            self._wake()
        return result

    def advance(self, elapsed_ms: int) -> None:
        for number in self.timeouts.advance(elapsed_ms):
            if number not in self.pending:
                is_stream = self._queue.sessions[number].timeout_ms > 0
                self.pending[number] = SessionEnd.LOST if is_stream else SessionEnd.CLOSED
                self._wake()

    def turn_ended(self) -> None:
        sessions = self._queue.sessions
        for number in [number for number in self.pending if number not in sessions]:
            del self.pending[number]
            self.timeouts.forget(number)
            self._wake()  # Another consumer may be the active one now.
        for number, result in self._callers:
            if number not in sessions and not result.done():
                result.set_result(True)
        self._callers = [caller for caller in self._callers if not caller[1].done()]

    def end(self, error: Exception) -> None:
        self._error = error
        for _, result in self._callers:
            if not result.done():
                result.set_exception(error)
        self._callers = []
