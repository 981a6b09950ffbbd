"""Serves polls for single messages of a replicated queue, such as AMQP's `basic.get`.

A poll returns a message and the number that remain. It may answer "empty" only if the queue is
empty, so in general it gives the buffer back, asks the leaders for a count, and then leases one
record. That takes several round trips. A client that polls in a loop is therefore served from
records that are leased ahead (window.py), with an estimated count. For a queue of 100 messages:

    polls           served by       remaining messages
    the first few   _take_counted   counted by the leaders
    up to the 99th  _take_ahead     estimated, and counted again every _RECOUNT_S
    the 100th       _take_counted   0, counted by the leaders
    the 101st       _take_counted   no message
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.push.roster import ConsumerRoster
from node.delivery.push.shared_session import SharedSession
from node.delivery.push.source import (
    Disposition,
    Receipt,
    SourcedMessage,
)
from node.delivery.push.window import Window
from node.delivery.queue.scheduling.lease_ahead import (
    TICK_S,
)
from node.store.metadata.topics.subscription_settings import QueueSettings
from quorumq.v1.messaging_pb2 import AckRequest

_TAKE_S = 0.25
_TAKE_ATTEMPTS = 8
_RECOUNT_S = 0.25


class PolledSource(Protocol):
    """The part of ReplicatedSource that polls use. `shared` can change during any await."""

    shared: SharedSession | None
    window: Window
    roster: ConsumerRoster
    failure: RequestRefused | None
    names: AckRequest

    @property
    def settings(self) -> Callable[[], QueueSettings | None]: ...
    @property
    def count_queue(self) -> Callable[[], Awaitable[int]]: ...
    def changed(self) -> None: ...
    def has_ready(self) -> bool: ...
    def settle(self, receipts: Sequence[Receipt], disposition: Disposition) -> None: ...
    async def settle_all(self) -> None: ...
    async def until(self, is_done: Callable[[], bool], within_s: float) -> None: ...


class Poller:
    """Runs the polls of one source, any number of them at a time."""

    def __init__(self, source: PolledSource) -> None:
        self._source = source
        self._loop = asyncio.get_running_loop()
        self.running = 0  # calls of `take`
        # The polls that wait for a lease. The window requests a record for each.
        self.waiting: deque[asyncio.Future[SourcedMessage]] = deque()
        self._ready = 0  # an estimate of the queue's length, which includes the buffer
        self._recount_at = 0.0  # the loop time at which that estimate is outdated

    async def take(self) -> tuple[SourcedMessage | None, int]:
        """Implements `MessageSource.take`."""
        source = self._source
        self.running += 1
        source.window.note_poll_began(self._loop.time())
        try:
            message = await self._take_ahead() or await self._take_counted()
            if message is not None:
                source.window.note_poll_served(source.shared, self._loop.time())
                source.changed()
            self._ready = max(0, self._ready - 1)
            return message, self._ready
        finally:
            self.running -= 1

    def serve_waiting(self, shared: SharedSession) -> None:
        """Hands buffered records to the polls that wait for a lease."""
        while shared.buffer and self.waiting and not self._source.roster.is_reserved:
            self.waiting.popleft().set_result(shared.pop())

    async def _take_ahead(self) -> SourcedMessage | None:
        """Returns a record that is leased ahead. A queue's last one is left to `_take_counted`."""
        source = self._source
        shared = source.shared
        if shared is None or not source.window.ahead.records or self._ready <= 1:
            return None
        source.window.lease_ahead_for_polls()
        if self._loop.time() >= self._recount_at:
            await self._recount()
        if not shared.buffer:
            await self._await_buffer(shared)
        shared.note_waiting()
        if not shared.buffer or self._ready <= 1 or source.roster.is_reserved:
            return None
        if shared.awaiting or source.window.give_back_if_overdue(shared):
            return None
        return shared.pop()

    async def _await_buffer(self, shared: SharedSession) -> None:
        """Waits up to a tick for the next records, unless consumers would take them."""
        source = self._source
        consumers = source.roster.rotation
        deadline = Deadline(TICK_S)
        with suppress(RequestRefused):  # Concurrent calls may take all that has arrived.
            while not (shared.buffer or consumers or source.failure) and self._ready > 1:
                await source.until(lambda: bool(shared.buffer), deadline.left_s())

    async def _take_counted(self) -> SourcedMessage | None:
        """Counts the queue exactly, and leases a record if it has one."""
        window = self._source.window
        while True:
            if window.ahead.records:
                window.stop_leasing_ahead()
            await self._source.settle_all()
            if ready := await self._recount():
                break
            if not window.is_ahead_for_polls:  # Otherwise another call has begun to lease ahead.
                return None
        if self._source.roster.is_reserved:
            return None
        message = await self._take_one()
        self._ready = ready
        return message

    async def _recount(self) -> int:
        self._recount_at = self._loop.time() + _RECOUNT_S
        ready = await self._source.count_queue()
        shared = self._source.shared
        self._ready = ready + (len(shared.buffer) if shared is not None else 0)
        return self._ready

    async def _take_one(self) -> SourcedMessage | None:
        """Waits for a record as long as some are ready, since other consumers compete for them.
        Raises RequestRefused if none comes and a leader cannot read its records."""
        began = self._loop.time()

        def is_over() -> bool:
            return taker.done() or self._is_wait_futile(began)

        taker: asyncio.Future[SourcedMessage] = self._loop.create_future()
        self.waiting.append(taker)
        try:
            is_last = False
            for _ in range(_TAKE_ATTEMPTS):
                with suppress(RequestRefused):
                    await self._source.until(is_over, _TAKE_S)
                if is_last or is_over():
                    break
                if self._source.shared and self._source.shared.session.credit.is_standby:
                    break
                # The last record may be on its way here, so one more wait follows.
                is_last = self._is_limit_reached() or not await self._source.count_queue()
        except BaseException:
            if taker.done():
                self._source.settle([taker.result().receipt], Disposition.REQUEUE)
            raise
        finally:
            if not taker.done():
                self.waiting.remove(taker)
                self._source.changed()
        if taker.done():
            return taker.result()
        if failures := self._read_failures(began):
            raise RequestRefused.from_error(failures[0].error)
        return None

    def _is_wait_futile(self, began: float) -> bool:
        """Returns whether the session cannot receive a record for a poll that began then."""
        if (shared := self._source.shared) is None:
            return False
        if shared.has_groups:  # A shared session cannot keep message groups, so it gets no more.
            return True
        is_restricted = self._source.names.subscription_id not in shared.node.pauses.unrestricted
        if is_restricted and shared.session.withheld.is_paused():
            return True
        return len(shared.read_failures(began)) == len(shared.session.partitions)

    def _read_failures(self, began: float) -> list[RequestRefused]:
        shared = self._source.shared
        return shared.read_failures(began) if shared is not None else []

    def _is_limit_reached(self) -> bool:
        """Returns whether the leaders of a queue with a rate limit offer no record."""
        settings = self._source.settings()
        return settings is not None and settings.rate is not None and not self._source.has_ready()
