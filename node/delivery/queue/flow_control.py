"""Decides how long the publishers of a queue pause, so that its consumers can keep up.

A publisher stores a batch in each Raft round, whereas a consumer needs several rounds to refill its
window, and the publisher's load makes them longer. Without pauses, a backlog would grow beside idle
consumers. log/produce/pauses.py applies the pauses.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import exp

from node.base.background.timing import Timer
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.reserve import count_acknowledged
from node.log.produce.pauses import LaggingQueues
from node.v1 import consume_pb2 as pb

PAUSE_S_MAX = 2.0
# A consumer is starved if it waits for the broker for more than this share of its time. It is low
# because the time for which deliveries and acknowledgements sit in a busy node's sockets is missed.
_WAITING_SHARE = 0.2
# A native consumer may be working on other records while some of its credit is being settled.
_SETTLING_WEIGHT = 0.5
_TOLERATED_S = 0.2  # It must exceed that share for a while, so that one slow flush has no effect.
# A smaller window limits its consumer even on an idle broker, so its waiting counts for less.
_WINDOW_RECORDS_MIN = 16
_BACKLOG_S = 0.05  # A backlog that is delivered in this time causes no pause.
_PUBLISHED_SHARE = 0.75  # of the delivery rate, while the backlog is larger
_BURST_S = 0.25  # Publishers can save up their share for this long.
_RATE_S = 0.5  # the time constant of the average delivery rate


class WaitMeter:
    """Measures how long the consumers of a shared session wait for the broker, on their node.

    Time counts with the square of the part of their windows that is empty, because a consumer with
    a partly filled window still has work.
    """

    def __init__(self) -> None:
        self.total_us = 0
        self._now = asyncio.get_running_loop().time
        self._observed_at = 0.0
        self._empty_share = 0.0

    def observe(self, room: int, held: int, room_max: int) -> None:
        """Takes the present state. The node counts at most `room_max` for one consumer."""
        now = self._now()
        self.total_us += int(1e6 * self._empty_share**2 * (now - self._observed_at))
        self._observed_at = now
        self._empty_share = room / max(room + held, min(_WINDOW_RECORDS_MIN, room_max))


class QueueFlowControl(LeaderPart):
    """Limits publishing to the delivery rate while a consumer is starved, on the queue's leader.

    It is active from an acknowledgement that finds a backlog, until the queue has had none for a
    while. Waiting moves a consumer's `starved_until` ahead, so that this time outruns the clock
    only if the consumer exceeds _WAITING_SHARE. No pause lasts beyond it.
    """

    def __init__(self, context: QueueContext, lagging: LaggingQueues, group_id: int) -> None:
        super().__init__(context)
        self.is_active = False
        self._lagging = lagging
        self._group_id = group_id
        self._now = asyncio.get_running_loop().time
        self._timer = Timer()
        self._active_since = 0.0
        self._starved_until = 0.0  # the latest of all consumers
        self._paused_until = 0.0
        self._rate = _DeliveryRate()

    def acknowledged(
        self, consumer: AttachedConsumer, request: pb.SettleRequest, outcomes: asyncio.Future[bytes]
    ) -> None:
        """Takes an acknowledgement that has just arrived."""
        if outcomes.done():
            return  # The leader has ended.
        now = self._now()
        if not self.is_active:
            self._start(now)
        self._rate.observe(
            now, self._consumers.selector.granted_records, self._scheduler.supply.records
        )
        if consumer.is_shared:
            self._take_report(consumer, request.waited_us, now)
        elif self._scheduler.supply.records:
            self._time_settlement(consumer, request, outcomes)

    def _take_report(self, consumer: AttachedConsumer, total_us: int, now: float) -> None:
        pace = consumer.pace
        waited_s = (total_us - pace.waited_us) / 1e6
        if self._rate.empty_at > pace.reported_at:
            # Waiting at an empty queue shows neither that a consumer is starved nor the opposite.
            waited_s = min(waited_s, _WAITING_SHARE * (now - pace.reported_at))
        if pace.reported_at >= self._active_since:
            self._add_waiting(consumer, waited_s, pace.reported_at)
        pace.waited_us = total_us
        pace.reported_at = now

    def _time_settlement(
        self, consumer: AttachedConsumer, request: pb.SettleRequest, outcomes: asyncio.Future[bytes]
    ) -> None:
        """Measures the waiting of a native consumer, whose credit is unusable until `outcomes`."""
        window = consumer.window_share
        if window > _WINDOW_RECORDS_MIN:
            records = count_acknowledged(self._queue.leases, consumer.number, request.settled, {})
            share = _SETTLING_WEIGHT * min(1, records / window)
            outcomes.add_done_callback(partial(self._settled, consumer, share, self._now()))

    def _settled(self, consumer: AttachedConsumer, share: float, since: float, _: object) -> None:
        self._add_waiting(consumer, share * (self._now() - since), since)

    def _add_waiting(self, consumer: AttachedConsumer, waited_s: float, since: float) -> None:
        if consumer.selector:
            return  # It may be waiting because nothing matches.
        now = self._now()
        pace = consumer.pace
        before = max(pace.starved_until, since - _TOLERATED_S)
        pace.starved_until = min(before + waited_s / _WAITING_SHARE, now + PAUSE_S_MAX)
        self._starved_until = max(self._starved_until, pace.starved_until)

    def _charge(self, records: int) -> float:
        """Counts appended records, and returns for how many seconds the publishers pause."""
        now = self._now()
        ready = self._scheduler.supply.records
        self._rate.observe(now, self._consumers.selector.granted_records, ready)
        if self._starved_until <= now or not self._consumers.presence.has_consumers:
            return 0.0
        record_s = self._rate.record_s
        paid_at = max(self._paused_until, now - _BURST_S) + records * record_s / _PUBLISHED_SHARE
        drained_at = now + ready * record_s - _BACKLOG_S
        self._paused_until = min(paid_at, drained_at, self._starved_until)
        return max(0.0, self._paused_until - now)

    def _start(self, now: float) -> None:
        self.is_active = True
        self._active_since = now
        self._lagging.setdefault(self._group_id, {})[self._queue.number] = self._charge
        self._timer.start(PAUSE_S_MAX, self._review)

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
        del queues[self._queue.number]
        if not queues:
            del self._lagging[self._group_id]


class _DeliveryRate:
    """Averages the rate over the times with a backlog. At others, the publishers determine it."""

    def __init__(self) -> None:
        self.backlog_at = 0.0  # when records were last delivered from a backlog
        self.empty_at = 0.0  # the end of the latest interval that began without one
        self._observed_at = 0.0
        self._delivered = 0
        self._ready = 0
        self._records = 0.0
        self._seconds = 0.0

    @property
    def record_s(self) -> float:
        """The time in which one record is delivered, or 0 if that is unknown."""
        return self._seconds / self._records if self._records >= 1 else 0.0

    def observe(self, now: float, delivered: int, ready: int) -> None:
        if self._ready:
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
        self._ready = ready
