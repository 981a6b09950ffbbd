"""Describes a request to settle records, and the batch of such requests that one update records.

Settlements travel in *columns*: flat lists of integers, in which each entry takes several values. A
count of 0 stands for all records that remain in the lease.

    settled          lease id, first offset, count
    returned         lease id, first offset, count, 1 for a failed attempt, delay or due time
    extended         lease id, duration
    extended_ranges  entry of `extended`, first offset, count

`undelivered`, `interrupted` and `reasons` refer to entries of `returned` by their position.
`given_up` is an ordinary list of objects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.partition.queues.columns import entries_of
from node.partition.queues.update import EXPIRE_NOW, GiveUp
from node.v1 import consume_pb2 as pb

# The number of values in one entry of each column.
_SETTLED_WIDTH = 3
RETURNED_WIDTH = 5
EXTENDED_WIDTH = 2
RANGE_WIDTH = 3
# Positions in an entry. `column[position::width]` has that value of every entry.
_LEASE_ID = 0
_DURATION = 1
_COUNT = 2
HAS_FAILED = 3
DELAY = 4


class AckTerms(NamedTuple):
    """What a consumer's node allows the leader to do with an acknowledgement."""

    renews_credit: bool  # The consumer may receive as many records as it settles.
    may_defer: bool  # Nobody waits for the result.


@dataclass(slots=True, eq=False)
class SettleCall:
    """Holds a request until its `result` is set to one outcome byte per settlement, in the order of
    the request's columns. `renews` is the consumer whose credit its settlements renew."""

    request: pb.SettleRequest
    result: asyncio.Future[bytes]
    renews: AttachedConsumer | None
    outcomes: bytearray = field(default_factory=bytearray)
    counts: tuple[int, int, int, int] = field(init=False)  # the settlements in each column

    def __post_init__(self) -> None:
        request = self.request
        self.counts = (
            len(request.settled) // _SETTLED_WIDTH,
            len(request.returned) // RETURNED_WIDTH,
            len(request.given_up),
            len(request.extended) // EXTENDED_WIDTH,
        )

    @property
    def has_whole_leases(self) -> bool:
        """Whether a settlement covers all records that remain in a lease."""
        request = self.request
        _, returned, given_up, _ = self.counts
        if not (returned or given_up):
            return 0 in request.settled[_COUNT::_SETTLED_WIDTH]
        is_in_columns = (
            0 in request.settled[_COUNT::_SETTLED_WIDTH]
            or 0 in request.returned[_COUNT::RETURNED_WIDTH]
        )
        return is_in_columns or any(not give_up.count for give_up in request.given_up)

    def ended_ranges(self) -> list[int]:
        """Returns all records that leave their leases, in the form of a `settled` column."""
        request = self.request
        column = request.settled[:]
        for lease_id, first, count, _, _ in entries_of(request.returned[:], width=RETURNED_WIDTH):
            column += (lease_id, first, count)
        for give_up in request.given_up:
            column += (give_up.lease_id, give_up.first, give_up.count)
        return column

    def leases(self) -> set[int]:
        request = self.request
        given_up = (give_up.lease_id for give_up in request.given_up)
        return {
            *request.settled[_LEASE_ID::_SETTLED_WIDTH],
            *request.returned[_LEASE_ID::RETURNED_WIDTH],
            *given_up,
        }


class Reclaim(NamedTuple):
    """Describes an entry of `extended` that comes after its record has expired."""

    entry: int
    lease_id: int
    offset: int
    row_id: int  # 0 if the expiry has made the record a dead letter


