"""Accounts for a consumer's window across the leaders of its partitions.

The *window* limits the records and bytes that a consumer may hold. Each part of it is *held* by the
consumer, *unused* credit at a leader, or *free*.

A leader may grant records up to its credit without asking. The unused credit of all leaders plus
the records that the consumer holds never exceeds the window. Recalled credit becomes free only
when the leader answers, because records may already be on their way.

Credit is counted in records, and each record brings its part of the free bytes. If large records
use up the bytes first, the remaining records become free.

A leader may ask for an *isolation*, a window of one record, before it delivers a *suspect*: a
record that may have crashed its last consumer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from node.v1 import consume_pb2 as pb


@dataclass(slots=True)
class PartitionCredit:
    """The credit of one partition.

    Both sides exchange running totals: an Allow has all that the leader may give, and a report all
    that it has given. The difference is the unused credit, and a lower total recalls some of it.
    """

    state: pb.ConsumerState  # the leader's last report
    records: int = 0  # allowed in total
    size: int = 0  # bytes allowed in total
    number: int = 0  # of the latest Allow
    is_recalling: bool = False  # The leader has yet to answer a recall. No Allow is sent meanwhile.
    unused_records: int = 0
    unused_size: int = 0
    confirmed_isolation: int = 0  # the latest of the leader's numbered isolations that is confirmed

    def set_totals(self, records: int, size: int) -> None:
        self.records = records
        self.size = size
        self.unused_records = records - self.state.given_records
        self.unused_size = size - self.state.given_bytes
        if self.unused_records <= 0 or self.unused_size <= 0:
            # A leader needs both records and bytes, so the rest of either is of no use.
            self.unused_records = 0
            self.unused_size = 0


@dataclass(eq=False)
class CreditWindow:
    """Sends and recalls credit within `records` and `size`, which may change at any time.

    `credits` has the partitions whose current leader has reported. A resumed session `may_hold`
    records of some partitions; nothing is free until their leaders have reported how many.
    """

    records: int
    size: int
    send: Callable[[pb.Allow], None]
    may_hold: Iterable[int] = ()

    def __post_init__(self) -> None:
        self.credits: dict[int, PartitionCredit] = {}
        self._isolations = 0  # leaders that have reduced the window to one record
        self._unreported = set(self.may_hold)
        self._lost: dict[int, PartitionCredit] = {}  # see `leader_lost`
        # These are sums over `credits` and `_lost`. To change a credit, subtract it with `_count`,
        # and add it again afterwards.
        self._held_records = 0
        self._held_size = 0
        self._unused_records = 0
        self._unused_size = 0

    @property
    def free_records(self) -> int:
        """Returns the credit that no leader has. It is negative after the window has shrunk."""
        limit = min(1, self.records) if self._isolations else self.records
        records = limit - self._held_records - self._unused_records
        has_bytes = self.size > self._held_size + self._unused_size
        if has_bytes and not self._unreported:
            return records
        return min(records, 0)  # Nothing is free, but an excess still shows.

    @property
    def has_room(self) -> bool:
        """Returns whether any credit is free or unused."""
        return self._unused_records > 0 or self.free_records > 0

    @property
    def may_be_exceeded(self) -> bool:
        return bool(self._unreported) or self.free_records < 0 or self._held_size > self.size

    def resize(self, records: int, size: int) -> None:
        """Changes the window. A `size` of 0 keeps the limit on bytes."""
        self.records = records
        self.size = size or self.size

    def update(self, state: pb.ConsumerState) -> int:
        """Applies a leader's report, and returns how many records were settled since its last."""
        credit = self.credits.get(state.partition)
        if credit is None:
            self.forget(state.partition)  # The report replaces what was reserved for the partition.
            credit = self.credits[state.partition] = PartitionCredit(state)
        else:
            self._count(credit, -1)
        previous = credit.state
        credit.state = state
        if state.allow_number == credit.number:  # The leader has seen the latest Allow.
            credit.is_recalling = False
            credit.set_totals(state.allowed_records, state.allowed_bytes)
        else:  # The totals stand, but the leader may have used more of them.
            credit.set_totals(credit.records, credit.size)
        self._count(credit, 1)
        granted = state.given_records - previous.given_records
        return previous.held_records + granted - state.held_records

    def leader_lost(self, partition: int) -> None:
        """Keeps counting what the leader may have granted, until its successor reports."""
        if (credit := self.credits.pop(partition, None)) is not None:
            self._lost[partition] = credit

    def forget(self, partition: int) -> None:
        """Stops reserving room for a partition without a leader."""
        self._unreported.discard(partition)
        if (credit := self._lost.pop(partition, None)) is not None:
            self._count(credit, -1)

    def allow(self, partition: int, records: int) -> int:
        """Sends up to `records` of free credit to a leader, and returns how much was sent."""
        credit = self.credits[partition]
        free_records = self.free_records
        records = min(records, free_records)
        if records <= 0 or credit.is_recalling:
            return 0
        free_size = self.size - self._held_size - self._unused_size
        size = max(1, free_size * records // free_records)
        self._count(credit, -1)
        credit.set_totals(
            credit.state.given_records + credit.unused_records + records,
            credit.state.given_bytes + credit.unused_size + size,
        )
        self._count(credit, 1)
        if credit.state.backlog == pb.BACKLOG_STATE_STARVED:
            credit.state.backlog = pb.BACKLOG_STATE_UNSPECIFIED  # until the leader reports again
        self._send_totals(credit, credit.records, credit.size)
        return records

    def recall(self, partition: int, records: int) -> int:
        """Asks a leader to return up to `records` of credit, and returns how much was asked for."""
        credit = self.credits[partition]
        records = min(records, credit.unused_records)
        if records <= 0 or credit.is_recalling:
            return 0
        credit.is_recalling = True
        size = -(-credit.unused_size * records // credit.unused_records)  # their part, rounded up
        self._send_totals(credit, credit.records - records, credit.size - size)
        return records

    def confirm_isolation(self) -> None:
        """Notifies the leaders that asked for a window of one record, once it is in effect."""
        if not self._isolations or self._unreported or self.free_records < 0:
            return
        for credit in self.credits.values():
            if credit.state.isolation > credit.confirmed_isolation and not credit.is_recalling:
                credit.confirmed_isolation = credit.state.isolation
                self._send_totals(credit, credit.records, credit.size)

    def volunteer(self, partition: int) -> bool:
        """Asks a leader for a suspect if the consumer holds nothing, and returns whether it did."""
        credit = self.credits[partition]
        if self._held_records or credit.state.isolation or credit.is_recalling:
            return False
        self._send_totals(credit, credit.records, credit.size, volunteers=True)
        return True

    def _send_totals(
        self, credit: PartitionCredit, records: int, size: int, *, volunteers: bool = False
    ) -> None:
        credit.number += 1
        allow = pb.Allow(
            partition=credit.state.partition,
            records=records,
            bytes=size,
            number=credit.number,
            isolation=credit.confirmed_isolation,
            volunteers=volunteers,
        )
        self.send(allow)

    def _count(self, credit: PartitionCredit, sign: int) -> None:
        """Adds a partition's amounts to the window's sums, or subtracts them if `sign` is -1."""
        self._held_records += sign * credit.state.held_records
        if credit.state.isolation:
            self._isolations += sign
        self._held_size += sign * credit.state.held_bytes
        self._unused_records += sign * credit.unused_records
        self._unused_size += sign * credit.unused_size
