"""Pushes the messages of a replicated queue to the AMQP, JMS and STOMP consumers of one node.

The consumers share one broker session (shared_session.py), whose leased records wait in a buffer
until a consumer has room. The source requests as many records as its consumers can take. For fast
consumers it also *leases ahead*: it requests more, so that the next message needs no Raft round.
Buffered records are *given back*, without counting as delivered, if they wait too long, may have
expired, or would overtake others.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster.loop_pass import Stage, running_pass
from node.base.background.timing import Timer, wait_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.push.actions import ACTIONS
from node.delivery.push.holdings import (
    PartitionHoldings,
    UnsentSettlement,
    lease_receipt,
    lease_receipts,
)
from node.delivery.push.roster import ConsumerRoster
from node.delivery.push.shared_session import BUFFER_BYTES_MAX, SharedSession
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    Disposition,
    PushReceiver,
    Receipt,
    SourcedMessage,
)
from node.delivery.queue.scheduling.lease_ahead import (
    PROMPT_S,
    PROMPT_STREAK,
    TICK_S,
    LeaseAhead,
    ahead_records_max,
    schedule_tick,
)
from node.store.metadata.topics.subscription_settings import QueueSettings
from quorumq.v1.messaging_pb2 import AckRequest

# These bound what is requested at a time for one consumer, and for all of them.
_CONSUMER_RECORDS_MAX = 1_000
_CONSUMER_BYTES_MAX = 1 << 20
_DEMAND_RECORDS_MAX = 4_000
_UNKNOWN_RECORD_BYTES = 64 << 10
# While the node must not read ahead, it requests only what a connection sends in one turn.
_SHORT_CONSUMER_BYTES_MAX = 96 << 10
_TAKE_S = 0.25
_TAKE_ATTEMPTS = 8
_QUIESCE_S = 1.0
_RECOUNT_S = 0.25
_IDLE_S = 1.0


@dataclass(slots=True)
class _Polls:
    """Tracks the calls of `take`, which poll for one message as AMQP's `basic.get` does."""

    calls: int = 0  # in progress
    takers: deque[asyncio.Future[SourcedMessage]] = field(default_factory=deque)  # await a lease
    leases_ahead: bool = False  # Records are leased ahead for later calls.
    ready: int = 0  # an estimate of the queue's length, which includes the buffer
    recount_at: float = 0.0  # the loop time at which that estimate is outdated
    taken_at: float = 0.0  # the loop time at which a call last returned a message
    prompt_streak: int = 0  # calls in a row that came within PROMPT_S of that


class BufferCount(NamedTuple):
    """Describes what a source has leased ahead. Without a `session_id`, that is nothing."""

    session_id: str = ""
    last_lease_id: int = 0  # that the node has received
    records: int = 0  # in the buffer, less those that consumers have room for
    given_back: int = 0  # by the session so far


