"""Decides how long the publishers of a queue pause, so that its consumers can keep up.

A publisher stores a batch in each Raft round, whereas a consumer needs several rounds to refill its
window, and the publisher's load makes them longer. Without pauses, a backlog would grow beside idle
consumers. log/produce/pauses.py applies the pauses.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from functools import partial
from math import exp

from node.base.background.timing import Timer
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.reserve import count_acknowledged
from node.delivery.queue.targeting.scan import SelectorScan
from node.log.produce.pauses import LaggingQueues
from node.v1 import consume_pb2 as pb

PAUSE_S_MAX = 2.0
_REPLAY_S = 5.0  # A consumer that needs longer for an old backlog is replaying history.
# A consumer is starved if it waits for the broker for more than this share of its time. It is low
# because the time for which deliveries and acknowledgements sit in a busy node's sockets is missed.
_WAITING_SHARE = 0.2
# A native consumer may be working on other records while some of its credit is being settled.
_SETTLING_WEIGHT = 0.5
_TOLERATED_S = 0.2  # It must exceed that share for a while, so that one slow flush has no effect.
# A smaller window limits its consumer even on an idle broker, so its waiting counts for less.
_WINDOW_RECORDS_MIN = 16
BATCH_RECORDS_MIN = 10  # The same holds for a smaller pull, whose waiting does not count at all.
# Workers that take one record at a time wait a Raft round after each job, even on an idle broker.
# That counts for less, unless they are prompt.
_WORKER_WEIGHT = 0.4
# A consumer is prompt for a while after it has settled its window, or BATCH_RECORDS_MIN records, in
# this time. That includes the time in a busy node's sockets.
_PROMPT_S = 0.04
_PROMPT_FOR_S = 10.0
_CALLERS_MAX = 256
_BACKLOG_S = 0.05  # A backlog that is delivered in this time causes no pause.
_PUBLISHED_SHARE = 0.75  # of the delivery rate, while the backlog is larger
# Publishers get ahead before the first pause. Their share is lower while the backlog has grown by
# more than is delivered in _EXCESS_S.
_EXCESS_SHARE = 0.25
_EXCESS_S = 0.5
_BURST_S = 0.25  # Publishers can save up their share for this long.
_RATE_S = 0.5  # the time constant of the average delivery rate


class WaitMeter:
    """Measures how long the consumers of a shared session wait for the broker, on their node."""

    def __init__(self) -> None:
        self.total_us = 0
        self._now = asyncio.get_running_loop().time
        self._observed_at = 0.0
        self._weight = 0.0
        self._held = 0
        self._working = 0  # consumers
        self._jobs = 0
        self._jobs_s = 0.0
        self._prompt_until = 0.0

    def observe(self, room: int, held: int, committing: int, room_max: int, consumers: int) -> None:
        """Takes the present state. Transactions are `committing` some of the `held` records. The
        node counts at most `room_max` for one consumer."""
        now = self._now()
        elapsed_s = now - self._observed_at
        self.total_us += int(1e6 * self._weight * elapsed_s)
        self._jobs_s += self._working * elapsed_s
        self._jobs += max(0, self._held - held)
        batch_records = min(room + held, BATCH_RECORDS_MIN * consumers)
        if self._jobs >= 2 * batch_records > 0:
            self._review_jobs(now, batch_records / consumers)
        self._observed_at = now
        self._held = held
        self._working = min(held, consumers - bool(committing))

        factor = 1.0
        if now < self._prompt_until:
            room_max = min(room_max, BATCH_RECORDS_MIN)
            if committing >= BATCH_RECORDS_MIN:  # Its consumer's other records wait for it too.
                committing = max(committing, held // consumers)
        elif 1 < room + held <= consumers and room_max > 1:
            factor = _WORKER_WEIGHT
        self._weight = factor * waiting_weight(room + committing, held - committing, room_max)

    def _review_jobs(self, now: float, records: float) -> None:
        """Notes whether a consumer has lately settled so many records promptly, on average."""
        if records * self._jobs_s / self._jobs < _PROMPT_S:
            self._prompt_until = now + _PROMPT_FOR_S
        self._jobs = 0
        self._jobs_s = 0.0

    def total_until_now_us(self) -> int:
        return self.total_us + int(1e6 * self._weight * (self._now() - self._observed_at))


def waiting_weight(room: int, held: int, room_max: int = _WINDOW_RECORDS_MIN) -> float:
    """Returns the share of a consumer's time that counts as waiting. It is the square of the empty
    part of its window, because a consumer with a partly filled window still has work."""
    return (room / max(room + held, min(_WINDOW_RECORDS_MIN, room_max))) ** 2


class FlowControl(ABC):
    """Limits publishing to the delivery rate while a consumer is starved, on the queue's leader.

    It is active from a consumer's request that finds a backlog, until the queue has had none for a
    while. Waiting moves a consumer's `starved_until` ahead, so that this time outruns the clock
    only if the consumer exceeds _WAITING_SHARE. No pause lasts beyond it.
    """

    def __init__(self, lagging: LaggingQueues, group_id: int, key: Hashable) -> None:
        self.is_active = False
        self._lagging = lagging
        self._group_id = group_id
        self._key = key
        self._now = asyncio.get_running_loop().time
        self._timer = Timer()
        self._active_since = 0.0
        self._initial_backlog = 0
        self._history_end = 0  # the count of deliveries at which the initial backlog is gone
        self._starved_until = 0.0  # the latest of all consumers
        self._paused_until = 0.0
        self._rate = _DeliveryRate()

    @abstractmethod
    def _progress(self) -> tuple[int, int]:
        """Returns a running count of the delivered records, and the number of ready ones."""

    @abstractmethod
    def _has_consumers(self) -> bool:
        """Returns False if the consumers are known to have left."""

    def _observe(self) -> float:
        """Becomes active, updates the delivery rate, and returns the time."""
        now = self._now()
        delivered, ready = self._progress()
        if not self.is_active:
            self.is_active = True
            self._active_since = now
            self._initial_backlog = ready
            self._history_end = delivered + ready
            self._lagging.setdefault(self._group_id, {})[self._key] = self._charge
            self._timer.start(PAUSE_S_MAX, self._review)
        self._rate.observe(now, delivered, ready)
        return now

    def _is_replaying(self) -> bool:
        """Returns whether much is left of the backlog that the consumers found when they began."""
        delivered, _ = self._progress()
        return (self._history_end - delivered) * self._rate.record_s > _REPLAY_S

    def _after_waiting(self, starved_until: float, waited_s: float, since: float) -> float:
        before = max(starved_until, since - _TOLERATED_S)
        return min(before + waited_s / _WAITING_SHARE, self._now() + PAUSE_S_MAX)

    def _charge(self, records: int) -> float:
        """Counts appended records, and returns for how many seconds the publishers pause."""
        now = self._now()
        delivered, ready = self._progress()
        self._rate.observe(now, delivered, ready)
        if self._starved_until <= now or not self._has_consumers():
            return 0.0
        record_s = self._rate.record_s
        has_excess = (ready - records - self._initial_backlog) * record_s > _EXCESS_S
        share = _EXCESS_SHARE if has_excess else _PUBLISHED_SHARE
        paid_at = max(self._paused_until, now - _BURST_S) + records * record_s / share
        drained_at = now + ready * record_s - _BACKLOG_S
        self._paused_until = min(paid_at, drained_at, self._starved_until)
        return max(0.0, self._paused_until - now)

    def _review(self) -> None:
        if self._rate.backlog_at + PAUSE_S_MAX > self._now():
            self._timer.start(PAUSE_S_MAX, self._review)
        else:
            self.stop()

    def stop(self) -> None:
        if not self.is_active:
            return
        self.is_active = False
        self._timer.cancel()
        self._rate = _DeliveryRate()
        queues = self._lagging[self._group_id]
        del queues[self._key]
        if not queues:
            del self._lagging[self._group_id]


class _AttachedFlowControl(LeaderPart, FlowControl):
    """Finds the starved ones among attached consumers that share a backlog."""

    def __init__(
        self, context: QueueContext, lagging: LaggingQueues, group_id: int, key: Hashable
    ) -> None:
        LeaderPart.__init__(self, context)
        FlowControl.__init__(self, lagging, group_id, key)

    def take_report(self, consumer: AttachedConsumer, total_us: int) -> None:
        """Takes the total of a shared session's WaitMeter."""
        now = self._observe()
        pace = consumer.pace
        waited_s = (total_us - pace.waited_us) / 1e6
        if self._rate.empty_at > pace.reported_at:
            # Waiting at an empty queue shows neither that a consumer is starved nor the opposite.
            waited_s = min(waited_s, _WAITING_SHARE * (now - pace.reported_at))
        if pace.reported_at >= self._active_since:
            self._consumer_waited(consumer, waited_s, pace.reported_at)
        pace.waited_us = total_us
        pace.reported_at = now

    def time_settlement(
        self, consumer: AttachedConsumer, request: pb.SettleRequest, outcomes: asyncio.Future[bytes]
    ) -> None:
        """Measures the waiting of a native consumer, whose credit is unusable until `outcomes`."""
        self._observe()
        window = consumer.window_share
        if self._rate.ready and window > _WINDOW_RECORDS_MIN:
            records = count_acknowledged(self._queue.leases, consumer.number, request.settled, {})
            share = _SETTLING_WEIGHT * min(1, records / window)
            outcomes.add_done_callback(partial(self._settled, consumer, share, self._now()))

    def _settled(self, consumer: AttachedConsumer, share: float, since: float, _: object) -> None:
        self._consumer_waited(consumer, share * (self._now() - since), since)

    def _consumer_waited(self, consumer: AttachedConsumer, waited_s: float, since: float) -> None:
        pace = consumer.pace
        pace.starved_until = self._after_waiting(pace.starved_until, waited_s, since)
        self._starved_until = max(self._starved_until, pace.starved_until)


