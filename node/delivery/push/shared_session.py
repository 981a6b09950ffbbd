"""Holds the leases of all consumers of one queue on this node, in one QueueSession.

A record is *buffered* when it arrives, *delivered* when a consumer takes it, and *unsent* from its
settlement until that goes to the leader. ReplicatedSource decides when each step happens.

The *window* is how many records the leaders may lease to the session. holdings.py has the state of
each partition, and explains how it is *paused* until its leader is *quiet*.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from cluster.buffers import Buffer
from cluster.pump import Wait
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_until
from node.base.read_ahead import ReadAheadBudget
from node.base.rpc.errors import RequestRefused
from node.delivery.push.actions import ACTIONS, Action, detailed_action
from node.delivery.push.holdings import LeaseReceipt, PartitionHoldings
from node.delivery.push.source import (
    UNREADABLE_REASONS,
    Disposition,
    SourcedMessage,
)
from node.delivery.queue.scheduling.lease_ahead import WaitingTime, waits_until_ms
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.session import QueueSession, SessionCallbacks
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_plan import SettlementPlan
from node.partition.queues.update import SettlementOutcome
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import LEASED_RECORDS_MAX, QueueSettings
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1.errors_pb2 import Error

BUFFER_BYTES_MAX = 4 << 20
# Delivered records occupy no memory here, and a full buffer blocks the links instead.
_WINDOW_BYTES = 1 << 50
_REPEAT_DELAY_S = 0.25
_READ_FAILURE_S = 5.0  # A partition that has not repeated its error for so long has recovered.
_SUCCESSES = SettlementOutcome.SETTLED, SettlementOutcome.ALREADY_SETTLED
_offset_of: Callable[[SourcedMessage], int] = attrgetter("receipt.offset")


@dataclass(eq=False, kw_only=True)
class SharedSession:
    """Buffers leased records until a consumer takes them, and then keeps only their number.

    Records that nobody takes are given back without counting as delivered. A partition is paused
    until its leader has all returned records again, so that later ones cannot overtake them.
    While requeued records are awaited, the buffer must not be delivered, for the same reason.
    `changed` is called when a leader's answer leaves something to do, or while `is_awaited` says
    that a caller waits for answers.
    """

    node: SessionServices
    pool: DemandPool
    topic: Topic
    consumer: own.OpenConsumer
    read_ahead: ReadAheadBudget
    changed: Callable[[], None]
    is_awaited: Callable[[], bool]
    settings: Callable[[], QueueSettings | None]
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._tasks = TaskGroup("consume")
        callbacks = SessionCallbacks(
            deliver=self._receive,
            status=self._note_status,
            lost=self._finish,
            reported=self._note_report,
            changed=self.changed,
        )
        self.session = QueueSession(
            self.node,
            self.pool,
            self._tasks,
            callbacks,
            topic=self.topic,
            consumer=self.consumer,
            is_shared=True,
        )
        self._outcome: asyncio.Future[RequestRefused | None] = asyncio.Future()
        self.buffer: deque[SourcedMessage] = deque()
        self.buffered_bytes = 0
        self.record_bytes = 0  # the recent average size of a record
        self.delivered = 0  # and not settled yet
        self.enlisted = 0  # those of them that a transaction is settling
        self.unsent = 0  # settlements
        self._are_all_acks = True  # of the unsent settlements
        self.given_back = 0  # records in total
        self._interruptions = 0  # connections that an operator is closing
        self.waits_until_ms = math.inf  # the wall time at which the buffer must be given back
        self.has_groups = False  # see ConsumerState.has_groups
        self.has_new_read_failure = False  # since the last `take_damage`
        self._is_recalled = False  # since the last `take_recall`
        self.paused: dict[int, PartitionHoldings] = {}
        self.awaiting: dict[int, PartitionHoldings] = {}  # those with awaited records
        self._partitions: dict[int, PartitionHoldings] = {}
        self._window = 0
        self._has_ended = False
        self._window_bytes = 0
        self._requested_max = 0
        self._may_have_surplus = False  # The window has shrunk since the last `give_back`.
        self._has_room = asyncio.Event()
        self._waiting_time = WaitingTime()
        # The deliveries that were buffered since the last `note_waiting`.
        self._arrivals: list[tuple[wire.Delivery, list[SourcedMessage]]] = []
        # Those of awaited records join them when the last one has arrived.
        self._awaited_arrivals: list[tuple[wire.Delivery, list[SourcedMessage]]] = []
        self._awaited_end = 0  # the index in the buffer behind the last of these records
        # This has the loop time and the error of each partition, until its next delivery.
        self._read_failures: dict[int, tuple[float, RequestRefused]] = {}

    async def run(self, until_unused: Callable[[], Awaitable[None]]) -> RequestRefused | None:
        """Closes the session after `until_unused` returns. Returns an error if it is lost first."""
        async with self._tasks as tasks:
            tasks.start(self._close_after(until_unused), name="close")
            self.session.start()
            try:
                return await self._outcome
            finally:
                self.session.stop()
                tasks.cancel()

    async def _close_after(self, until_unused: Callable[[], Awaitable[None]]) -> None:
        await until_unused()
        if not self._outcome.done():
            await self.session.close()
            self._finish(None)

    @property
    def is_vacant(self) -> bool:
        """Whether the session runs, and every leader has reported it without leases or credit."""
        if self._outcome.done() or self._window:
            return False
        return all(self.session.is_quiet(one, held=0) for one in self.session.partitions)

    def hand_over(self) -> None:
        """Ends `run` without closing the session, which another SharedSession continues."""
        self._finish(None)

    def _finish(self, refused: RequestRefused | None) -> None:
        if not self._outcome.done():
            self._outcome.set_result(refused)

    # --- what the leaders send -------------------------------------------------------------------

    def _receive(self, delivery: wire.Delivery, large_batch: Buffer | None) -> Wait | None:
        """Takes a lease. It blocks the leader's link while the buffer is full."""
        if self._has_ended:
            return None
        self._read_failures.pop(delivery.partition, None)
        holdings = self._holdings(delivery.partition)
        messages, record_bytes = holdings.messages(delivery, large_batch)
        self.record_bytes = max(record_bytes, (self.record_bytes + record_bytes) // 2)
        if holdings.is_returning:
            self._return(messages)
        else:
            if holdings.awaited and delivery.ranges[0].first in holdings.awaited:
                self._receive_awaited(holdings, delivery, messages)
            else:
                self.buffer += messages
                self._arrivals.append((delivery, messages))
            self._waiting_time.count_arrivals(len(messages))
            self._count(record_bytes * len(messages))
        self.changed()
        return self._until_room if self.buffered_bytes > BUFFER_BYTES_MAX else None

    def _receive_awaited(
        self, holdings: PartitionHoldings, delivery: wire.Delivery, messages: list[SourcedMessage]
    ) -> None:
        """Puts requeued records at the head of the buffer, behind older ones that were requeued."""
        first = delivery.ranges[0].first
        buffer = self.buffer
        index = bisect_left(buffer, first, hi=self._awaited_end, key=_offset_of)
        while index < len(buffer) and _is_redelivery_below(buffer[index], first):
            index += 1
        buffer.rotate(-index)
        buffer.extendleft(reversed(messages))
        buffer.rotate(index)
        self._awaited_end = max(self._awaited_end, index) + len(messages)
        self._awaited_arrivals.append((delivery, messages))
        holdings.awaited.difference_update(map(_offset_of, messages))
        if not holdings.awaited:
            del self.awaiting[holdings.partition]
        if not self.awaiting:
            self._end_awaiting()

    def _end_awaiting(self) -> None:
        self.awaiting.clear()
        self._arrivals += self._awaited_arrivals
        self._awaited_arrivals.clear()
        self._awaited_end = 0

    async def _until_room(self) -> None:
        await wait_until(lambda: self.buffered_bytes <= BUFFER_BYTES_MAX, self._has_room)

    def read_failures(self, since: float) -> list[RequestRefused]:
        """Returns an error for each partition that has failed to read its next records since that
        loop time. A leader repeats the error about once a second while records are requested."""
        return [why for at, why in self._read_failures.values() if at > since]

    def take_damage(self) -> RequestRefused | None:
        """Returns an error if all partitions keep reporting that their next records are damaged."""
        self.has_new_read_failure = False
        failures = self.read_failures(asyncio.get_running_loop().time() - _READ_FAILURE_S)
        damage = [why for why in failures if why.reason == "CORRUPT"]
        return damage[0] if len(damage) == len(self.session.partitions) else None

    def _note_status(self, partition: int, error: Error | None) -> None:
        if error is None:
            return
        why = RequestRefused.from_error(error)
        self.read_ahead.counters.count_error(why.reason)
        if why.reason in UNREADABLE_REASONS:
            self._read_failures[partition] = asyncio.get_running_loop().time(), why
            self.has_new_read_failure = True
            self.changed()

    def _note_report(self, state: own.ConsumerState) -> None:
        self.has_groups |= state.has_groups
        self._is_recalled |= state.recalls_ahead
        self.changed()

    def take_recall(self) -> bool:
        """Returns whether a leader has recalled the records leased ahead, since the last call."""
        was_recalled, self._is_recalled = self._is_recalled, False
        return was_recalled

    # --- what the consumers do -------------------------------------------------------------------

    def pop(self) -> SourcedMessage:
        """Removes the next record from the buffer, for a consumer that will settle it."""
        message = self.buffer.popleft()
        assert isinstance(message.receipt, LeaseReceipt)
        lease = message.receipt.lease
        lease.holdings.count_delivered(1)
        self.delivered += 1
        self.buffered_bytes -= lease.record_bytes
        self.read_ahead.counters.read_ahead_bytes_now -= lease.record_bytes
        return message

    def settle(
        self,
        receipts: Sequence[LeaseReceipt],
        disposition: Disposition,
        reason: str = "",
        headers: bytes = b"",
    ) -> None:
        """Queues settlements for `send_settlements`. Receipts of an ended session are ignored.

        Requeued records are awaited, until they arrive or `stop_awaiting` is called.
        """
        is_requeued = disposition in (Disposition.REQUEUE, Disposition.RETURN)
        if not self.unsent:
            self._are_all_acks = True
        self._are_all_acks &= disposition is Disposition.ACKNOWLEDGE
        action = ACTIONS[disposition]
        if (reason or headers) and not (is_requeued and self._interruptions):
            action = detailed_action(disposition, reason, headers)
        for receipt in receipts:
            holdings = receipt.lease.holdings
            if not holdings.is_void:
                chosen = self._requeue_of(receipt, action) if is_requeued else action
                holdings.settle((receipt.lease.lease_id, chosen, receipt.offset))
                self.delivered -= 1
                self.unsent += 1
                if is_requeued:
                    holdings.note_return()
                    holdings.awaited.add(receipt.offset)
                    self.awaiting[holdings.partition] = holdings

    def _requeue_of(self, receipt: LeaseReceipt, action: Action) -> Action:
        """Delays a postponed record, unless its queue has a retry delay of its own."""
        if receipt.offset not in (receipt.lease.postponed or ()):
            return action
        settings = self.settings()
        if settings is not None and settings.delays_every_retry:
            return action
        return receipt.postponement(self.wall_ms())

    def stop_awaiting(self) -> None:
        """Pauses the partitions of the awaited records, which return through the queue."""
        for holdings in self.awaiting.values():
            holdings.awaited.clear()
            self._pause(holdings)
        self._end_awaiting()

    def holds(self, holdings: PartitionHoldings) -> bool:
        return self._partitions.get(holdings.partition) is holdings

    def watch(self, receipts: Sequence[LeaseReceipt], on_lost: Callable[[], None]) -> None:
        """Calls back if the settlements of these records, which must follow, may have no effect."""
        for holdings, count in Counter(receipt.lease.holdings for receipt in receipts).items():
            holdings.watch(count, on_lost)

    @contextmanager
    def enlisting(self, records: int) -> Iterator[None]:
        """Counts delivered records as being settled by a transaction, while the block runs."""
        self.enlisted += records
        self.changed()
        try:
            yield
        finally:
            self.enlisted -= records
            self.changed()

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Implements `LeasingSource.interrupting`."""
        self._interruptions += 1
        try:
            yield
        finally:
            self._interruptions -= 1

    def forget(self, receipts: Sequence[LeaseReceipt]) -> None:
        """Stops counting records that a transaction has settled."""
        for receipt in receipts:
            holdings = receipt.lease.holdings
            if not holdings.is_void:
                holdings.count_delivered(-1)
                self.delivered -= 1

    def give_back(self) -> None:
        """Returns the buffered records, and recalls credit that no consumer has room for."""
        if self.awaiting:
            self.stop_awaiting()
        if self._may_have_surplus:
            for partition in self.session.partitions:
                self._pause(self._holdings(partition))
        self._may_have_surplus = False
        messages, self.buffer = self.buffer, deque()
        self.note_waiting()
        self._count(-self.buffered_bytes)
        self._return(messages)

    def note_waiting(self) -> None:
        """Updates `waits_until_ms` for the new records that no consumer has taken at once."""
        if not self.buffer:
            self.waits_until_ms = math.inf
        elif self._arrivals and (settings := self.settings()) is not None:
            for delivery, messages in self._arrivals:
                records = [message.record for message in messages]
                until_ms = waits_until_ms(delivery, records, settings)
                self.waits_until_ms = min(self.waits_until_ms, until_ms)
        self._arrivals.clear()

    def return_arrivals(self) -> None:
        """Gives back the records that are on their way from paused partitions, too."""
        for holdings in self.paused.values():
            holdings.return_arrivals()

    def request(self, records: int, window_bytes: int = _WINDOW_BYTES) -> None:
        """Sets how many records are wanted besides those that consumers hold.

        A leader frees the credit of enlisted records before their consumer has room for more.
        """
        window = min(max(0, self.delivered - self.enlisted) + records, LEASED_RECORDS_MAX)
        if window != self._window or window_bytes != self._window_bytes:
            reduction = self._window - window
            self._may_have_surplus |= reduction > 0
            leaving = reduction if 0 < reduction <= self.unsent else 0
            self._window = window
            self._window_bytes = window_bytes
            self.session.credit.set_window(window, window_bytes, leaving=leaving)
            if records > self._requested_max:  # A new consumer needs credit to get its share.
                self._requested_max = records
                self.session.credit.fill()
        if self.buffered_bytes <= BUFFER_BYTES_MAX:
            self._has_room.set()

    def send_settlements(self) -> None:
        """Sends a request for each partition that has none in flight. The leaders may defer
        acknowledgements until a caller, a pause, a requeue or a rejection waits for them, and only
        briefly once later acknowledgements do."""
        for holdings in self._partitions.values():
            if holdings.in_flight is None and not holdings.unsent:
                continue
            may_defer = not (self.is_awaited() or self.paused)
            if holdings.in_flight is not None:
                if not may_defer or (holdings.unsent and not self._are_all_acks):
                    self.session.settlements.flush_acks()
                elif holdings.unsent:
                    self.session.settlements.flush_acks_later()
            elif not holdings.awaits_quiet:
                self.unsent -= len(holdings.unsent)
                request = holdings.next_request(self.consumer.subscription_id)
                if self._interruptions:
                    request.is_interrupted = True
                is_ack = not (request.returned or request.given_up)
                plan = self._plan(holdings)
                by_link = is_ack or not self.paused
                self.session.settlements.send(plan, by_link=by_link, may_defer=may_defer and is_ack)
                self.unsent += len(holdings.unsent)  # those that the request has left behind

    def resume_quiet(self) -> None:
        """Resumes the paused partitions from which no more records are on their way."""
        for partition, holdings in list(self.paused.items()):
            if not holdings.awaits_quiet:
                continue
            held = holdings.delivered + len(holdings.unsent)
            if self.session.is_quiet(partition, held=held) or holdings.is_pause_overdue:
                del self.paused[partition]
                holdings.resume()
                self.session.credit.pause([partition], is_paused=False)

    def tick(self) -> bool:
        """Returns whether records have waited for two ticks, or for one in which none was taken."""
        for holdings in self.paused.values():
            holdings.tick()
        return self._waiting_time.tick(len(self.buffer))

    def settlements(self) -> list[tuple[PartitionHoldings, int]]:
        """Returns the partitions with unconfirmed settlements, and the count each must reach."""
        return [
            (holdings, holdings.queued)
            for holdings in self._partitions.values()
            if holdings.confirmed < holdings.queued
        ]

    def end(self) -> None:
        """Forgets all leases. Their records return to the queue with the end of the session."""
        self._has_ended = True
        self.buffer.clear()
        self._count(-self.buffered_bytes)
        self.paused.clear()
        self.awaiting.clear()
        for holdings in self._partitions.values():
            holdings.end(queue_exists=self.settings)

    def _holdings(self, partition: int) -> PartitionHoldings:
        if (holdings := self._partitions.get(partition)) is None:
            holdings = self._partitions[partition] = PartitionHoldings(partition)
        return holdings

    def _plan(self, holdings: PartitionHoldings) -> SettlementPlan:
        """Returns a plan for the partition's request in flight."""
        assert holdings.in_flight is not None
        answered = partial(self._settled, holdings)
        return SettlementPlan.of_request(holdings.partition, holdings.in_flight, answered)

    def _settled(self, holdings: PartitionHoldings, plan: SettlementPlan) -> None:
        """Takes a leader's answer, and repeats the request if its outcome is open."""
        refused = plan.error
        if refused is not None and (refused.error.retriable or not refused.error.outcome_known):
            repeated = self._plan(holdings)
            self.session.settlements.send(repeated, by_link=False, delay_s=_REPEAT_DELAY_S)
            return
        # A failure matters only if a caller watches for it, and the queue still exists.
        is_lost = bool(holdings.watchers) and self.settings() is not None
        if is_lost and refused is None:
            is_lost = any(outcome not in _SUCCESSES for outcome in plan.outcomes)
        holdings.confirm(is_lost=is_lost)
        if self.unsent or self.paused or self.awaiting or self.is_awaited():
            self.changed()

    def _return(self, messages: Sequence[SourcedMessage]) -> None:
        """Queues the release of records that no consumer has seen, and pauses their partitions."""
        for _, _, receipt in messages:
            assert isinstance(receipt, LeaseReceipt)
            holdings = receipt.lease.holdings
            self._pause(holdings)
            holdings.give_back(receipt.lease.lease_id, receipt.offset)
        self.unsent += len(messages)
        self.given_back += len(messages)

    def _pause(self, holdings: PartitionHoldings) -> None:
        if holdings.pause():
            self.paused[holdings.partition] = holdings
            self.session.credit.pause([holdings.partition], is_paused=True)

    def _count(self, size: int) -> None:
        self.buffered_bytes += size
        self.read_ahead.counters.read_ahead_bytes_now += size


def _is_redelivery_below(message: SourcedMessage, offset: int) -> bool:
    return message.delivery_count > 1 and _offset_of(message) < offset
