"""Carries the settlements of a queue into the log, and returns their outcomes to the callers.

A QueueUpdate takes the settlements of many calls. They are kept in
flat columns, which settle_calls.py describes.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence

from cluster.api import RandomSource
from node.base.background.timing import Timer
from node.delivery.queue.leader.admission import ConsumerAdmission
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.late_settlements import LateSettlements, LeaseReclaims
from node.delivery.queue.leader.session_updates import is_native_consumer
from node.delivery.queue.leader.settle_calls import (
    DELAY,
    EXTENDED_WIDTH,
    HAS_FAILED,
    RANGE_WIDTH,
    RETURNED_WIDTH,
    SettleCall,
    SettlementBatch,
)
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.partition.commands import Stamp
from node.partition.queues.update import EXPIRE_NOW, QueueUpdate
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.v1 import consume_pb2 as pb

_SETTLEMENTS_PER_UPDATE = 10_000  # They take each replica 20 ms to apply.
_RETRY_ROWS_MAX = 10_000  # see QueueUpdate.retry_rows_max
_JITTER_PERCENT = 20  # Records that failed together are not all retried together.
_ROUNDING_DIVISOR = 64  # A retry may be late by this fraction of its delay, to share a row.
_COLUMNS = 4  # settled, returned, given up and extended, as in `SettleCall.counts`
_RETURNED_COLUMN = 1

LINGER_S = 0.002
_BUSY_S = 0.05  # a session that acknowledged this recently will probably do so again soon


class QueueSettlements(LeaderPart):
    """Holds each call until it has a result: first as waiting, then as part of the update in
    flight.

    Calls enter updates in the order of their arrival and are never split. Those of a failed update
    return to the front of the line.
    """

    def __init__(
        self, context: QueueContext, admission: ConsumerAdmission, random: RandomSource
    ) -> None:
        super().__init__(context)
        self.acks = AckBatcher(context.wake)
        self._purged_below = 0  # The latest purge spared the leases with lower ids.
        self._late = LateSettlements(context.queue)
        self.reclaims = LeaseReclaims(context.queue, context.reader, self._late)
        self._admission = admission
        self._random = random
        self._waiting: list[SettleCall] = []
        self._in_flight: Sequence[SettleCall] = ()
        self._own_releases = 0  # in the latest update
        self._error: Exception | None = None  # set once the leader has ended

    @property
    def has_callers(self) -> bool:
        return bool(self._waiting or self._in_flight)

    def add(
        self, request: pb.SettleRequest, renews: AttachedConsumer | None
    ) -> asyncio.Future[bytes]:
        result: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if self._error is None:
            self._waiting.append(SettleCall(request, result, renews))
        else:
            result.set_exception(self._error)
        return result

    def note_purge(self, spared_below: int) -> None:
        self._purged_below = spared_below

    def begin_update(
        self, now: Stamp, settings: QueueSettings, own: pb.SettleRequest | None
    ) -> SettlementBatch:
        """Takes the calls of the next update, and redirects settlements whose lease has ended.

        `own` has the leader's own settlements. They follow the calls, and have no caller.
        """
        count = self._calls_that_fit() if len(self._waiting) > 1 else 1
        self._in_flight = self._waiting[:count]
        self._waiting = self._waiting[count:]
        self.acks.reset()
        if self._waiting:
            self._wake()
        batch = SettlementBatch.of(self._in_flight)
        if batch.undelivered and self._purged_below:
            self._keep_spared_records(batch)
        if own is not None:
            batch.add(own)
        self._own_releases = 0 if own is None else len(own.returned) // RETURNED_WIDTH
        if batch.returned:
            self._set_due_times(batch, now, settings)
        if batch.extended and settings.ack_timeout_ms:
            self._shorten_extensions(batch.extended, now, settings)
        self.reclaims.redirect(batch)
        if settings.accept_late_acks:
            batch.late_acks = self._late.redirect(batch)
        if batch.reclaims and not self._admission.choose_active():
            batch.reclaimed = self.reclaims.find(batch)
        return batch

    def _keep_spared_records(self, batch: SettlementBatch) -> None:
        """Keeps the records that a native consumer had prefetched before a purge, and now returns.

        The purge has not counted them, and would remove them if they came back as undelivered.
        """
        spared = set()
        for entry in batch.undelivered:
            lease_id = batch.returned[entry * RETURNED_WIDTH]
            lease = self._queue.leases.get(lease_id) if lease_id < self._purged_below else None
            if lease is not None and is_native_consumer(self._queue.sessions[lease.session]):
                spared.add(entry)
        batch.undelivered = [entry for entry in batch.undelivered if entry not in spared]
        batch.interrupted = sorted(spared.union(batch.interrupted))

    def _calls_that_fit(self) -> int:
        """Returns how many waiting calls may share an update.

        An update is applied column by column, so the settlement of a whole lease could overtake an
        earlier one of some of its records. Such calls go into separate updates.
        """
        waiting = self._waiting
        count = 0
        settlements = 0
        has_whole_leases = any(call.has_whole_leases for call in waiting)
        leases: set[int] = set()
        while count < len(waiting) and settlements < _SETTLEMENTS_PER_UPDATE:
            call = waiting[count]
            if has_whole_leases:
                named = call.leases()
                if not leases.isdisjoint(named):
                    break
                leases |= named
            settlements += sum(call.counts)
            settlements += len(call.request.extended_ranges) // RANGE_WIDTH
            count += 1
        return count

    def _shorten_extensions(self, extended: list[int], now: Stamp, settings: QueueSettings) -> None:
        """Lets a lease last until the acknowledgement timeout, instead of refusing to extend it."""
        for at in range(0, len(extended), EXTENDED_WIDTH):
            lease_id, lease_ms = extended[at : at + EXTENDED_WIDTH]
            if (lease := self._queue.leases.get(lease_id)) is not None:
                held_ms = now.wall_time_ms - (lease.history.delivered_at_ms or now.wall_time_ms)
                left_ms = settings.ack_timeout_ms - held_ms
                if left_ms > EXPIRE_NOW:
                    extended[at + 1] = min(lease_ms or left_ms, left_ms)

    def _set_due_times(self, batch: SettlementBatch, now: Stamp, settings: QueueSettings) -> None:
        """Replaces the delays of SettleRequests by the wall times of a QueueUpdate. A failure
        without a delay gets the backoff of the subscription."""
        returned = batch.returned
        releases_fail = settings.delays_every_retry and settings.count_every_delivery
        # Even then, these entries do not count as failures.
        spared = {*batch.undelivered, *batch.interrupted} if releases_fail else set()
        for at in range(0, len(returned), RETURNED_WIDTH):
            lease_id = returned[at]
            has_failed = returned[at + HAS_FAILED]
            delay = returned[at + DELAY]
            if releases_fail and at // RETURNED_WIDTH not in spared:
                has_failed = True
            delay_ms = delay - 1  # A request adds 1, so that 0 can ask for the backoff.
            if not delay:
                lease = self._queue.leases.get(lease_id) if has_failed else None
                delay_ms = settings.retry_after_ms(lease.history.failed_attempts) if lease else 0
                delay_ms -= delay_ms * self._random.randrange(0, _JITTER_PERCENT + 1) // 100
            step_ms = max(1, delay_ms // _ROUNDING_DIVISOR)
            due_at_ms = -(-(now.wall_time_ms + delay_ms) // step_ms) * step_ms  # rounded up
            returned[at + DELAY] = due_at_ms if delay_ms else 0

    def add_to(
        self,
        update: QueueUpdate,
        settings: QueueSettings,
        batch: SettlementBatch,
        *,
        may_fail: bool,
    ) -> None:
        """Adds the batch, and the rules for retries if records may leave their leases without being
        acknowledged."""
        backlog = self._scheduler.backlog
        update.settled = tuple(batch.settled)
        update.settles_waiting = bool(batch.late_acks)
        update.returned = tuple(batch.returned)
        update.given_up = tuple(batch.given_up)
        update.extended = tuple(batch.extended)
        update.extended_ranges = tuple(batch.extended_ranges)
        if batch.extended:
            update.lease_total_ms_max = settings.lease_total_ms_max
        if batch.undelivered:
            update.undelivered = tuple(batch.undelivered)
            update.purged_below = self._purged_below
        update.interrupted = tuple(batch.interrupted)
        if batch.reclaimed:
            update.reclaimed = self.reclaims.column(batch.reclaimed, backlog.key_order)
        if may_fail:
            update.counts_every_delivery = settings.count_every_delivery
            if settings.delays_every_retry:
                update.expiry_delays_ms = settings.retry_delay_ms, settings.retry_delay_ms_max
            update.keeps_attempts = True
            update.reasons = tuple(batch.reasons)
            # With keys or late acknowledgements, the leader has to know each record's row.
            has_groups = backlog.groups is not None and not backlog.groups.is_unused
            if not (settings.ordered_by_key or settings.accept_late_acks or has_groups):
                update.retry_rows_max = _RETRY_ROWS_MAX
                self._late.reset()

    def update_ended(self, outcomes: bytes) -> None:
        """Distributes the outcomes, which are ordered by column and then by call.

        A call without settlements has none. It only waits for the calls before it.
        """
        calls, self._in_flight = self._in_flight, ()
        if outcomes:
            at = 0
            for column in range(_COLUMNS):
                for call in calls:
                    if count := call.counts[column]:
                        call.outcomes += outcomes[at : at + count]
                        at += count
                if column == _RETURNED_COLUMN:
                    at += self._own_releases  # No caller waits for their outcomes.
        for call in calls:
            if not call.result.done():
                call.result.set_result(bytes(call.outcomes))

    def update_failed(self) -> None:
        self._waiting = [*self._in_flight, *self._waiting]
        self._in_flight = ()

    def end(self, error: Exception) -> None:
        self._error = error
        self.acks.reset()
        for call in (*self._in_flight, *self._waiting):
            if not call.result.done():
                call.result.set_exception(error)
        self._in_flight = ()
        self._waiting = []


class AckBatcher:
    """Delays an update until half of the busy sessions have acknowledged, or for `LINGER_S`.

    An entry costs the replicas several times as much CPU as an acknowledgement in it. A single
    consumer, or one that acknowledges while the others are quiet, is never delayed.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._acked_at: OrderedDict[int, float] = OrderedDict()  # by session, oldest first
        self._waiting = 0
        self.linger = Timer()

    def add(self, session: int) -> None:
        loop = asyncio.get_running_loop()
        acked_at = self._acked_at
        now = acked_at[session] = loop.time()
        acked_at.move_to_end(session)
        while next(iter(acked_at.values())) < now - _BUSY_S:
            acked_at.popitem(last=False)
        self._waiting += 1
        if 2 * self._waiting >= len(acked_at):
            self.linger.cancel()
            self._wake()
        elif self._waiting == 1:
            self.linger.start(LINGER_S, self._wake)

    def reset(self) -> None:
        """Starts a new batch, because an update has taken the waiting acknowledgements."""
        if self._waiting:
            self._waiting = 0
            self.linger.cancel()