class _SelectorFlowControl(_AttachedFlowControl):
    """Serves the consumers of one selector. It measures progress in offsets, because publishers are
    also charged for the records that do not match."""

    def __init__(
        self,
        context: QueueContext,
        lagging: LaggingQueues,
        group_id: int,
        scan: SelectorScan,
        stopped: Callable[[SelectorScan], object],
    ) -> None:
        super().__init__(context, lagging, group_id, scan)
        self._scan = scan
        self._stopped = stopped
        self._offset = 0  # It does not move back for a retry.

    def _progress(self) -> tuple[int, int]:
        self._offset = max(self._offset, self._scan.next_offset)
        if not self._scheduler.targeting.is_behind(self._scan):
            return self._offset, 0
        return self._offset, self._store.machine.stable_offset - self._offset

    def _has_consumers(self) -> bool:
        return bool(self._scan.consumers) and self._consumers.presence.has_consumers

    def stop(self) -> None:
        super().stop()
        self._stopped(self._scan)


class QueueFlowControl(_AttachedFlowControl):
    """Finds the starved ones among a queue's attached consumers, pulls and Redis consumers."""

    def __init__(self, context: QueueContext, lagging: LaggingQueues, group_id: int) -> None:
        super().__init__(context, lagging, group_id, context.queue.number)
        self._context = context
        self._selectors: dict[SelectorScan, _SelectorFlowControl] = {}  # the active ones
        self._read_records = 0  # by Redis consumers, which bypass the scheduler
        self._callers: dict[str | bytes, float] = {}  # the `starved_until` of each one that pulls
        self._pulls_starved_until = 0.0  # that of their average

    def _progress(self) -> tuple[int, int]:
        delivered = self._consumers.selector.granted_records + self._read_records
        if self._consumers:
            return delivered, self._scheduler.supply.records
        # Without an attached consumer, the scheduler does not count new records.
        new = self._queue.backlog_records(self._store.machine.stable_offset)
        return delivered, new - self._queue.waiting.records + self._scheduler.backlog.ready.records

    def _has_consumers(self) -> bool:
        return self._consumers.presence.has_consumers or self._pulls_starved_until > self._now()

    def stop(self) -> None:
        super().stop()
        self._callers.clear()

    def end(self) -> None:
        for flow in (self, *self._selectors.values()):
            flow.stop()

    def group_read(self, consumer: bytes, records: int, since: float) -> None:
        """Works like `pulled` for a read of a Redis consumer group."""
        self._read_records += records
        self.pulled(consumer, records, since)

    def pulled(self, caller: str | bytes, records: int, since: float) -> None:
        """Takes a pull that has waited for its records from the loop time `since` until now.

        Both the caller and the average holder of records must be starved. The former alone would
        mistake slow workers that share a name or a connection, and the latter those that
        acknowledge before they work.
        """
        if records < BATCH_RECORDS_MIN or not (self.is_active or self._progress()[1]):
            return
        now = self._observe()
        if self._is_replaying():
            self._callers.clear()
        if not self._callers:
            self._pulls_starved_until = now
        # Waiting is set against the work that came before it, which a first pull does not show.
        is_counted = caller in self._callers and since >= self._active_since
        waited_s = now - since if is_counted else 0.0
        since -= PAUSE_S_MAX
        own = self._after_waiting(self._callers.pop(caller, now), waited_s, since)
        self._callers[caller] = own
        if len(self._callers) > _CALLERS_MAX:
            del self._callers[next(iter(self._callers))]
        group = self._queue.group
        held = max(records, self._queue.leased_records, 0 if group is None else group.pending.count)
        average = self._after_waiting(self._pulls_starved_until, waited_s * records / held, since)
        self._pulls_starved_until = average
        self._starved_until = max(self._starved_until, min(own, average))

    def acknowledged(
        self, consumer: AttachedConsumer, request: pb.SettleRequest, outcomes: asyncio.Future[bytes]
    ) -> None:
        """Takes an acknowledgement that has just arrived."""
        if outcomes.done() or (flow := self._flow_of(consumer)) is None:
            return  # The leader has ended, or there is no backlog.
        if consumer.is_shared:
            flow.take_report(consumer, request.waited_us)
        else:
            flow.time_settlement(consumer, request, outcomes)

    def committed(self, consumer: AttachedConsumer, total_us: int) -> None:
        """Takes the report of a shared session that has acknowledged in a transaction."""
        if total_us > consumer.pace.waited_us and (flow := self._flow_of(consumer)):
            flow.take_report(consumer, total_us)

    def _flow_of(self, consumer: AttachedConsumer) -> _AttachedFlowControl | None:
        """Returns what follows the consumer's backlog, or None if it has recently had none."""
        if not consumer.selector:
            return self if self.is_active or self._scheduler.supply.records else None
        targeting = self._scheduler.targeting
        if (scan := targeting.scans.get((consumer.selector, consumer.limits))) is None:
            return None
        if scan not in self._selectors and targeting.is_behind(scan):
            self._selectors[scan] = _SelectorFlowControl(
                self._context, self._lagging, self._group_id, scan, self._selectors.pop
            )
        return self._selectors.get(scan)


class _DeliveryRate:
    """Averages the rate over the times with a backlog. At others, the publishers determine it."""

    def __init__(self) -> None:
        self.backlog_at = 0.0  # when records were last delivered from a backlog
        self.empty_at = 0.0  # the end of the latest interval that began without one
        self._observed_at = 0.0
        self._delivered = 0
        self.ready = 0
        self._records = 0.0
        self._seconds = 0.0

    @property
    def record_s(self) -> float:
        """The time in which one record is delivered, or 0 if that is unknown."""
        return self._seconds / self._records if self._records >= 1 else 0.0

    def observe(self, now: float, delivered: int, ready: int) -> None:
        if self.ready:
            elapsed_s = now - self._observed_at
            weight = exp(-elapsed_s / _RATE_S)
            self._records = weight * self._records + delivered - self._delivered
            self._seconds = weight * self._seconds + elapsed_s
            if delivered > self._delivered:
                self.backlog_at = now
        else:
            self.empty_at = now
        self._observed_at = now
        self._delivered = delivered
        self.ready = ready
