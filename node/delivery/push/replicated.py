"""Pushes the messages of a replicated queue to the AMQP, JMS and STOMP consumers of one node.

A broker session for each of a thousand consumers would be expensive, so they share one
(shared_session.py), whose leased records wait in a buffer until a consumer has room. A request to
the leaders for each call would be expensive too. Calls therefore only record what has happened, and
one *turn* per iteration of the event loop acts on all of it. For example:

    call                 effect
    settle, wake for A   The acknowledgement is queued, A has room again, and a turn is due.
    settle, wake for B   The same for B.
    _turn                A and B get buffered records, the window is set, and one request carries
                         both acknowledgements.

window.py decides how many records are requested, and when buffered ones are given back to the
queue. polling.py serves the clients that ask for one message at a time.

A session is `paused` while records that it has returned are on their way to the leaders, and
`awaiting` while it expects requeued records back. In both cases, later records must not overtake
them. Neither has to do with an operator's pause of the queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import NamedTuple

from cluster.loop_pass import Stage, running_pass
from node.base.background.timing import Timer, wait_until
from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import RequestRefused
from node.delivery.push.actions import ACTIONS
from node.delivery.push.holdings import (
    PartitionHoldings,
    UnsentSettlement,
    lease_receipt,
    lease_receipts,
)
from node.delivery.push.polling import Poller
from node.delivery.push.roster import ConsumerRoster
from node.delivery.push.shared_session import SharedSession
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    Disposition,
    PushReceiver,
    Receipt,
    SourcedMessage,
)
from node.delivery.push.window import Window
from node.delivery.queue.scheduling.lease_ahead import schedule_tick
from node.store.metadata.topics.subscription_settings import QueueSettings
from quorumq.v1.messaging_pb2 import AckRequest

_QUIESCE_S = 1.0
_IDLE_S = 1.0

type _DueSettlements = Sequence[tuple[PartitionHoldings, int]]  # see `SharedSession.settlements`


class BufferCount(NamedTuple):
    """Describes what a source has leased ahead. Without a `session_id`, that is nothing."""

    session_id: str = ""
    last_lease_id: int = 0  # that the node has received
    records: int = 0  # in the buffer, less those that consumers have room for
    given_back: int = 0  # by the session so far
    ahead_starts: int = 0  # of the window so far, if nothing is leased ahead


@dataclass(eq=False)
class ReplicatedSource:
    """Implements `MessageSource` on a shared session, which its owner opens and replaces.

    `names` is a request that only names the queue. A source that `is_private` has one consumer at
    a time.
    """

    names: AckRequest
    settings: Callable[[], QueueSettings | None]
    count_queue: Callable[[], Awaitable[int]]
    wall_ms: Callable[[], int]
    priority: int
    is_private: bool = False

    def __post_init__(self) -> None:
        self.roster = ConsumerRoster()
        self.failure: RequestRefused | None = None
        self._uses = 0  # calls of `attach` and `take`
        self._on_groups: Callable[[], None] | None = None
        self._rotation = self.roster.rotation
        self.shared: SharedSession | None = None
        self._poller = Poller(self)
        self.window = Window(
            rotation=self._rotation,
            waiting_polls=self._poller.waiting,
            subscription_id=self.names.subscription_id,
            settings=self.settings,
            wall_ms=self.wall_ms,
            priority=self.priority,
            is_private=self.is_private,
        )
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._loop = asyncio.get_running_loop()
        self._pass = running_pass()
        self._is_turn_due = False
        self._must_send = False  # Settlements may wait no longer for others.
        self._timer = Timer()
        self._due_before_departure: _DueSettlements = ()  # see `_is_departure_delayed`

    # --- consumers -------------------------------------------------------------------------------

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        """Ignores the options, which have chosen this source and are those of its session."""
        self._uses += 1
        self.window.follow_settings()
        self.roster.join(receiver, is_exclusive=is_exclusive)
        try:
            await self.until(lambda: receiver not in self.roster.joining)
            self.roster.check_joined(receiver, self.failure)
        except BaseException:
            self.detach(receiver)
            raise

    def detach(self, receiver: PushReceiver) -> None:
        self.roster.leave(receiver)
        if self.shared is not None and not self._rotation:
            settings = self.settings()
            if settings and settings.rules and settings.rules.auto_delete:
                self._due_before_departure = self.shared.settlements()
                self._must_send = True
            self.window.give_back(self.shared)
        self.changed()

    def wake(self, receiver: PushReceiver) -> None:
        self._rotation.wake(receiver)
        self.changed()

    async def take(self) -> tuple[SourcedMessage | None, int]:
        self._uses += 1
        return await self._poller.take()

    async def count_ready(self) -> int:
        ready = await self.count_queue()
        is_paused = self.shared is not None and self.shared.session.withheld.is_paused()
        return 0 if is_paused else ready

    def is_held_back(self) -> bool:
        return self.shared is not None and self.shared.session.withheld.is_next_held_back()

    def has_ready(self) -> bool:
        if (shared := self.shared) is None:
            return False
        return bool(shared.buffer or shared.paused) or shared.session.credit.has_supply

    @property
    def leased(self) -> tuple[str, int]:
        if (shared := self.shared) is None:
            return "", 0
        unanswered = sum(count - holdings.confirmed for holdings, count in shared.settlements())
        return shared.consumer.session_id, shared.delivered + unanswered

    def interrupting(self) -> AbstractContextManager[None]:
        return nullcontext() if self.shared is None else self.shared.interrupting()

    def is_standby(self, receiver: PushReceiver) -> bool:
        return self._rotation.is_standby(receiver)

    def holds(self, receipt: Receipt) -> bool:
        """Returns whether the message came through the present session of this source."""
        holdings = lease_receipt(receipt).lease.holdings
        return self.shared is not None and self.shared.holds(holdings)

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        leased = lease_receipt(receipt)
        return leased.lease.holdings.partition, leased.offset

    # --- settlements -----------------------------------------------------------------------------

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
        if (shared := self.shared) is None:
            if on_lost is not None and receipts:
                on_lost()
            return
        if on_lost is not None:
            shared.watch(receipts, on_lost)
        self.window.is_transacted = disposition is Disposition.COMMITTED
        if disposition is Disposition.COMMITTED:
            shared.forget(receipts)
        else:
            shared.settle(receipts, disposition, reason, headers)
        if disposition in (Disposition.REQUEUE, Disposition.RETURN):
            may_await = self._rotation and not self.is_private
            if shared.paused or not may_await:
                self.window.make_way_for_requeues(shared)
        elif self._rotation:
            self.window.ahead.count_acks(len(receipts))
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
        shared = self.shared
        if shared is None or any(holdings.is_void for holdings in by_partition):
            text = "a message has returned to its queue, because this node lost its session there"
            raise RequestRefused("LEASE_LOST", text)
        request = AckRequest()
        request.CopyFrom(self.names)
        for holdings, entries in by_partition.items():
            holdings.add_settlements(request, disposition, entries)
        with shared.enlisting(len(receipts)):
            yield request

    # --- waiting for the leaders -----------------------------------------------------------------

    async def flush(self) -> None:
        if self.window.is_ahead_for_polls and self.shared is not None and not self._rotation:
            self.window.give_back(self.shared)
        due = self.shared.settlements() if self.shared is not None else []
        roster = self.roster
        version = self.roster.version
        self._must_send = True
        await self.until(lambda: roster.confirmed_version >= version and _are_confirmed(due))
        if not self._rotation:  # The node may be about to stop.
            await self._until_resumed()

    async def quiesce(self) -> None:
        """Returns when every record that no consumer has received is back in the queue."""
        self.window.stop_leasing_ahead()
        await self.settle_all()

    async def settle_all(self) -> None:
        """Gives the buffer back, and waits until the leaders have applied all settlements."""
        if (shared := self.shared) is not None:
            if shared.awaiting:
                self.window.make_way_for_requeues(shared)
            self._turn()  # Consumers first get what they have room for.
            shared.give_back()  # Unlike `Window.give_back`, this lets leasing ahead go on.
        await self.flush()
        await self._until_resumed()

    async def _until_resumed(self) -> None:
        """Waits briefly until the leaders have the records that were given back."""
        if (shared := self.shared) is not None:
            with suppress(RequestRefused):  # A partition without a leader stays paused.
                await self.until(lambda: not shared.paused, _QUIESCE_S)

    async def until(self, is_done: Callable[[], bool], within_s: float = HOLD_S) -> None:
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

    # --- counting while records are leased ahead -------------------------------------------------

    async def count_buffer(self) -> BufferCount | None:
        """Prepares an exact count of the queue that, unlike `quiesce`, lets leasing ahead go on.
        The result applies to the leader's count only if it `is_valid` afterwards.

        Returns None if records are leased ahead that the leader's count cannot include.
        """
        was_leasing_ahead = self.window.ahead.records > 0
        ahead_starts = self.window.ahead_starts
        if self.shared is None or not self._can_count(self.shared):
            await self.settle_all()
        if (shared := self.shared) is None or not self._can_count(shared):
            return None if was_leasing_ahead else BufferCount(ahead_starts=ahead_starts)
        room = self.window.consumer_room()
        last_lease_id = shared.session.last_lease_id(0)
        records = len(shared.buffer) - room
        return BufferCount(shared.consumer.session_id, last_lease_id, records, shared.given_back)

    def _can_count(self, shared: SharedSession) -> bool:
        if not self.window.ahead.records:
            return False
        if shared.session.partitions != [0]:
            return False
        return not (shared.paused or shared.awaiting or self.window.give_back_if_overdue(shared))

    def is_valid(self, count: BufferCount) -> bool:
        """Returns False if leasing ahead has begun since, or records have been given back."""
        if not count.session_id:
            return self.window.ahead_starts == count.ahead_starts
        shared = self.shared
        if shared is None or shared.consumer.session_id != count.session_id:
            return False
        return shared.given_back == count.given_back

    # --- the owner -------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        shared = self.shared
        if self.roster.count or self._poller.running or self._waiters:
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
        if self.shared is not None:
            self.shared.end()
        self.shared = shared
        if shared is not None:
            self.window.follow_memory(shared)
        self.window.stop_leasing_ahead()
        self.roster.use_session(shared.session if shared else None)
        self.changed()

    def fail(self, why: RequestRefused) -> None:
        """Ends the source for good, and cancels its consumers."""
        self.failure = why
        self.use_session(None)
        self.roster.cancel_all(why)

    def has_waiters(self) -> bool:
        return bool(self._waiters or self._due_before_departure)

    def changed(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            self._pass.add(Stage.DELIVER, self._turn)

    # --- turns -----------------------------------------------------------------------------------

    def _turn(self) -> None:
        """Delivers buffered records, adjusts the window, sends settlements and resumes waiters."""
        self._is_turn_due = False
        if (shared := self.shared) is not None:
            self._serve_buffer(shared)
            # The window comes first, because it decides whether acknowledgements renew credit.
            self.window.request(shared)
            if shared.paused:
                shared.resume_quiet()
            # While records are leased ahead, acknowledgements can wait to share a Raft entry.
            if 2 * shared.unsent >= self.window.ahead.records or self._must_send:
                shared.send_settlements()
                self._must_send = self._must_send and shared.unsent > 0
            if self._timer.pending is None:
                self._arrange_tick(shared)
            if self._on_groups is not None and shared.has_groups:
                self._on_groups()
        if self._due_before_departure and _are_confirmed(self._due_before_departure):
            self._due_before_departure = ()
        if self.roster.count or not self._is_departure_delayed():
            self.roster.sync()
        for waiter, is_done in self._waiters.items():
            if not waiter.done() and (self.failure is not None or is_done()):
                waiter.set_result(None)

    def _is_departure_delayed(self) -> bool:
        """Returns whether the leaders must not learn yet that the last consumer has left.

        The report would overtake earlier settlements. An auto-delete queue would then be deleted
        before a rejected message has become a dead letter, and the next single active consumer
        would start before this one's messages are back.
        """
        if self._due_before_departure:
            return True
        return bool(self._rotation.is_single_active and self.shared and self.shared.paused)

    def _serve_buffer(self, shared: SharedSession) -> None:
        """Delivers what consumers have room for, and gives back what must not wait for them."""
        if shared.take_recall() or shared.has_groups:
            self.window.recall(shared)
        if shared.awaiting and any(one.has_missed_requeues for one in shared.awaiting.values()):
            self.window.make_way_for_requeues(shared)
        if shared.buffer and not self.window.give_back_if_overdue(shared):
            if not shared.awaiting:
                self._deliver(shared)
            shared.note_waiting()
        if shared.has_new_read_failure:
            self._report_damage(shared)
        if shared.buffer:
            is_wanted = self.window.is_ahead_for_polls or self._rotation
            if not self.window.follow_memory(shared) or not (is_wanted and shared.waits_until_ms):
                self.window.give_back(shared)

    def _arrange_tick(self, shared: SharedSession) -> None:
        ahead = self.window.ahead
        if ahead.acks:
            self.window.follow_settings()
            ahead.forget_lone_ack(self._loop.time())
        if ahead.acks or ahead.records or shared.buffer or shared.paused:
            schedule_tick(self._timer, self._tick)

    def _deliver(self, shared: SharedSession) -> None:
        if self._poller.waiting:
            self._poller.serve_waiting(shared)
        buffer = shared.buffer
        choose = self._rotation.next
        acknowledged = []
        while buffer and (receiver := choose()) is not None:
            message = shared.pop()
            receiver.deliver(message)
            if receiver.is_auto_ack:
                acknowledged.append(message.receipt)
        if acknowledged:
            shared.settle(lease_receipts(acknowledged), Disposition.ACKNOWLEDGE)
            self.window.ahead.count_acks(len(acknowledged))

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

    def _tick(self) -> None:
        if self.shared is not None:
            self.window.tick(self.shared)
            self._must_send = True
            self._turn()


def _are_confirmed(due: _DueSettlements) -> bool:
    return all(holdings.is_void or holdings.confirmed >= count for holdings, count in due)
