"""Matches the supply that leaders report with the consumers and long polls of one node.

A consumer's *credit* is the number of records that a leader may lease to it. Each partition's
leader reports its *supply*, the records that wait only for credit. The pool *offers* these to a
waiter, which *claims* some by sending credit or a pull there. A *suspect* is a record that may have
crashed a consumer, and goes only to one that holds nothing else.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import count
from typing import Protocol

from node.v1 import consume_pb2 as pb

# While priorities differ, one turn in this many goes to a lower one, so that none starves.
LOW_PRIORITY_EVERY = 8
# Credit stays at a partition for about this many acknowledgements while others have records too.
_RENEWALS_PER_PARTITION = 8

_GroupKey = tuple[int, frozenset[int]]  # consumer priority, partitions


class Waiter(Protocol):
    """Represents a consumer with room in its window, or a long poll."""

    session_id: str
    priority: int
    partitions: frozenset[int]
    is_selective: bool  # It has a selector, so the reports say nothing about its records.

    def offer(self, partition: int, records: int, ways: int) -> int:
        """Directs credit to records of a partition, which is one of `ways` equally urgent ones.

        Returns for how many records it does so. It may call no method of the pool that dispatches.
        """

    def offer_suspect(self, partition: int) -> bool:
        """Asks for a suspect of the partition if it holds nothing, and returns whether it did."""


@dataclass(slots=True)
class _PartitionSupply:
    """Holds a report, and how many of its records no credit has been sent for."""

    report: pb.SupplyReport
    unclaimed: int
    served_in_turn: int  # the pool's `_turn` when the partition last received credit

    def is_for(self, waiter: Waiter) -> bool:
        return (
            self.report.partition in waiter.partitions
            and not waiter.is_selective
            and waiter.priority >= self.report.consumer_priority_min
            and self.report.session_id in ("", waiter.session_id)
        )


class DemandPool:
    """Pools the demand for one subscription on one node.

    Each reported record is offered to one waiter: higher priorities first, then the one that has
    waited longest. Reports are only hints. The windows bound what is leased, so a stale report
    costs no more than a wasted move of credit. After `on_claim` the owner must soon call
    `expire_claims`, since a waiter may vanish before its credit arrives.
    """

    def __init__(self, on_claim: Callable[[], None]) -> None:
        self.reporting: set[int] = set()  # partitions whose leaders send reports
        self.report_lost = asyncio.Event()  # wakes its waiters when `reporting` shrinks
        self._on_claim = on_claim
        self._supplies: dict[int, _PartitionSupply] = {}  # only partitions with records
        self._suspects: dict[int, pb.SupplyReport] = {}  # only partitions with suspects
        # Grouping keeps waiters for other partitions out of the search.
        self._groups: dict[_GroupKey, OrderedDict[Waiter, None]] = {}
        self._keys: dict[Waiter, _GroupKey] = {}
        self._by_session: dict[str, dict[Waiter, None]] = {}
        # Waiters whose whole credit is at partitions with records. They return when that changes.
        self._committed: dict[Waiter, None] = {}
        self._turn = 0  # It counts the times that any partition was served.
        self._urgent_turns = 0  # in a row, while partitions of a lower priority had records
        self.positions = count()  # gives each consumer a different first partition for idle credit

    # --- supply ----------------------------------------------------------------------------------

    def report(self, report: pb.SupplyReport) -> None:
        self.reporting.add(report.partition)
        before = self._supplies.pop(report.partition, None)
        if report.records:
            turn = before.served_in_turn if before else self._turn
            self._supplies[report.partition] = _PartitionSupply(report, report.records, turn)
        self._suspects.pop(report.partition, None)
        if report.suspects:
            self._suspects[report.partition] = report
            self._on_claim()
        for waiter in list(self._committed):
            self._enqueue(waiter)
        self._dispatch()

    def leader_lost(self, partition: int) -> None:
        self.report(pb.SupplyReport(partition=partition))
        self.reporting.discard(partition)
        self.report_lost.set()
        self.report_lost.clear()

    def is_drained(self, partitions: Iterable[int]) -> bool:
        """Returns whether the leaders of all these partitions report that they have no records."""
        return all(
            partition in self.reporting and partition not in self._supplies
            for partition in partitions
        )

    def unclaimed(self, partition: int) -> int:
        """Returns how many records are on offer in a partition that has some."""
        return self._supplies[partition].unclaimed

    def has_supply(self, partition: int, waiter: Waiter) -> bool:
        supply = self._supplies.get(partition)
        return supply is not None and supply.is_for(waiter)

    def has_any_supply(self, waiter: Waiter) -> bool:
        supplies = self._supplies.values()
        return bool(supplies) and any(supply.is_for(waiter) for supply in supplies)

    def is_reserved_for_others(self, session_id: str) -> bool:
        supplies = self._supplies.values()
        return bool(supplies) and all(
            supply.report.session_id not in ("", session_id) for supply in supplies
        )

    def release_claim(self, partition: int, records: int) -> None:
        """Offers records again for which a waiter could not provide credit after all."""
        if (supply := self._supplies.get(partition)) is not None:
            supply.unclaimed = min(supply.report.records, supply.unclaimed + records)
            self._dispatch()

    def expire_claims(self) -> None:
        for supply in self._supplies.values():
            supply.unclaimed = supply.report.records
        self._dispatch()
        if self._suspects:
            self._offer_suspects()
            self._on_claim()

    def _offer_suspects(self) -> None:
        """Offers each suspect to a waiter that has nothing else to do.

        Leaders choose consumers for suspects themselves, but cannot see which ones are idle in all
        partitions. The search visits every waiter, so it runs only when claims expire.
        """
        unoffered = {partition: report.suspects for partition, report in self._suspects.items()}
        for waiter in sorted(self._keys, key=lambda waiter: -waiter.priority):
            if any(supply.is_for(waiter) for supply in self._supplies.values()):
                continue
            for partition, report in self._suspects.items():
                if (
                    unoffered[partition]
                    and partition in waiter.partitions
                    and report.session_id in ("", waiter.session_id)
                    and waiter.offer_suspect(partition)
                ):
                    unoffered[partition] -= 1
                    break

    # --- demand ----------------------------------------------------------------------------------

    def add(self, waiter: Waiter) -> None:
        """Queues the waiter, or lets it keep its place, and offers unclaimed records."""
        self._enqueue(waiter)
        self._dispatch()

    def remove(self, waiter: Waiter) -> None:
        self._committed.pop(waiter, None)
        if (key := self._keys.pop(waiter, None)) is None:
            return
        del self._groups[key][waiter]
        if not self._groups[key]:
            del self._groups[key]
        del self._by_session[waiter.session_id][waiter]
        if not self._by_session[waiter.session_id]:
            del self._by_session[waiter.session_id]

    def renew(self, waiter: Waiter, partition: int, *, held: int, window: int) -> bool:
        """Returns whether credit freed at a partition stays there, which counts as its turn.

        It moves if another partition is more urgent or has waited too long, or if the `held`
        records are more than this partition's share of the `window`.
        """
        if not self._supplies:
            return True
        own = self._supplies.get(partition)
        rivals = [one for one in self._supplies.values() if one is not own and one.is_for(waiter)]
        if own is None:
            return not any(rival.unclaimed for rival in rivals)
        if rivals:
            equally_urgent = [
                rival for rival in rivals if rival.report.priority == own.report.priority
            ]
            overdue_turn = self._turn - _RENEWALS_PER_PARTITION * len(equally_urgent)
            even_share = -(-window // (len(equally_urgent) + 1))  # rounded up
            if (
                any(rival.report.priority > own.report.priority for rival in rivals)
                or any(rival.served_in_turn <= overdue_turn for rival in equally_urgent)
                or held > even_share
            ):
                return False
            if len(equally_urgent) < len(rivals):  # It overtakes a less urgent partition.
                if self._urgent_turns >= LOW_PRIORITY_EVERY - 1:
                    return False
                self._urgent_turns += 1
        self._turn += 1
        own.served_in_turn = self._turn
        return True

    def _enqueue(self, waiter: Waiter) -> None:
        key = waiter.priority, waiter.partitions
        if self._keys.get(waiter) != key and not waiter.is_selective:
            self.remove(waiter)
            self._keys[waiter] = key
            self._groups.setdefault(key, OrderedDict())[waiter] = None
            self._by_session.setdefault(waiter.session_id, {})[waiter] = None

    def _dispatch(self) -> None:
        """Offers unclaimed records: first to the session that they are reserved for, if any, and
        then to the waiters by priority."""
        if not self._supplies:
            return
        for supply in self._supplies.values():
            for waiter in list(self._by_session.get(supply.report.session_id, ())):
                # Each offer uses up supply or removes the waiter, so these loops end.
                while waiter in self._keys and self._offer(waiter, among=1):
                    pass
        for key in sorted(self._groups, key=lambda key: -key[0]):
            group = self._groups[key]
            turn = self._turn
            while group and self._offer(next(iter(group)), among=len(group)):
                pass
            if group and turn != self._turn:  # groups of one priority take turns at being first
                self._groups[key] = self._groups.pop(key)

    def _offer(self, waiter: Waiter, *, among: int) -> bool:
        """Offers the waiter its share of the best supply, which is divided `among` so many waiters.
        Returns False if there is no supply for it."""
        supplies = [one for one in self._supplies.values() if one.unclaimed and one.is_for(waiter)]
        if not supplies:
            return False
        top_priority = max(supply.report.priority for supply in supplies)
        less_urgent = [supply for supply in supplies if supply.report.priority < top_priority]
        serves_lower = bool(less_urgent) and self._urgent_turns >= LOW_PRIORITY_EVERY - 1
        choices = (
            less_urgent
            if serves_lower
            else [one for one in supplies if one.report.priority == top_priority]
        )
        supply = min(choices, key=lambda one: one.served_in_turn)
        self._groups[self._keys[waiter]].move_to_end(waiter)
        even_share = -(-supply.report.records // among)  # rounded up
        share = min(supply.unclaimed, even_share)
        ways = LOW_PRIORITY_EVERY if serves_lower else len(choices)
        if claimed := waiter.offer(supply.report.partition, share, ways):
            supply.unclaimed = max(0, supply.unclaimed - claimed)
            self._turn += 1
            supply.served_in_turn = self._turn
            if serves_lower:
                self._urgent_turns = 0
            elif less_urgent:
                self._urgent_turns += 1
            self._on_claim()
        else:
            self.remove(waiter)
            self._committed[waiter] = None
        return True
