"""Decides which records are leased before a consumer has room for them, and for how long.

A lease takes a Raft round, so a fast consumer's next records are *leased ahead* of its window, the
number of records that it may hold. Its rate is measured in *ticks* of TICK_S.

The rules are the same for all protocols. Such records wait at the leader if their session has one
consumer, and on the serving node if its consumers share the session.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Callable, Sequence
from functools import partial

from node.base.background.timing import Timer
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.v1 import wire_pb2 as wire
from quorumq.v1.records_pb2 import Record

TICK_S = 0.05
AHEAD_RECORDS_MAX = 1_024
# Below this rate a Raft round per message costs little.
_ACKS_PER_TICK_MIN = 4
# Slow Raft rounds keep the rate low. A consumer therefore also counts as fast if it reacts within
# PROMPT_S this many times in a row.
PROMPT_STREAK = 8
PROMPT_S = 0.02
# Within a shorter TTL, a record that is given back could not reach another consumer.
_TTL_MS_MIN = 200
# Leased records do not count toward a length limit, so only this fraction of it is leased ahead.
_LENGTH_DIVISOR = 4
_RECORDS_MIN = 2  # One record is used while the other is replaced.


class LeaseAhead:
    """Computes `records`, the number to lease ahead: at most one tick of acknowledgements.

    Without it, a consumer with a window of 1 would wait a Raft round for each message. The number
    is a power of two, because each change of a shared window costs messages to the leaders.
    """

    def __init__(self, acks_per_tick_min: int = _ACKS_PER_TICK_MIN) -> None:
        self.records = 0
        self.acks = 0  # in this tick
        self._acks_before = 0  # in the previous tick
        self._acks_min = acks_per_tick_min
        self._acked_at = -math.inf

    def count_acks(self, acks: int) -> None:
        self.acks += acks

    def forget_lone_ack(self, now: float) -> None:
        """Discards a single acknowledgement after a pause, so that a slow consumer needs no
        timer."""
        is_slow = self.acks == 1 and self._acks_before <= 1 and not self.records
        if is_slow and now > self._acked_at + TICK_S / 2:
            self.stop()
        self._acked_at = now

    def tick(self, records_max: int) -> None:
        # A single burst, such as the acknowledgement of a batch, does not count as a rate.
        rate = min(self.acks, 2 * self._acks_before, AHEAD_RECORDS_MAX)
        self._resize(min(rate, records_max) if rate >= self._acks_min else 0)
        self._acks_before = self.acks
        self.acks = 0

    def start(self, records_max: int) -> None:
        """Assumes the lowest rate that leases ahead, until the next tick has measured it."""
        self.acks = self._acks_before = self._acks_min
        self._resize(min(self._acks_min, records_max))

    def halve(self) -> None:
        """Leases less ahead until the next tick, so that giving it back repeatedly stays cheap."""
        if self.records > self._acks_min:
            self.records //= 2

    def _resize(self, records: int) -> None:
        """Rounds down to a power of two."""
        self.records = 1 << (records.bit_length() - 1) if records >= _RECORDS_MIN else 0

    def stop(self) -> None:
        """Leases nothing ahead until the rate has been measured again."""
        self.records = 0
        self.acks = 0
        self._acks_before = 0


class WaitingTime:
    """Notices when leased records wait too long, without keeping a time for each.

    They leave in the order of arrival, so one from an earlier tick still waits if fewer were taken
    than had arrived by then.
    """

    def __init__(self) -> None:
        self._arrived = 0
        self._taken_at_tick = 0
        self._arrived_at_ticks = 0, 0  # the totals of arrivals at the last two ticks

    def count_arrivals(self, records: int) -> None:
        self._arrived += records

    def tick(self, waiting: int) -> bool:
        """Returns whether records have waited for two ticks, or for one in which none was taken."""
        arrived_two_ticks_ago, arrived_last_tick = self._arrived_at_ticks
        taken = self._arrived - waiting
        is_overdue = taken < arrived_two_ticks_ago
        is_stuck = taken == self._taken_at_tick and taken < arrived_last_tick
        self._arrived_at_ticks = arrived_last_tick, self._arrived
        self._taken_at_tick = taken
        return is_overdue or is_stuck


def schedule_tick(timer: Timer, tick: Callable[[], None]) -> None:
    """Calls `tick` after TICK_S, unless the timer is already running."""
    if timer.pending is None:
        late_at = asyncio.get_running_loop().time() + 1.5 * TICK_S
        timer.start(TICK_S, partial(_tick_unless_late, timer, tick, late_at))


def _tick_unless_late(timer: Timer, tick: Callable[[], None], late_at: float) -> None:
    if asyncio.get_running_loop().time() > late_at:
        # This node has stalled, and has yet to read what its consumers sent meanwhile.
        timer.start(TICK_S / 2, tick)
    else:
        tick()


def ahead_records_max(settings: QueueSettings, record_bytes: int = 1) -> int:
    """Returns how many records of this size the queue's settings allow to be leased ahead.

    docs/internals/push.md lists the guarantee behind each restriction.
    """
    if settings.failed_attempts_max == 1 or settings.ordered_by_key or settings.rate is not None:
        return 0
    records_max = AHEAD_RECORDS_MAX
    if (rules := settings.rules) is None:
        return records_max
    if rules.message_ttl_ms is not None and rules.message_ttl_ms < _TTL_MS_MIN:
        return 0
    if rules.length_max is not None:
        records_max = min(records_max, rules.length_max // _LENGTH_DIVISOR)
    if rules.length_bytes_max is not None:
        records_max = min(records_max, rules.length_bytes_max // _LENGTH_DIVISOR // record_bytes)
    return records_max


def waits_until_ms(
    delivery: wire.Delivery, records: Sequence[Record], settings: QueueSettings
) -> float:
    """Returns the wall time until which leased records may wait on a node, which is no later than
    their first expiry.

    With an attempt limit, only a first delivery may wait, so a record loses at most one attempt.
    """
    if settings.failed_attempts_max and any(one.delivery_count > 1 for one in delivery.ranges):
        return 0
    appended_ms = delivery.append_time_ms
    rules = settings.rules
    expiries_ms = [
        appended_ms + record.ttl_ms if record.ttl_ms else record.expires_at_ms
        for record in records
        if record.ttl_ms or record.expires_at_ms
    ]
    ttl_ms = None if rules is None else rules.ttl_ms_of(appended_ms)
    if ttl_ms is not None:
        expiries_ms.append(appended_ms + ttl_ms)
    return min(expiries_ms, default=math.inf)


class AheadRecalls:
    """Notices when the records that are leased ahead have to come back for more urgent ones.

    Compares the priority of waiting records with the lowest that was leased since the last recall.
    Records of one priority therefore never cause one.
    """

    def __init__(self) -> None:
        self._is_due = False
        self._priority_min = sys.maxsize

    def leased(self, priority: int) -> None:
        self._priority_min = min(priority, self._priority_min)

    def offered(self, priority: int) -> None:
        """Notes that a record of this priority waits, or is being appended."""
        if priority > self._priority_min:
            self.request()

    def request(self) -> None:
        self._is_due = True
        self._priority_min = sys.maxsize

    def take(self) -> bool:
        """Returns whether a recall has become due since the last call."""
        is_due, self._is_due = self._is_due, False
        return is_due
