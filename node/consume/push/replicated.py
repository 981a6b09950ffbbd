"""Serves the consumers that one node has for a replicated queue."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from node.consume.push.lease_ahead import TICK_S, LeaseAhead, may_lease_ahead
from node.consume.push.roster import ConsumerRoster
from node.consume.push.shared_session import BUFFER_BYTES_MAX, SharedSession
from node.consume.push.source import Disposition, PushReceiver, SourcedMessage
from node.metadata.topics.subscription_settings import QueueSettings
from node.rpc.call import HOLD_S
from node.rpc.errors import RequestRefused

# These bound what is requested at a time for one consumer, and for all of them.
_CONSUMER_RECORDS_MAX, _CONSUMER_BYTES_MAX, _DEMAND_RECORDS_MAX = 1_000, 1 << 20, 4_000
_UNKNOWN_RECORD_BYTES = 64 << 10
_TAKE_S, _TAKE_ATTEMPTS = 0.25, 8
_QUIESCE_S = 1.0


class ReplicatedSource:
    """Implements `MessageSource` on a shared session, which its owner opens and replaces.

    Calls only record what has happened. One `_turn` per iteration of the event loop then delivers,
    adjusts the window and sends settlements.
    """

    def __init__(
        self,
        settings: Callable[[], QueueSettings | None],
        count_ready: Callable[[], Awaitable[int]],
        *,
        priority: int,
    ) -> None:
        self.roster = ConsumerRoster()
        self.failure: RequestRefused | None = None
        self.uses = 0  # The owner compares this to find out whether the source is idle.
        self._settings = settings
        self._count_ready = count_ready
        self._priority = priority
        self._rotation = self.roster.rotation
        self._shared: SharedSession | None = None
        self._ahead = LeaseAhead()
        self._takers: deque[asyncio.Future[SourcedMessage]] = deque()
        self._calls = 0  # of `take`
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._loop = asyncio.get_running_loop()
        self._is_turn_due = self._is_urgent = False
        self._timer: asyncio.TimerHandle | None = None

    # --- consumers -------------------------------------------------------------------------------

    async def attach(self, receiver: PushReceiver, *, is_exclusive: bool) -> None:
        self.uses += 1
        self._follow_settings()
        self.roster.join(receiver, is_exclusive=is_exclusive)
        try:
            await self._until(lambda: receiver not in self.roster.joining)
            self.roster.check_joined(receiver, self.failure)
        except BaseException:
            self.detach(receiver)
            raise

    def detach(self, receiver: PushReceiver) -> None:
        self.roster.leave(receiver)
        if self._shared is not None and not self._rotation:
            self._give_back(self._shared)
        self.changed()

    def wake(self, receiver: PushReceiver) -> None:
        self._rotation.wake(receiver)
        self.changed()

    async def take(self) -> tuple[SourcedMessage | None, int]:
        self.uses += 1
        self._calls += 1
        try:
            await self.quiesce()
            ready = await self._count_ready()
            may_take = ready and not self.roster.is_reserved
            return (await self._take_one() if may_take else None), max(0, ready - 1)
        finally:
            self._calls -= 1

    async def count_ready(self) -> int:
        return await self._count_ready()

    def settle(self, receipts: Sequence[Any], disposition: Disposition) -> None:
        if (shared := self._shared) is None:
            return
        shared.settle(receipts, disposition)
        if disposition is Disposition.REQUEUE:
            self._give_back(shared)  # These messages come before the buffered ones.
            if self._rotation.is_single_active:
                shared.return_arrivals()
        else:
            self._ahead.acks += len(receipts)
        self.changed()

    async def flush(self) -> None:
        due = self._shared.settlements() if self._shared is not None else []
        roster, version = self.roster, self.roster.version
        self._is_urgent = True
        await self._until(
            lambda: (
                roster.confirmed_version >= version
                and all(one.is_void or one.confirmed >= count for one, count in due)
            )
        )
        if not self._rotation:  # The node may be about to stop.
            await self._given_back()

    async def quiesce(self) -> None:
        """Returns when the leaders count as ready all that no consumer of this node has got."""
        self._ahead.stop()
        if (shared := self._shared) is not None:
            self._turn()
            shared.give_back()
        await self.flush()
        await self._given_back()

    async def _given_back(self) -> None:
        if (shared := self._shared) is not None:
            with suppress(RequestRefused):  # A partition without a leader stays paused.
                await self._until(lambda: not shared.paused, _QUIESCE_S)

    # --- the owner -------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        shared = self._shared
        if self.roster.count or self._calls or self._waiters:
            return False
        return shared is None or not (
            shared.delivered or shared.buffer or shared.paused or shared.settlements()
        )

    def use_session(self, shared: SharedSession | None) -> None:
        if self._shared is not None:
            self._shared.end()
        self._shared = shared
        self._ahead.stop()
        self.roster.use_session(shared.session if shared else None)
        self.changed()

    def fail(self, why: RequestRefused) -> None:
        """Ends the source for good, and cancels its consumers."""
        self.failure = why
        self.use_session(None)
        self.roster.cancel_all(why)

    def changed(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            self._loop.call_soon(self._turn)

    # --- turns -----------------------------------------------------------------------------------

    def _turn(self) -> None:
        self._is_turn_due = False
        if (shared := self._shared) is not None:
            if shared.buffer:
                self._deliver(shared)
            if shared.buffer and (shared.is_node_full or not self._rotation):
                self._give_back(shared)
            # The window comes first, because it decides whether acknowledgements renew credit.
            shared.request(self._demand(shared))
            if shared.paused:
                shared.resume_quiet()
            # While records are leased ahead, acknowledgements can wait to share a Raft entry.
            if 2 * shared.unsent >= self._ahead.records or self._is_urgent:
                shared.send_settlements()
                self._is_urgent = self._is_urgent and shared.unsent > 0
            is_busy = self._ahead.acks or self._ahead.records or shared.buffer or shared.paused
            if is_busy and self._timer is None:
                self._timer = self._loop.call_later(TICK_S, self._tick, self._loop.time())
        # The next single active consumer must not start before this one's messages are back.
        is_leaving = self._rotation.is_single_active and not self.roster.count
        if not (is_leaving and shared is not None and shared.paused):
            self.roster.sync()
        for waiter, is_done in self._waiters.items():
            if not waiter.done() and (self.failure is not None or is_done()):
                waiter.set_result(None)

    def _deliver(self, shared: SharedSession) -> None:
        buffer, choose = shared.buffer, self._rotation.next
        while buffer and self._takers and not self.roster.is_reserved:
            self._takers.popleft().set_result(shared.pop())
        acknowledged = []
        while buffer and (receiver := choose()) is not None:
            message = shared.pop()
            receiver.deliver(message)
            if receiver.is_auto_ack:
                acknowledged.append(message.receipt)
        if acknowledged:
            shared.settle(acknowledged, Disposition.ACKNOWLEDGE)
            self._ahead.acks += len(acknowledged)

    def _demand(self, shared: SharedSession) -> int:
        """Returns how many records to request. Their size is estimated from the last ones."""
        size = shared.record_bytes or _UNKNOWN_RECORD_BYTES
        each_max = max(1, min(_CONSUMER_RECORDS_MAX, _CONSUMER_BYTES_MAX // size))
        room = self._rotation.room(each_max, _DEMAND_RECORDS_MAX)
        return room + len(self._takers) + (self._ahead.records if self._rotation else 0)

    def _tick(self, began_at: float | None) -> None:
        self._timer = None
        if (shared := self._shared) is None:
            return
        if began_at is not None and self._loop.time() - began_at > 1.5 * TICK_S:
            # This node has stalled, and has yet to read what its consumers sent meanwhile.
            self._timer = self._loop.call_later(TICK_S / 2, self._tick, None)
            return
        records_max = BUFFER_BYTES_MAX // 2 // (shared.record_bytes or _UNKNOWN_RECORD_BYTES)
        self._ahead.tick(records_max if self._follow_settings() else 0)
        if shared.tick():
            self._give_back(shared)
        self._is_urgent = True
        self._turn()

    def _give_back(self, shared: SharedSession) -> None:
        self._ahead.stop()
        shared.request(self._demand(shared))
        shared.give_back()

    def _follow_settings(self) -> bool:
        """Returns whether records may be leased ahead."""
        if (settings := self._settings()) is None:
            return False
        self._rotation.is_single_active = settings.single_active_consumer
        return not self._priority and may_lease_ahead(settings)

    async def _take_one(self) -> SourcedMessage | None:
        """Waits for a record as long as some are ready, since other consumers compete for them."""
        taker: asyncio.Future[SourcedMessage] = self._loop.create_future()
        self._takers.append(taker)
        try:
            is_last = False
            for _ in range(_TAKE_ATTEMPTS):
                with suppress(RequestRefused):
                    await self._until(taker.done, _TAKE_S)
                if taker.done() or is_last or (self._shared and self._shared.session.is_standby):
                    break
                # The last record may be on its way here, so one more wait follows.
                is_last = not await self._count_ready()
        except BaseException:
            if taker.done():
                self.settle([taker.result().receipt], Disposition.REQUEUE)
            raise
        finally:
            if not taker.done():
                self._takers.remove(taker)
                self.changed()
        return taker.result() if taker.done() else None

    async def _until(self, is_done: Callable[[], bool], within_s: float = HOLD_S) -> None:
        """Returns when the condition holds or the source has failed. Raises RequestRefused."""
        if self.failure is not None or is_done():
            return
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters[waiter] = is_done
        self.changed()
        try:
            async with asyncio.timeout(within_s):
                await waiter
        except TimeoutError:
            raise RequestRefused("NO_LEADER", "the queue's leader has not answered") from None
        finally:
            del self._waiters[waiter]