@dataclass(slots=True)
class SettlementBatch:
    """Holds the settlement columns of a QueueUpdate, and what the scheduler must know about
    them."""

    settled: list[int] = field(default_factory=list)
    returned: list[int] = field(default_factory=list)
    reasons: list[tuple[int, str]] = field(default_factory=list)
    given_up: list[GiveUp] = field(default_factory=list)
    extended: list[int] = field(default_factory=list)
    extended_ranges: list[int] = field(default_factory=list)
    undelivered: list[int] = field(default_factory=list)
    interrupted: list[int] = field(default_factory=list)
    reclaims: list[int] = field(default_factory=list)  # entries of `extended` that ask to reclaim
    reclaimed: Sequence[Reclaim] = ()  # those of them whose record has expired
    late_acks: dict[int, int] | None = None  # acknowledged bits by waiting row
    renewals: list[tuple[AttachedConsumer, Sequence[int]]] = field(default_factory=list)
    # Those of calls that requeue records. They apply only if the update leases these again.
    requeue_renewals: Sequence[tuple[AttachedConsumer, Sequence[int]]] = ()

    @classmethod
    def of(cls, calls: Iterable[SettleCall]) -> SettlementBatch:
        """Concatenates the calls' columns. A call renews credit only in its first batch."""
        batch = cls()
        for call in calls:
            if (consumer := call.renews) is not None:
                call.renews = None
                _, returned, given_up, _ = call.counts
                ended = call.ended_ranges() if returned or given_up else call.request.settled
                if returned:
                    batch.requeue_renewals = (*batch.requeue_renewals, (consumer, ended))
                else:
                    batch.renewals.append((consumer, ended))
            batch.add(call.request)
        return batch

    def add(self, request: pb.SettleRequest) -> None:
        """Appends the request's columns, and renumbers the references to their entries."""
        returned_before = len(self.returned) // RETURNED_WIDTH
        self.settled += request.settled[:]  # A slice is much faster than iterating.
        if request.returned:
            self.returned += request.returned
            self.reasons += [(returned_before + one.entry, one.reason) for one in request.reasons]
            self.undelivered += [returned_before + entry for entry in request.undelivered]
            if request.is_interrupted:
                failures = enumerate(request.returned[HAS_FAILED::RETURNED_WIDTH], returned_before)
                self.interrupted += [entry for entry, has_failed in failures if not has_failed]
        for give_up in request.given_up[:]:
            self.given_up.append(
                GiveUp(
                    give_up.lease_id, give_up.first, give_up.count, give_up.reason, give_up.headers
                )
            )
        if request.extended_ranges:
            ranges = list(request.extended_ranges)
            ranges[::RANGE_WIDTH] = [
                len(self.extended) // EXTENDED_WIDTH + entry for entry in ranges[::RANGE_WIDTH]
            ]
            self.extended_ranges += ranges
        if request.reclaims:
            self.reclaims += [
                len(self.extended) // EXTENDED_WIDTH + entry for entry in request.reclaims
            ]
        self.extended += request.extended[:]

    @property
    def requeues(self) -> bool:
        """Whether records may return from their leases to the queue."""
        return bool(self.returned or EXPIRE_NOW in self.extended[_DURATION::EXTENDED_WIDTH])

    def leases(self) -> set[int]:
        given_up = (give_up.lease_id for give_up in self.given_up)
        return {
            *self.settled[_LEASE_ID::_SETTLED_WIDTH],
            *self.returned[_LEASE_ID::RETURNED_WIDTH],
            *given_up,
            *self.extended[_LEASE_ID::EXTENDED_WIDTH],
        }


def add_release(
    request: pb.SettleRequest,
    lease_id: int,
    first: int,
    count: int,
    *,
    has_failed: bool = False,
    is_undelivered: bool = False,
    delay_ms: int = 0,
) -> None:
    """Adds an entry to `returned`. Without a `delay_ms`, it leaves the delay to the queue."""
    if is_undelivered:
        request.undelivered.append(len(request.returned) // RETURNED_WIDTH)
    request.returned.extend((lease_id, first, count, int(has_failed), delay_ms and delay_ms + 1))


def add_extension(
    request: pb.SettleRequest, lease_id: int, lease_ms: int, ranges: Iterable[tuple[int, int]]
) -> None:
    """Extends these ranges, each a first offset and a count, or without any the whole lease."""
    entry = len(request.extended) // EXTENDED_WIDTH
    for first, count in ranges:
        request.extended_ranges.extend((entry, first, count))
    request.extended.extend((lease_id, lease_ms))


def release_request(
    lease_ids: Iterable[int], *, is_undelivered: bool = False, is_interrupted: bool = False
) -> pb.SettleRequest:
    """Returns a request that releases whole leases. If they are undelivered, no delivery is
    counted, and if their consumer was interrupted, no failed attempt."""
    # Each entry covers the whole lease, with neither a failed attempt nor a delay.
    returned = [value for lease_id in lease_ids for value in (lease_id, 0, 0, 0, 0)]
    undelivered = range(len(returned) // RETURNED_WIDTH if is_undelivered else 0)
    return pb.SettleRequest(
        returned=returned, undelivered=undelivered, is_interrupted=is_interrupted
    )
