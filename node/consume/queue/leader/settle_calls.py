"""Settlements on their way into the log, by the turns of a queue's leader, and their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from node.partition.queue_turn import EXPIRE_NOW, GiveUp
from node.v1 import consume_pb2 as pb

_SETTLEMENTS_AT_ONCE = 10_000  # take each replica 20 ms


@dataclass(slots=True, eq=False)
class SettleCall:
    """`answer`: the outcomes, a byte each, in the order of the request's columns."""

    request: pb.SettleRequest
    answer: asyncio.Future[bytes]
    outcomes: bytearray = field(default_factory=bytearray)

    @property
    def has_whole_leases(self) -> bool:
        """Something is said of all that a lease still holds."""
        request = self.request
        is_in_columns = 0 in request.settled[2::3] or 0 in request.returned[2::5]
        return is_in_columns or any(not one.count for one in request.given_up)

    def leases(self) -> set[int]:
        request = self.request
        given_up = (one.lease_id for one in request.given_up)
        return {*request.settled[::3], *request.returned[::5], *given_up}

    def counts(self) -> tuple[int, int, int, int]:
        request = self.request
        return (
            len(request.settled) // 3,
            len(request.returned) // 5,
            len(request.given_up),
            len(request.extended) // 2,
        )


@dataclass(slots=True)
class SettlementBatch:
    """Columns of a QueueTurn."""

    settled: list[int] = field(default_factory=list)
    returned: list[int] = field(default_factory=list)
    reasons: list[tuple[int, str]] = field(default_factory=list)
    given_up: list[GiveUp] = field(default_factory=list)
    extended: list[int] = field(default_factory=list)
    extended_ranges: list[int] = field(default_factory=list)
    undelivered: list[int] = field(default_factory=list)
    reclaims: list[int] = field(default_factory=list)  # numbers of entries in `extended`

    @property
    def requeues(self) -> bool:
        """Whether records may leave their leases without being acknowledged."""
        return bool(self.returned or self.given_up or EXPIRE_NOW in self.extended[1::2])

    def leases(self) -> set[int]:
        given_up = (one.lease_id for one in self.given_up)
        return {*self.settled[::3], *self.returned[::5], *given_up, *self.extended[::2]}


class SettleCalls:
    """Those that wait for a turn, and those that are in the one under way."""

    def __init__(self) -> None:
        self.waiting: list[SettleCall] = []
        self.under_way: Sequence[SettleCall] = ()

    def begin_turn(self) -> None:
        """As many as one command may have; the others come with the next one. A command carries out
        one column after the other: what is said of a whole lease must not come before what was said
        of its records earlier."""
        count = settlements = 0
        has_whole_leases = any(call.has_whole_leases for call in self.waiting)
        leases: set[int] = set()
        while count < len(self.waiting) and settlements < _SETTLEMENTS_AT_ONCE:
            if has_whole_leases:
                named = self.waiting[count].leases()
                if not leases.isdisjoint(named):
                    break
                leases |= named
            settlements += sum(self.waiting[count].counts())
            settlements += len(self.waiting[count].request.extended_ranges) // 3
            count += 1
        self.under_way, self.waiting = self.waiting[:count], self.waiting[count:]

    def said(self, with_due_times: Callable[[Sequence[int]], list[int]]) -> SettlementBatch:
        """What the turn under way has to record; see retry_times.py."""
        said = SettlementBatch()
        for request in (call.request for call in self.under_way):
            before = len(said.returned) // 5
            said.settled += request.settled
            said.returned += with_due_times(request.returned)
            said.reasons += [(before + told.entry, told.reason) for told in request.reasons]
            said.undelivered += [before + entry for entry in request.undelivered]
            said.given_up += [
                GiveUp(one.lease_id, one.first, one.count, one.reason, one.headers)
                for one in request.given_up
            ]
            if request.extended_ranges:
                ranges = list(request.extended_ranges)
                ranges[::3] = [len(said.extended) // 2 + entry for entry in ranges[::3]]
                said.extended_ranges += ranges
            if request.reclaims:
                said.reclaims += [len(said.extended) // 2 + entry for entry in request.reclaims]
            said.extended += request.extended
        return said

    def turn_ended(self, outcomes: bytes) -> Sequence[SettleCall]:
        """It is applied: they are answered. One without outcomes asked for nothing but to know what
        was before."""
        calls, self.under_way = self.under_way, ()
        at = 0
        for kind in range(4) if outcomes else ():
            for call in calls:
                end = at + call.counts()[kind]
                call.outcomes += outcomes[at:end]
                at = end
        for call in calls:
            if not call.answer.done():
                call.answer.set_result(bytes(call.outcomes))
        return calls

    def turn_failed(self) -> None:
        """They come with the next one."""
        self.waiting = [*self.under_way, *self.waiting]
        self.under_way = ()

    def end(self, error: Exception) -> None:
        for call in (*self.under_way, *self.waiting):
            if not call.answer.done():
                call.answer.set_exception(error)
        self.under_way, self.waiting = (), []
