"""Defines the *account* of a subscription: what became of its records in one partition.

An account counts the acknowledged records, and by cause those that the broker removed. Its history
keeps the offsets of the latest removals, so that a user can ask why a record was not delivered.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from node.partition.state import SegmentReader

RANGES_KEPT = 100

Range = tuple[int, int]  # the first and the end offset

# An Account's numbers, its count of totals, and whether it is pooled.
_HEAD = struct.Struct("<Q?qQQQQB?")
_TOTAL = struct.Struct("<B?QQ")  # a key and a value of Totals
_HISTORY = struct.Struct("<QH")  # `complete_from`, and how many ranges follow
_RANGE = struct.Struct("<QQB?QQ")  # a RemovedRange


class Cause(IntEnum):
    """Mirrors quorumq.v1.RemovalCause."""

    UNSPECIFIED = 0
    TTL = 1
    LENGTH_LIMIT = 2
    DELIVERY_LIMIT = 3
    REJECTION = 4
    RETENTION = 5
    PURGE = 6
    SEEK = 7
    CANCELLATION = 8
    DAMAGE = 9
    COMPACTION = 10
    REDRIVE = 11


# A newer record of the same key, or a copy in another queue, takes the place of such a record.
HARMLESS_CAUSES = (Cause.COMPACTION, Cause.REDRIVE)

# Maps a cause, and whether the records became dead letters, to their number and the latest time.
Totals = Mapping[tuple[Cause, bool], tuple[int, int]]


def with_total(
    totals: Totals | None, cause: Cause, is_dead_letter: bool, records: int, at_ms: int
) -> Totals:
    """Returns the totals with more records, or with fewer if their number is negative."""
    changed = dict(totals or {})
    before, _ = changed.pop((cause, is_dead_letter), (0, 0))
    if before + records > 0:
        changed[cause, is_dead_letter] = before + records, at_ms
    return changed


class RemovedRange(NamedTuple):
    """Describes the offsets from `first` to `end`, which left between two wall times."""

    first: int
    end: int
    cause: Cause
    is_dead_letter: bool
    first_at_ms: int
    last_at_ms: int


class RemovalHistory(NamedTuple):
    """Lists the last RANGES_KEPT ranges of removed offsets, oldest first. It has every removal of
    an offset from `complete_from` on."""

    complete_from: int = 0
    removals: tuple[RemovedRange, ...] = ()

    def find(self, offset: int) -> RemovedRange | None:
        """Returns the earliest range with the offset, since later ones may span removed records."""
        return next(
            (removed for removed in self.removals if removed.first <= offset < removed.end), None
        )

    def added(
        self, ranges: Iterable[Range], end: int, cause: Cause, is_dead_letter: bool, at_ms: int
    ) -> RemovalHistory:
        """Returns the history with further sorted ranges, which lie below `end`. If there are too
        many to keep, it stops reading them, and is complete only from `end` on."""
        removals = list(self.removals)
        new = list(islice(ranges, RANGES_KEPT + 1))
        for first, stop in new:
            start = first
            first_at_ms = at_ms
            if removals:
                last = removals[-1]
                is_alike = last.cause == cause and last.is_dead_letter == is_dead_letter
                if is_alike and last.end == first:  # The new range absorbs the last one.
                    removals.pop()
                    start = last.first
                    first_at_ms = last.first_at_ms
            removals.append(RemovedRange(start, stop, cause, is_dead_letter, first_at_ms, at_ms))
        complete_from = max(self.complete_from, end if len(new) > RANGES_KEPT else 0)
        return _bounded(complete_from, removals)

    def without(self, first: int, end: int) -> RemovalHistory:
        """Forgets the offsets from `first` to `end`, which no longer count as removed."""
        removals = []
        for removed in self.removals:
            if removed.first < first:
                removals.append(removed if removed.end <= first else removed._replace(end=first))
            if removed.end > end:
                removals.append(removed if removed.first >= end else removed._replace(first=end))
        # Nothing in the range is removed now, so the complete part may extend down across it.
        joins_complete_part = first < self.complete_from <= end
        return _bounded(first if joins_complete_part else self.complete_from, removals)

    def encode(self) -> bytes:
        head = _HISTORY.pack(self.complete_from, len(self.removals))
        return head + b"".join([_RANGE.pack(*removed) for removed in self.removals])


NO_REMOVALS = RemovalHistory()


def _bounded(complete_from: int, removals: list[RemovedRange]) -> RemovalHistory:
    """Returns a history of the newest RANGES_KEPT ranges, which is complete only above the
    others."""
    for forgotten in removals[:-RANGES_KEPT]:
        complete_from = max(complete_from, forgotten.end)
    return RemovalHistory(complete_from, tuple(removals[-RANGES_KEPT:]))


def read_history(reader: SegmentReader) -> RemovalHistory:
    complete_from, count = reader.numbers(_HISTORY)
    rows = [reader.numbers(_RANGE) for _ in range(count)]
    removals = tuple(
        RemovedRange(first, end, Cause(cause), *rest) for first, end, cause, *rest in rows
    )
    return RemovalHistory(complete_from, removals)


@dataclass(slots=True)
class Account:
    """Counts the records that have left a subscription since wall time `since_ms`.

    Received records are not counted, so that an append need not visit every subscription. They are
    the partition's `arrived_records`, less `arrived_before` and `filtered`, plus `replayed`.

    A stream's `acknowledged` covers the offsets below `counted_below`, which catches up with its
    position only before a removal or a move back.

    Abandoned streams all lose the same records, so one shared account, the *pool*, counts for them.
    `pooled_at` is the pool as it was when this stream joined it (see AccountTable).

    The values of all fields are replaced, never modified, so a shallow copy is enough.
    """

    since_ms: int
    began_late: bool  # The subscription is older than its account.
    arrived_before: int  # records of the partition that precede the account
    acknowledged: int = 0
    replayed: int = 0  # received again after a move back
    filtered: int = 0  # not meant for this subscription
    counted_below: int = 0
    totals: Totals | None = None
    history: RemovalHistory = NO_REMOVALS
    pooled_at: Account | None = None

    def copy(self) -> Account:
        return Account(*_field_values(self))

    def acknowledge_removed(self, offset: int) -> None:
        """Corrects the removal of a record that had reached its consumer nevertheless."""
        removed = self.history.find(offset)
        if removed is None or removed.is_dead_letter or not self.totals:
            return
        if (total := self.totals.get((removed.cause, False))) is not None:
            _, latest_ms = total
            self.totals = with_total(self.totals, removed.cause, False, -1, latest_ms)
            self.history = self.history.without(offset, offset + 1)
            self.acknowledged += 1

    def encode(self) -> bytes:
        totals = sorted((self.totals or {}).items())
        start = self.since_ms, self.began_late, self.arrived_before
        counts = self.acknowledged, self.replayed, self.filtered
        pool = b"" if self.pooled_at is None else self.pooled_at.encode()
        parts = [_HEAD.pack(*start, *counts, self.counted_below, len(totals), bool(pool))]
        parts += [_TOTAL.pack(*key, *total) for key, total in totals]
        return b"".join(parts) + self.history.encode() + pool


_field_values = attrgetter(*Account.__match_args__)  # in the order of the constructor's arguments


def read_account(reader: SegmentReader) -> Account:
    """Reverses `Account.encode`. Raises UnknownFormat."""
    *leading_fields, total_count, is_pooled = reader.numbers(_HEAD)
    account = Account(*leading_fields)
    for _ in range(total_count):
        cause, *total = reader.numbers(_TOTAL)
        account.totals = with_total(account.totals, Cause(cause), *total)
    account.history = read_history(reader)
    if is_pooled:
        account.pooled_at = read_account(reader)
    return account
