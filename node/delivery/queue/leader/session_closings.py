"""Ends the sessions of a queue, on request or when their consumers fall silent."""

from __future__ import annotations

import asyncio
from enum import IntEnum

from node.delivery.queue.leader.context import QueueContext
from node.partition.queues.queue import Queue

_EMPTY_SESSION_MS = 10_000  # for a pull whose caller left before it received anything


class SessionEnd(IntEnum):
    """Specifies why a session ends. The values are those of `QueueTurn.closed`."""

    CLOSED = 0  # Its records return to the queue without a failed attempt.
    LOST = 1


class SessionClosings:
    """Keeps a session `pending`, and so in every turn, until the state machine has removed it."""

    def __init__(self, context: QueueContext) -> None:
        self.pending: dict[int, SessionEnd] = {}  # by session number
        self.timeouts = SessionTimeouts(context.queue)
        self._queue, self._wake = context.queue, context.wake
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


class SessionTimeouts:
    """Measures silence in the time that this leader's event loop has run.

    A new leader thus gives every session its full timeout. Sessions are scanned only when one may
    have expired, or when some were opened. The scan leaves out the many pulls that hold records,
    because each of their sessions ends with its last lease.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._heard_at_ms: dict[int, int] = {}  # by session number
        self._now_ms = self._scan_at_ms = 0
        self._watched: dict[int, None] = {}
        self._next_session = 1

    def __len__(self) -> int:
        return len(self._heard_at_ms)

    def record_heartbeat(self, number: int) -> None:
        self._heard_at_ms[number] = self._now_ms

    def forget(self, number: int) -> None:
        self._heard_at_ms.pop(number, None)

    def silent_ms(self, number: int) -> int:
        return self._now_ms - self._heard_at_ms.get(number, self._now_ms)

    def advance(self, elapsed_ms: int) -> list[int]:
        """Returns the numbers of the expired sessions."""
        sessions, heard_at_ms, before_ms = self._queue.sessions, self._heard_at_ms, self._now_ms
        self._now_ms += elapsed_ms
        opened = range(self._next_session, self._queue.next_session)
        self._next_session = opened.stop
        for number in sessions if len(sessions) < len(opened) else opened:
            if number in sessions:
                heard_at_ms.setdefault(number, before_ms)
                self._watched[number], self._scan_at_ms = None, 0
        if len(heard_at_ms) > 2 * len(sessions):
            self._heard_at_ms = {n: at_ms for n, at_ms in heard_at_ms.items() if n in sessions}
        return self._scan() if self._now_ms >= self._scan_at_ms else []

    def _scan(self) -> list[int]:
        self._scan_at_ms = self._now_ms + _EMPTY_SESSION_MS
        expired = []
        for number in list(self._watched):
            session = self._queue.sessions.get(number)
            if session is None or (not session.timeout_ms and self._queue.leases_of[number]):
                del self._watched[number]
                continue
            ends_at_ms = self._heard_at_ms[number] + (session.timeout_ms or _EMPTY_SESSION_MS)
            self._scan_at_ms = min(self._scan_at_ms, ends_at_ms)
            if ends_at_ms < self._now_ms:
                expired.append(number)
        return expired
