"""Ends the sessions of a queue whose consumers have left or fallen silent.

The state machine returns the records of such a session to the queue when it applies the update.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from enum import IntEnum

from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.lifetime import is_only_partition
from node.delivery.queue.leader.session_timeouts import SessionTimeouts
from node.delivery.queue.leader.settle_calls import add_release
from node.partition.queues.update import QueueUpdate
from node.v1 import consume_pb2 as pb


class SessionEnd(IntEnum):
    """Specifies why a session ends. The values are those of `QueueUpdate.closed`."""

    CLOSED = 0  # Its records return to the queue without a failed attempt.
    LOST = 1


class SessionClosings(LeaderPart):
    """Keeps a session `pending`, and so in every update, until the state machine has removed it."""

    def __init__(self, context: QueueContext, timeouts: SessionTimeouts) -> None:
        super().__init__(context)
        self.pending: dict[int, SessionEnd] = {}  # by session number
        self._last_received: dict[int, int] = {}  # lease ids, for some of the pending sessions
        self.timeouts = timeouts
        self.callers: list[tuple[int, asyncio.Future[bool]]] = []
        self._error: Exception | None = None  # set once the leader has ended

    def close(self, session_id: str, last_lease_id: int | None = None) -> asyncio.Future[bool]:
        """Returns whether the session existed, once its end is durable. The leases after
        `last_lease_id` have not reached the consumer."""
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._error is not None:
            result.set_exception(self._error)
        elif (number := self._queue.session_numbers.get(session_id)) is None:
            result.set_result(False)
        else:
            self.pending[number] = SessionEnd.CLOSED
            if last_lease_id is not None:
                self._last_received[number] = last_lease_id
            self.callers.append((number, result))
            self._wake()
        return result

    def close_all(self, numbers: Iterable[int]) -> None:
        """Has the next update close these sessions."""
        self.pending.update(dict.fromkeys(numbers, SessionEnd.CLOSED))

    def start_timeouts(self) -> None:
        """Starts the timeouts of the sessions that have been opened since the last call."""
        if self._error is None:
            self.timeouts.start_new(self._expire)

    def _expire(self, number: int) -> None:
        """Ends a silent session. That of a pull stays for as long as it has leases."""
        session = self._queue.sessions.get(number)
        if session is None or (not session.timeout_ms and self._queue.leases_of[number]):
            return
        end = SessionEnd.LOST if session.timeout_ms else SessionEnd.CLOSED
        self.pending.setdefault(number, end)
        self._wake()

    def with_unreceived(self, releases: pb.SettleRequest | None) -> pb.SettleRequest | None:
        """Adds undelivered releases of the leases that were on their way to a closing consumer."""
        for number, last_lease_id in self._last_received.items():
            for lease_id in self._queue.leases_of.get(number, ()):
                if lease_id > last_lease_id:
                    releases = releases or pb.SettleRequest()
                    add_release(releases, lease_id, 0, 0, is_undelivered=True)
        return releases

    def add_to(self, update: QueueUpdate) -> None:
        if self.pending:
            # The column is flat: each session's number is followed by its SessionEnd.
            pairs = self.pending.items()
            update.closed = tuple(n for number, end in pairs for n in (number, end.value))
            update.is_only_partition = is_only_partition(self._store)

    def confirm_closed(self) -> None:
        """Forgets the pending sessions that are gone, and answers the callers of `close`."""
        sessions = self._queue.sessions
        for number in [number for number in self.pending if number not in sessions]:
            del self.pending[number]
            self._last_received.pop(number, None)
            self.timeouts.forget(number)
            self._wake()  # Another consumer may be the active one now.
        for number, result in self.callers:
            if number not in sessions and not result.done():
                result.set_result(True)
        self.callers = [(number, result) for number, result in self.callers if not result.done()]

    def end(self, error: Exception) -> None:
        self._error = error
        self.timeouts.end()
        for _, result in self.callers:
            if not result.done():
                result.set_exception(error)
        self.callers = []
