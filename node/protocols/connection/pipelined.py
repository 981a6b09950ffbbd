"""Runs the requests of a connection concurrently, and confirms them in the order of arrival.

Each request becomes an `Exchange`, whose handler runs as a task. A request starts when the earlier
ones allow it (`has_turn`), and the user's quota and the node's memory do (`admits`). Every event
that can change either answer calls `advance`, which tries again.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from node.api.auth.quotas import Traffic
from node.protocols.connection.client import ClientConnection
from node.protocols.connection.intake import Parser
from node.protocols.connection.output import Buffer
from node.protocols.connection.server import ProtocolServer

IN_FLIGHT_MAX = 64
IN_FLIGHT_BYTES_MAX = 16 << 20
# Reading goes on this far behind a request that must wait, to notice that the client has gone.
_READ_AHEAD_BYTES = 64 << 10


@dataclass(slots=True)
class Exchange:
    """Tracks one request until its reply has been written. Its handler sets the last two fields."""

    size: int = 0
    traffic: Traffic | None = None  # The handler must charge this quota.
    # Consecutive overlapping requests run concurrently. Any other waits for all earlier replies.
    overlaps: bool = False
    # Without this, the handler runs to its end even if the client has gone.
    cancels_on_close: bool = False
    account: str = ""  # The user that is charged for it.
    task: asyncio.Task[None] | None = None  # This is None once the handler has ended.
    reply: list[Buffer] | None = None
    is_last: bool = False  # The connection closes after this reply.


class PipelinedConnection(ClientConnection):
    """Serves a protocol of requests and replies. A subclass provides `start_requests`."""

    def __init__(self, server: ProtocolServer, parser: Parser, login_operation: str) -> None:
        super().__init__(server, parser, login_operation)
        self._callers = server.node.api.callers
        self._exchanges: deque[Exchange] = deque()  # started and not yet answered, oldest first
        self._in_flight_bytes = 0
        # The delays, in seconds, that the user's quota imposes before the next request.
        self._quota_pauses: Iterator[float] | None = None
        self._quota_timer: asyncio.TimerHandle | None = None

    @abstractmethod
    def start_requests(self) -> bool:
        """Calls `run` for each request in the parser while `has_turn` and `admits` allow it.

        Returns whether a request has to wait. After invalid input, it calls `intake.discard`, and
        the connection closes when the earlier requests have been answered.
        """

    def has_turn(self, *, overlaps: bool) -> bool:
        """Returns whether the connection's earlier requests let the next one start."""
        if not (self.output.has_room or self.is_lost):
            return False
        if not self._exchanges:
            return True
        if not (overlaps and self._exchanges[-1].overlaps):
            return False
        return len(self._exchanges) < IN_FLIGHT_MAX and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX

    def admits(self, traffic: Traffic | None, size: int) -> bool:
        """Returns whether the user's quota and the node's memory let the next request start.

        Ask before the request has been read, because until then its wait costs no memory.
        """
        if traffic is not None and self._callers.has_quota(self.login.context, traffic):
            self._start_quota_pause(traffic)
            if self._quota_timer is not None:
                return False
        if traffic is Traffic.CONSUME and self.is_congested:
            return False
        return self.budget.requests.admits(self, traffic, size)

    def run[T](
        self,
        exchange: Exchange,
        handler: Callable[[Exchange, T], Coroutine[Any, Any, None]],
        request: T,
    ) -> None:
        """Starts a handler. It must not raise, because an exception in a task stops the node."""
        # The budget evicts the oldest input first, so the age must restart with each request.
        self.budget.receiving.hold(self.intake, 0)
        self._quota_pauses = None
        if exchange.cancels_on_close and self.is_lost:
            return
        if exchange.overlaps and exchange.traffic is not None:
            # With a quota, each request must have been charged before the next one is let in.
            exchange.overlaps = not self._callers.has_quota(self.login.context, exchange.traffic)
        exchange.task = self.server.tasks.start(handler(exchange, request), name="request")
        exchange.task.add_done_callback(partial(self._finish, exchange))
        if not self._exchanges:
            self.server.listener.mark_busy(self.transport)
        self._exchanges.append(exchange)
        self._in_flight_bytes += exchange.size
        exchange.account = self.account
        self.budget.requests.count(self, exchange.account, exchange.traffic, exchange.size)

    def advance(self) -> None:
        """Starts the requests that can start, and closes the connection if it is finished."""
        intake = self.intake
        if self.server.is_stopping and self.ending is None:  # It has only just connected.
            intake.discard()
        # *Blocked* means that a request may be left in the parser, to be started later.
        is_blocked = intake.is_paused if intake.is_stopped else self.start_requests()
        if not self._exchanges:
            if self.is_lost and (intake.is_discarding or not is_blocked):
                intake.discard()
                self.release()
            elif intake.is_discarding:
                self.output.close()
        intake.settle(is_full=is_blocked and self._parser.size >= _READ_AHEAD_BYTES)

    def resume_output(self) -> None:
        self.advance()

    def shut_down(self, why: str, within_s: float) -> None:
        self.intake.discard()
        self.advance()

    def on_lost(self) -> None:
        self.login.end()
        self.budget.requests.forget(self)
        self.intake.stop_pausing()
        if self._quota_timer is not None:
            self.intake.discard()  # Closed connections are not counted, so they must not linger.
        for exchange in self._exchanges:
            if exchange.task is not None and exchange.cancels_on_close:
                exchange.task.cancel()
        # A producer that expects no reply may close as soon as it has sent its last request.
        self.advance()

    def terminate(self) -> None:
        self.abort()
        for exchange in self._exchanges:
            if exchange.task is not None:
                exchange.task.cancel()
        self.advance()

    def _start_quota_pause(self, traffic: Traffic) -> None:
        """Sets `_quota_timer` if the user's quota requires a further pause."""
        if self._quota_timer is None:
            if self._quota_pauses is None:
                self._quota_pauses = self._callers.quota_pauses(self.login.context, traffic)
            if (pause_s := next(self._quota_pauses, None)) is not None:
                self._quota_timer = asyncio.get_running_loop().call_later(
                    pause_s, self._end_quota_pause
                )

    def _end_quota_pause(self) -> None:
        self._quota_timer = None
        self.advance()

    def _finish(self, exchange: Exchange, task: asyncio.Task[None]) -> None:
        """Records the end of a handler, and writes the replies that are now next in order."""
        exchange.task = None
        exchange.is_last |= task.cancelled()
        self.budget.requests.count(self, exchange.account, exchange.traffic, -exchange.size)
        replies: list[Buffer] = []
        is_last = False  # Replies behind the connection's last one are dropped.
        while self._exchanges and self._exchanges[0].task is None:
            done = self._exchanges.popleft()
            self._in_flight_bytes -= done.size
            if done.reply is not None and not is_last:
                replies += done.reply
            is_last |= done.is_last
        if not self._exchanges:
            self.server.listener.mark_idle(self.transport)
        if replies:
            self.output.write(replies)
        if is_last:
            self.intake.discard()
            self.output.close()
        self.budget.requests.wake()  # Connections that have been waiting go first.
        self.advance()
