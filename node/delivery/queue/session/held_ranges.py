"""Maps offsets to leases for a member of a Kafka share group, which settles records by offset.

A range includes both `first` and `last`. Functions that return `Steps` are generators, so that the
caller can pause.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from math import inf
from operator import itemgetter
from typing import NamedTuple

from node.base.work.steps import Steps
from node.delivery.queue.leader.settle_calls import add_extension, add_release
from node.partition.queues.update import SHARE_REJECTED
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire

_RANGES_PER_STEP = 1_000
# These read `first` and `last` of a HeldRange.
_FIRST = itemgetter(0)
_LAST = itemgetter(1)


class Disposal(Enum):
    """Specifies what a consumer does with records."""

    ACCEPT = auto()
    SKIP = auto()  # It has found no records at these offsets, and need not hold them.
    RELEASE = auto()
    REJECT = auto()
    RENEW = auto()
    UNSENT = auto()  # They did not fit into its response, so their delivery does not count.


class OffsetSettlement(NamedTuple):
    first: int
    last: int
    disposal: Disposal


class HeldRange(NamedTuple):
    """Describes consecutive records of one lease, which has certainly ended at running time
    `until`. Only the leader knows whether it has ended earlier."""

    first: int
    last: int
    lease_id: int
    until: float


Taken = list[tuple[HeldRange, Disposal]]


class HeldRanges:
    """Holds what one consumer has received from a partition and not settled.

    The ranges are sorted and disjoint. Calls must not overlap, except that `restore` may follow
    `take` at any time.
    """

    __slots__ = ("_earliest", "_ranges")

    def __init__(self) -> None:
        self._ranges: list[HeldRange] = []
        self._earliest = inf  # No range ends before this time.

    def __len__(self) -> int:
        return len(self._ranges)

    def __iter__(self) -> Iterator[HeldRange]:
        return iter(self._ranges)

    def add(self, held: HeldRange) -> None:
        """Adds a range in place of any earlier leases of its records."""
        start, end = self._span(held.first, held.last)
        ranges = self._ranges
        added = [held]
        # The outermost of the replaced ranges keep the parts that reach beyond the new one.
        if start < end and ranges[start].first < held.first:
            added.insert(0, ranges[start]._replace(last=held.first - 1))
        if start < end and ranges[end - 1].last > held.last:
            added.append(ranges[end - 1]._replace(first=held.last + 1))
        ranges[start:end] = added
        self._earliest = min(self._earliest, held.until)

    def restore(self, held: HeldRange) -> None:
        """Adds a range that was taken, unless a newer lease has some of its records."""
        start, end = self._span(held.first, held.last)
        if start == end:
            self.add(held)

    def expire(self, now: float) -> None:
        if now >= self._earliest:
            self._ranges = [held for held in self._ranges if held.until > now]
            self._earliest = min((held.until for held in self._ranges), default=inf)

    def take(self, settlements: Sequence[OffsetSettlement]) -> Steps[Taken | None]:
        """Removes and returns the ranges of ascending, disjoint settlements. If a record is not
        held, it removes nothing and returns None."""
        start, end = self._span(settlements[0].first, settlements[-1].last)
        pending = self._ranges[start:end][::-1]  # a stack, with the lowest offsets on top
        still_held = list[HeldRange]()
        taken = Taken()
        for count, (first, last, disposal) in enumerate(settlements, 1):
            unheld_records = last - first + 1
            while pending and pending[-1].first <= last:
                held_first, held_last, lease_id, until = pending.pop()
                # The part before the settlement stays, and the part after it may meet the next one.
                if held_first < first:
                    still_held.append(
                        HeldRange(held_first, min(held_last, first - 1), lease_id, until)
                    )
                if held_last > last:
                    pending.append(HeldRange(last + 1, held_last, lease_id, until))
                held_first = max(held_first, first)
                held_last = min(held_last, last)
                if held_first <= held_last:
                    taken.append((HeldRange(held_first, held_last, lease_id, until), disposal))
                    unheld_records -= held_last - held_first + 1
            if unheld_records and disposal is not Disposal.SKIP:
                return None
            if count % _RANGES_PER_STEP == 0:
                yield
        self._ranges[start:end] = still_held + pending[::-1]
        return taken

    def _span(self, first: int, last: int) -> tuple[int, int]:
        """Returns the slice of the ranges that have some of these offsets."""
        return bisect_left(self._ranges, first, key=_LAST), bisect_right(
            self._ranges, last, key=_FIRST
        )


def cut_from(delivery: wire.Delivery, end: int) -> list[OffsetSettlement]:
    """Removes the leased offsets from `end` on, and returns them."""
    cut = []
    for index in reversed(range(len(delivery.ranges))):
        leased = delivery.ranges[index]
        if leased.last >= end:
            cut.append(OffsetSettlement(max(leased.first, end), leased.last, Disposal.UNSENT))
            if leased.first < end:
                leased.last = end - 1
            else:
                del delivery.ranges[index]
    return cut


def settle_request(subscription_id: str, lease_ms: int, taken: Taken) -> Steps[own.SettleRequest]:
    """Builds the request that settles these ranges, in the columns of leader/settle_calls.py.
    `lease_ms` is the duration of renewals."""
    request = own.SettleRequest(subscription_id=subscription_id)
    for number, ((first, last, lease_id, _), disposal) in enumerate(taken, 1):
        count = last - first + 1
        if disposal in (Disposal.RELEASE, Disposal.UNSENT):
            add_release(request, lease_id, first, count, is_undelivered=disposal is Disposal.UNSENT)
        elif disposal is Disposal.REJECT:
            request.given_up.add(lease_id=lease_id, first=first, count=count, reason=SHARE_REJECTED)
        elif disposal is Disposal.RENEW:
            add_extension(request, lease_id, lease_ms, [(first, count)])
        else:
            request.settled.extend((lease_id, first, count))
        if number % _RANGES_PER_STEP == 0:
            yield
    return request
