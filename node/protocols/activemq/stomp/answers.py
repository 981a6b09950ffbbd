"""Sends RECEIPT and ERROR frames in the order of the frames that they answer.

A receipt says that its frame and all earlier ones are durable, except those that were rejected
with an ERROR. A failure that is not the client's mistake closes the connection instead, so that
no later receipt can hide it. So does a rejected SEND without a receipt, whose sender may not read
ERROR frames.

The connection calls `Answers.expect` when it starts a frame, and `Answer.finish` when the frame's
work is done. A *settlement*, such as an ACK, finishes at once but is stored in the background, so a
later receipt first waits for a *flush*.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol

from cluster.tasks import TaskGroup
from node.base.rpc.errors import refused_of
from node.protocols.activemq.destinations.errors import (
    DestinationError,
    Problem,
    TemporaryDeleted,
    error_of,
)
from node.protocols.activemq.stomp.frames import FatalError, StompError, ToleratedError

WAITING_MAX = 4_096
_FATAL = (
    Problem.ACKNOWLEDGEMENT_LOST,
    Problem.OUTCOME_UNKNOWN,
    Problem.ROLLED_BACK,
    Problem.UNAVAILABLE,
)
_SETTLING = ("ACK", "NACK", "UNSUBSCRIBE", "DISCONNECT")
_STORING = ("SEND", "COMMIT")

Failure = StompError | DestinationError


class AnsweredConnection(Protocol):
    """Describes a connection to its answers."""

    def send_frame(self, command: str, headers: dict[str, str], body: bytes = b"") -> None: ...

    def send_error(self, error: Failure, receipt: str | None, *, is_fatal: bool) -> None: ...

    def flush_settlements(self) -> Awaitable[None] | None: ...

    def advance(self) -> None: ...


class Answer:
    """Stands for one frame until it has been answered. `then` runs after a success was reported."""

    __slots__ = ("_answers", "command", "error", "is_done", "receipt", "settlements", "then")

    def __init__(self, answers: Answers, command: str, receipt: str | None) -> None:
        self.command = command
        self.receipt = receipt
        self.is_done = False
        self.error: Failure | None = None
        self.settlements = 0  # This many of the connection's settlements must be durable first.
        self.then: Callable[[], None] | None = None
        self._answers = answers

    def finish(self, error: Failure | None = None) -> None:
        if not self.is_done:
            self.is_done = True
            self.error = error
            self._answers.send_finished()

    @property
    def is_fatal(self) -> bool:
        if self.command == "SEND" and self.receipt is None and self.error is not None:
            return not isinstance(self.error, ToleratedError | TemporaryDeleted)
        if isinstance(self.error, DestinationError):
            is_dropped = self.error.problem is Problem.RESOURCE_LIMIT and self.command in _STORING
            return is_dropped or self.error.problem in _FATAL
        return isinstance(self.error, FatalError)


class Answers:
    """Holds the frames that have been started and not answered, oldest first."""

    def __init__(self, connection: AnsweredConnection, tasks: TaskGroup) -> None:
        self._connection = connection
        self._tasks = tasks
        self._waiting: deque[Answer] = deque()
        # How many settling frames have started, and how many of them are known to be durable.
        self._settlements = 0
        self._durable_settlements = 0
        self._flushing: asyncio.Task[None] | None = None
        self._has_ended = False
        # The receipt of DISCONNECT is left to the connection, which first closes its session.
        self.last_receipt: str | None = None
        # The connection sets this to have `advance` called when all frames are answered.
        self.is_watched = False

    def __len__(self) -> int:
        return len(self._waiting)

    def expect(self, command: str, receipt: str | None) -> Answer:
        answer = Answer(self, command, receipt)
        if command in _SETTLING:
            self._settlements += 1
        if receipt is not None:
            answer.settlements = self._settlements
        if not self._has_ended:
            self._waiting.append(answer)
        return answer

    def end(self) -> None:
        """Answers nothing more."""
        self._has_ended = True
        self._waiting.clear()
        if self._flushing is not None:
            self._flushing.cancel()

    def send_finished(self) -> None:
        """Answers the oldest frames, up to the first that is unfinished or needs a flush."""
        waiting = self._waiting
        connection = self._connection
        while waiting and waiting[0].is_done:
            answer = waiting[0]
            if answer.error is None and answer.settlements > self._durable_settlements:
                if self._flushing is None:
                    self._flushing = self._tasks.start(self._flush(), name="flush")
                return
            waiting.popleft()
            if answer.error is not None:
                connection.send_error(answer.error, answer.receipt, is_fatal=answer.is_fatal)
                continue
            if answer.command == "DISCONNECT":
                self.last_receipt = answer.receipt
            elif answer.receipt is not None:
                connection.send_frame("RECEIPT", {"receipt-id": answer.receipt})
            if answer.then is not None:
                asyncio.get_running_loop().call_soon(answer.then)
        if self.is_watched and not waiting:
            self.is_watched = False
            asyncio.get_running_loop().call_soon(connection.advance)

    async def _flush(self) -> None:
        """Waits until all settlements so far are durable. One flush serves many receipts."""
        settlements = self._settlements
        try:
            if (flushed := self._connection.flush_settlements()) is not None:
                await flushed
        except Exception as failure:
            self._flushing = None
            self._connection.send_error(
                failure_of(failure), self._waiting[0].receipt, is_fatal=True
            )
        else:
            self._flushing = None
            self._durable_settlements = settlements
            self.send_finished()


def failure_of(failure: Exception) -> Failure:
    """Returns the error to send. A bug is logged, and closes this connection alone."""
    if isinstance(failure, StompError | DestinationError):
        return failure
    error = error_of(refused_of(failure))
    return FatalError(error.text)