@dataclass(eq=False)
class ReplicatedSource:
    """Implements `MessageSource` on a shared session, which its owner opens and replaces.

    Calls only record what has happened. One `_turn` per iteration of the event loop then delivers,
    adjusts the window and sends settlements. `names` is a request that only names the queue.
    A source that `is_private` has one consumer at a time.
    """

    names: AckRequest
    settings: Callable[[], QueueSettings | None]
    count_queue: Callable[[], Awaitable[int]]
    wall_ms: Callable[[], int]
    priority: int
    is_private: bool = False

    def __post_init__(self) -> None:
        self.roster = ConsumerRoster()
        self._subscription_id = self.names.subscription_id
        self.failure: RequestRefused | None = None
        self._uses = 0  # calls of `attach` and `take`
        self._on_groups: Callable[[], None] | None = None
        self._rotation = self.roster.rotation
        self._shared: SharedSession | None = None
        self._ahead = LeaseAhead()
        self._polls = _Polls()
        self._consumer_bytes_max = _CONSUMER_BYTES_MAX
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._loop = asyncio.get_running_loop()
        self._pass = running_pass()
        self._is_turn_due = False
        self._must_send = False  # Settlements may wait no longer for others.
        self._is_transacted = False  # A transaction made the latest settlement.
        self._timer = Timer()

    # --- consumers -------------------------------------------------------------------------------

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        """Ignores the options, which have chosen this source and are those of its session."""
        self._uses += 1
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
        self._uses += 1
        self._polls.calls += 1
        if self._loop.time() > self._polls.taken_at + PROMPT_S:
            self._polls.prompt_streak = 0
        try:
            message = await self._take_ahead() or await self._take_counted()
            if message is not None:
                self._count_take()
            self._polls.ready = max(0, self._polls.ready - 1)
            return message, self._polls.ready
        finally:
            self._polls.calls -= 1

    async def count_ready(self) -> int:
        ready = await self.count_queue()
        return 0 if self._is_paused() else ready

    def is_held_back(self) -> bool:
        return self._shared is not None and self._shared.session.withheld.is_next_held_back()

    def _is_paused(self) -> bool:
        """Returns whether an operator has paused the queue, unlike `SharedSession.paused`."""
        return self._shared is not None and self._shared.session.withheld.is_paused()

    def has_ready(self) -> bool:
        if (shared := self._shared) is None:
            return False
        return bool(shared.buffer or shared.paused) or shared.session.credit.has_supply

    @property
    def leased(self) -> tuple[str, int]:
        if (shared := self._shared) is None:
            return "", 0
        unanswered = sum(count - holdings.confirmed for holdings, count in shared.settlements())
        return shared.consumer.session_id, shared.delivered + unanswered

    def interrupting(self) -> AbstractContextManager[None]:
        return nullcontext() if self._shared is None else self._shared.interrupting()

    def is_standby(self, receiver: PushReceiver) -> bool:
        return self._rotation.is_standby(receiver)

    def holds(self, receipt: Receipt) -> bool:
        """Returns whether the message came through the present session of this source."""
        holdings = lease_receipt(receipt).lease.holdings
        return self._shared is not None and self._shared.holds(holdings)

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        leased = lease_receipt(receipt)
        return leased.lease.holdings.partition, leased.offset

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        receipts = lease_receipts(receipts)
        if disposition is Disposition.COMMITTED or (on_lost and self.settings() is None):
            on_lost = None
        if (shared := self._shared) is None:
            if on_lost is not None and receipts:
                on_lost()
            return
        if on_lost is not None:
            shared.watch(receipts, on_lost)
        self._is_transacted = disposition is Disposition.COMMITTED
        if self._is_transacted:
            shared.forget(receipts)
        else:
            shared.settle(receipts, disposition, reason, headers)
        if disposition in (Disposition.REQUEUE, Disposition.RETURN):
            may_await = self._rotation and not self.is_private and shared.has_current_leaders
            if shared.paused or not may_await:
                self._make_way(shared)
        elif self._rotation:
            self._ahead.count_acks(len(receipts))
        if disposition is not Disposition.ACKNOWLEDGE and shared.unsent:
            self._must_send = True  # Somebody may be waiting for these messages.
        self.changed()

    @contextmanager
    def enlist(
        self, receipts: Sequence[Receipt], disposition: Disposition
    ) -> Iterator[AckRequest | None]:
        if self.settings() is None:
            yield None  # The queue was deleted, so nobody can receive these messages again.
            return
        by_partition: dict[PartitionHoldings, list[UnsentSettlement]] = {}
        for receipt in lease_receipts(receipts):
            settlement = receipt.lease.lease_id, ACTIONS[disposition], receipt.offset
            by_partition.setdefault(receipt.lease.holdings, []).append(settlement)
        shared = self._shared
        if shared is None or any(holdings.is_void for holdings in by_partition):
            text = "a message has returned to its queue, because this node lost its session there"
            raise RequestRefused("LEASE_LOST", text)
        request = AckRequest()
        request.CopyFrom(self.names)
        for holdings, entries in by_partition.items():
            holdings.add_settlements(request, disposition, entries)
        with shared.enlisting(len(receipts)):
            yield request

    async def flush(self) -> None:
        if self._polls.leases_ahead and self._shared is not None and not self._rotation:
            self._give_back(self._shared)
        due = self._shared.settlements() if self._shared is not None else []
        roster = self.roster
        version = self.roster.version
        self._must_send = True
        await self._until(
            lambda: (
                roster.confirmed_version >= version
                and all(holdings.is_void or holdings.confirmed >= count for holdings, count in due)
            )
        )
        if not self._rotation:  # The node may be about to stop.
            await self._given_back()

    async def quiesce(self) -> None:
        """Returns when every record that no consumer has received is back in the queue."""
        self._stop_leasing_ahead()
        await self._settle_all()

    async def count_buffer(self) -> BufferCount:
        """Prepares an exact count of the queue that, unlike `quiesce`, lets leasing ahead go on.
        The result applies to the leader's count only if it `is_valid` afterwards."""
        if self._shared is None or not self._can_count(self._shared):
            await self._settle_all()
        if (shared := self._shared) is None or not self._can_count(shared):
            return BufferCount()
        room = self._rotation.room(_CONSUMER_RECORDS_MAX, _DEMAND_RECORDS_MAX)
        last_lease_id = shared.session.last_lease_id(0)
        records = len(shared.buffer) - room
        return BufferCount(shared.consumer.session_id, last_lease_id, records, shared.given_back)

    def _can_count(self, shared: SharedSession) -> bool:
        if not (self._ahead.records and shared.has_current_leaders):
            return False
        if shared.session.partitions != [0]:
            return False
        return not (shared.paused or shared.awaiting or self._give_back_overdue(shared))

    def is_valid(self, count: BufferCount) -> bool:
        """Returns False if leasing ahead has begun since, or records have been given back."""
        if not count.session_id:
            return not self._ahead.records
        shared = self._shared
        if shared is None or shared.consumer.session_id != count.session_id:
            return False
        return shared.given_back == count.given_back

    async def _settle_all(self) -> None:
        """Gives the buffer back, and waits until the leaders have applied all settlements."""
        if (shared := self._shared) is not None:
            if shared.awaiting:
                self._make_way(shared)
            self._turn()
            shared.give_back()
        await self.flush()
        await self._given_back()

    async def _given_back(self) -> None:
        """Waits briefly until the leaders have the records that were given back."""
        if (shared := self._shared) is not None:
            with suppress(RequestRefused):  # A partition without a leader stays paused.
                await self._until(lambda: not shared.paused, _QUIESCE_S)

    # --- the owner -------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        shared = self._shared
        if self.roster.count or self._polls.calls or self._waiters:
            return False
        return shared is None or not (
            shared.delivered or shared.buffer or shared.paused or shared.settlements()
        )

    async def until_unused(self) -> None:
        """Returns when the source is idle, and nobody has used it for a while."""
        uses_before_wait = -1
        while not (self.is_idle and self._uses == uses_before_wait):
            await wait_until(lambda: not self.roster.count, self.roster.left)
            uses_before_wait = self._uses
            await asyncio.sleep(_IDLE_S)

    def watch_groups(self, on_groups: Callable[[], None]) -> None:
        """Calls `on_groups` in each turn, once the queue has message groups."""
        self._on_groups = on_groups

    def use_session(self, shared: SharedSession | None) -> None:
        if self._shared is not None:
            self._shared.end()
        self._shared = shared
        if shared is not None:
            self._follow_memory(shared)
        self._stop_leasing_ahead()
        self.roster.use_session(shared.session if shared else None)
        self.changed()

    def fail(self, why: RequestRefused) -> None:
        """Ends the source for good, and cancels its consumers."""
        self.failure = why
        self.use_session(None)
        self.roster.cancel_all(why)

    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def changed(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            self._pass.add(Stage.DELIVER, self._turn)

    # --- turns -----------------------------------------------------------------------------------

    def _turn(self) -> None:
        """Delivers buffered records, adjusts the window, sends settlements and resumes waiters."""
        self._is_turn_due = False
        if (shared := self._shared) is not None:
            self._serve_buffer(shared)
            # The window comes first, because it decides whether acknowledgements renew credit.
            self._request(shared)
            if shared.paused:
                shared.resume_quiet()
            # While records are leased ahead, acknowledgements can wait to share a Raft entry.
            if 2 * shared.unsent >= self._ahead.records or self._must_send:
                shared.send_settlements()
                self._must_send = self._must_send and shared.unsent > 0
            if self._timer.pending is None:
                self._arrange_tick(shared)
            if self._on_groups is not None and shared.has_groups:
                self._on_groups()
        # The next single active consumer must not start before this one's messages are back.
        is_leaving = self._rotation.is_single_active and not self.roster.count
        if not (is_leaving and shared is not None and shared.paused):
            self.roster.sync()
        for waiter, is_done in self._waiters.items():
            if not waiter.done() and (self.failure is not None or is_done()):
                waiter.set_result(None)

    def _serve_buffer(self, shared: SharedSession) -> None:
        """Delivers what consumers have room for, and gives back what must not wait for them."""
        if shared.take_recall() or shared.has_groups:
            self._recall(shared)
        if shared.awaiting and any(one.has_missed_requeues for one in shared.awaiting.values()):
            self._make_way(shared)
        if shared.buffer and not self._give_back_overdue(shared):
            if not shared.awaiting:
                self._deliver(shared)
            shared.note_waiting()
        if shared.has_new_read_failure:
            self._report_damage(shared)
        if shared.buffer:
            is_wanted = self._polls.leases_ahead or self._rotation
            if not self._follow_memory(shared) or not (is_wanted and shared.waits_until_ms):
                self._give_back(shared)

    def _arrange_tick(self, shared: SharedSession) -> None:
        if self._ahead.acks:
            self._follow_settings()
            self._ahead.forget_lone_ack(self._loop.time())
        if self._ahead.acks or self._ahead.records or shared.buffer or shared.paused:
            schedule_tick(self._timer, self._tick)

    def _deliver(self, shared: SharedSession) -> None:
        buffer = shared.buffer
        choose = self._rotation.next
        while buffer and self._polls.takers and not self.roster.is_reserved:
            self._polls.takers.popleft().set_result(shared.pop())
        acknowledged = []
        while buffer and (receiver := choose()) is not None:
            message = shared.pop()
            receiver.deliver(message)
            if receiver.is_auto_ack:
                acknowledged.append(message.receipt)
        if acknowledged:
            shared.settle(lease_receipts(acknowledged), Disposition.ACKNOWLEDGE)
            self._ahead.count_acks(len(acknowledged))

    def _report_damage(self, shared: SharedSession) -> None:
        """Cancels the consumers if only an operator can make the queue deliver again.

        They keep waiting where that could lose messages: the ones that they hold would return and
        use up their attempts, and some queues are deleted when they have no consumer.
        """
        damage = shared.take_damage()
        if damage is None or shared.delivered or shared.buffer:
            return
        if (settings := self.settings()) is None:
            return
        rules = settings.rules
        if rules is not None and (rules.auto_delete or rules.idle_expiry_ms is not None):
            return
        self.roster.cancel_all(damage)

    def _request(self, shared: SharedSession) -> None:
        """Requests the records that are wanted. Their size is estimated from the last ones."""
        size = shared.record_bytes or _UNKNOWN_RECORD_BYTES
        each_max = max(1, min(_CONSUMER_RECORDS_MAX, self._consumer_bytes_max // size))
        room = self._rotation.room(each_max, _DEMAND_RECORDS_MAX)
        ahead = self._ahead.records
        if ahead and not (self._polls.leases_ahead or self._rotation):
            ahead = 0
        if self._polls.leases_ahead and ahead:
            # Otherwise each message would raise the window, and its acknowledgement lower it.
            ahead -= shared.delivered % (ahead // 2)
        elif self._is_transacted and 4 * len(shared.buffer) > ahead and not shared.awaiting:
            # A commit's entry leases nothing, so replacing each record would take another round.
            # The window stays constant at what consumers can hold, until a quarter is left.
            ahead = min(ahead, shared.enlisted)
        extra = len(self._polls.takers) + ahead
        if shared.record_bytes:
            shared.request(room + extra)
        else:
            # The guess limits only bytes. If it limited records, most of a burst of small ones
            # would go to the node that is first to ask again.
            whole_room = self._rotation.room(_CONSUMER_RECORDS_MAX, _DEMAND_RECORDS_MAX)
            shared.request(whole_room + extra, (room + extra) * size)

    def _tick(self) -> None:
        """Adapts leasing ahead to the measured rate, and gives back records that nobody takes."""
        if (shared := self._shared) is None:
            return
        self._ahead.tick(self._ahead_records_max(shared))
        self._polls.leases_ahead &= self._ahead.records > 0
        if shared.tick():
            self._give_back(shared)
        self._must_send = True
        self._turn()

    def _give_back(self, shared: SharedSession) -> None:
        if shared.awaiting:
            self._make_way(shared)
        self._stop_leasing_ahead()
        self._request(shared)
        shared.give_back()

    def _make_way(self, shared: SharedSession) -> None:
        """Gives back what would overtake requeued messages, which return through the queue."""
        may_overtake = self._ahead.records or self._rotation.is_single_active or self.is_private
        if self._rotation:
            self._ahead.halve()
        else:
            self._stop_leasing_ahead()
        self._request(shared)
        shared.give_back()
        if may_overtake:
            shared.return_arrivals()

    def _recall(self, shared: SharedSession) -> None:
        """Gives back what is leased ahead or on its way, because other records must come first."""
        if self._ahead.records:
            self._give_back(shared)
            shared.return_arrivals()
        self._stop_leasing_ahead()

    def _give_back_overdue(self, shared: SharedSession) -> bool:
        """Gives the buffer back if a record may have expired there or the queue is paused, and
        returns whether it did."""
        is_overdue = shared.waits_until_ms < math.inf and shared.waits_until_ms <= self.wall_ms()
        if self._subscription_id not in shared.node.pauses.unrestricted:
            is_overdue |= self._is_paused()
        if is_overdue:
            self._give_back(shared)
        return is_overdue

    def _stop_leasing_ahead(self) -> None:
        self._ahead.stop()
        self._polls.leases_ahead = False
        self._polls.prompt_streak = 0

    def _follow_memory(self, shared: SharedSession) -> bool:
        """Adapts requests to the node's memory, and returns whether records may be buffered."""
        is_full = shared.read_ahead.is_full
        self._consumer_bytes_max = _SHORT_CONSUMER_BYTES_MAX if is_full else _CONSUMER_BYTES_MAX
        return not is_full

    def _follow_settings(self) -> QueueSettings | None:
        """Applies the queue's current settings, and returns them."""
        if (settings := self.settings()) is not None:
            self._rotation.follow_setting(is_single_active=settings.single_active_consumer)
        return settings

    def _ahead_records_max(self, shared: SharedSession) -> int:
        settings = self._follow_settings()
        if not self._follow_memory(shared) or settings is None or self.priority:
            return 0
        if settings.single_active_consumer and not self._rotation:
            return 0  # A consumer could start elsewhere, and overtake what waits here for polls.
        size = shared.record_bytes or _UNKNOWN_RECORD_BYTES
        return min(BUFFER_BYTES_MAX // 2 // size, ahead_records_max(settings, size))

    # --- polling ---------------------------------------------------------------------------------

    def _count_take(self) -> None:
        """Starts leasing ahead for a prompt caller, whose rate the Raft rounds have kept low."""
        self._polls.taken_at = self._loop.time()
        self._ahead.count_acks(1)
        self._polls.prompt_streak += 1
        is_prompt = self._polls.prompt_streak >= PROMPT_STREAK
        if is_prompt and not self._ahead.records and self._shared is not None:
            self._ahead.start(self._ahead_records_max(self._shared))
        self.changed()

    async def _take_ahead(self) -> SourcedMessage | None:
        """Returns a record that is leased ahead. A queue's last one is left to `_take_counted`."""
        shared = self._shared
        if shared is None or not self._ahead.records or self._polls.ready <= 1:
            return None
        self._polls.leases_ahead = True
        if self._loop.time() >= self._polls.recount_at:
            await self._recount()
        deadline = Deadline(TICK_S)
        with suppress(RequestRefused):  # Concurrent calls may take all that has arrived.
            while not (shared.buffer or self._rotation or self.failure) and self._polls.ready > 1:
                await self._until(lambda: bool(shared.buffer), deadline.left_s())
        shared.note_waiting()
        if not shared.buffer or self._polls.ready <= 1 or self.roster.is_reserved:
            return None
        if shared.awaiting:
            return None
        return None if self._give_back_overdue(shared) else shared.pop()

    async def _take_counted(self) -> SourcedMessage | None:
        """Counts the queue exactly, and leases a record if it has one."""
        while True:
            if self._ahead.records:
                self._stop_leasing_ahead()
            await self._settle_all()
            if ready := await self._recount():
                break
            if not self._polls.leases_ahead:  # Otherwise another call has begun to lease ahead.
                return None
        if self.roster.is_reserved:
            return None
        message = await self._take_one()
        self._polls.ready = ready
        return message

    async def _recount(self) -> int:
        self._polls.recount_at = self._loop.time() + _RECOUNT_S
        ready = await self.count_queue()
        self._polls.ready = ready + (len(self._shared.buffer) if self._shared is not None else 0)
        return self._polls.ready

    async def _take_one(self) -> SourcedMessage | None:
        """Waits for a record as long as some are ready, since other consumers compete for them.
        Raises RequestRefused if none comes and a leader cannot read its records."""
        began = self._loop.time()

        def read_failures() -> list[RequestRefused]:
            return self._shared.read_failures(began) if self._shared is not None else []

        def is_over() -> bool:
            if taker.done() or self._has_groups:
                return True
            if (shared := self._shared) is None:
                return False
            if self._subscription_id not in shared.node.pauses.unrestricted and self._is_paused():
                return True
            return len(read_failures()) == len(shared.session.partitions)

        taker: asyncio.Future[SourcedMessage] = self._loop.create_future()
        self._polls.takers.append(taker)
        try:
            is_last = False
            for _ in range(_TAKE_ATTEMPTS):
                with suppress(RequestRefused):
                    await self._until(is_over, _TAKE_S)
                if is_last or is_over():
                    break
                if self._shared and self._shared.session.credit.is_standby:
                    break
                # The last record may be on its way here, so one more wait follows.
                is_last = self._is_limit_reached() or not await self.count_queue()
        except BaseException:
            if taker.done():
                self.settle([taker.result().receipt], Disposition.REQUEUE)
            raise
        finally:
            if not taker.done():
                self._polls.takers.remove(taker)
                self.changed()
        if taker.done():
            return taker.result()
        if failures := read_failures():
            raise RequestRefused.from_error(failures[0].error)
        return None

    def _is_limit_reached(self) -> bool:
        """Returns whether the leaders of a queue with a rate limit offer no record."""
        settings = self.settings()
        return settings is not None and settings.rate is not None and not self.has_ready()

    @property
    def _has_groups(self) -> bool:
        """Whether the session receives nothing more, because it cannot keep message groups."""
        return self._shared is not None and self._shared.has_groups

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
