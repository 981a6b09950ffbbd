"""Collects what a salvage tells the operator about lost data. Each finding is one line of text."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from node.store.salvage.partition import PartitionLoss

_RANGES_SHOWN_MAX = 5
# There may be a million shared topics, so the report does not list them all.
_SHARED_FINDINGS_MAX = 10_000
_SHARED_ENDS_MAX = 100


class LossReport:
    """Holds the findings in the order in which they were made."""

    def __init__(self) -> None:
        self.findings: list[str] = []
        self._shared_findings = 0  # counts even those that `findings` omits

    def add(self, finding: str) -> None:
        self.findings.append(finding)

    def add_partition_loss(self, partition_name: str, loss: PartitionLoss) -> None:
        for finding in _describe(loss):
            self.add(f"{partition_name}: {finding}")

    def add_for_shared_topic(self, name: str, finding: str) -> None:
        """Adds a finding, unless there are too many. `name` is empty if it is unknown."""
        self._shared_findings += 1
        if self._shared_findings <= _SHARED_FINDINGS_MAX:
            self.add(f"{name}: {finding}" if name else finding)

    def add_shared_topic_loss(self, name: str, loss: PartitionLoss, *, lacks_state: bool) -> None:
        for finding in _describe_instance(loss, lacks_state=lacks_state):
            self.add_for_shared_topic(name, finding)

    def add_count_of_omitted(self) -> None:
        omitted = self._shared_findings - _SHARED_FINDINGS_MAX
        if omitted > 0:
            self.add(f"and {omitted:,} more findings about shared topics")


class PartitionEnd(NamedTuple):
    """Describes the last surviving batch of a partition. Ends sort by time."""

    time_ms: int
    next_offset: int
    partition_name: str


class PartitionEnds:
    """Remembers where partitions end, in case the node's latest writes are lost. It keeps every
    dedicated partition, but only those shared topics that were written last."""

    def __init__(self) -> None:
        self._dedicated: list[PartitionEnd] = []
        self._shared: list[PartitionEnd] = []  # a heap, with the oldest first

    def add_dedicated(self, end: PartitionEnd) -> None:
        self._dedicated.append(end)

    def would_keep_shared(self, time_ms: int) -> bool:
        if len(self._shared) < _SHARED_ENDS_MAX:
            return True
        oldest = self._shared[0]
        return time_ms > oldest.time_ms

    def add_shared(self, end: PartitionEnd) -> None:
        if len(self._shared) < _SHARED_ENDS_MAX:
            heapq.heappush(self._shared, end)
        else:
            heapq.heappushpop(self._shared, end)

    def describe(self) -> Iterator[str]:
        """Says where each partition ends, beginning with those that were written last."""
        for time_ms, offset, name in sorted(self._dedicated + self._shared, reverse=True):
            time = f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            yield f"{name}: any records from offset {offset} on (after {time}) are not in this copy"


def _describe_instance(loss: PartitionLoss, *, lacks_state: bool) -> Iterator[str]:
    if lacks_state:
        yield "its state is lost, with any expiry and the positions of its consumers"
        yield "any records that it had before the surviving ones are lost"
    yield from _describe(loss)


def _describe(loss: PartitionLoss) -> Iterator[str]:
    if loss.is_empty:
        yield "nothing is left of it, and its offsets begin at 0 again"
    elif loss.may_lack_end:
        yield "the end of its log may be lost, so it may lack its latest changes"
    if ranges := loss.lost_offsets:
        count = sum(end - first for first, end in ranges)
        yield f"{count:,} records are lost, at the offsets {_shown(ranges)}"
    if ranges := loss.guessed_offsets:
        yield f"the records at {_shown(ranges)} may have had other offsets"
    if loss.has_guessed_outcomes:
        yield "records of recently aborted transactions may have reappeared"
    if count := loss.open_transactions:
        yield f"{count:,} transactions are open, and are aborted if their outcomes are lost"
    if loss.repeats_deliveries:
        spared = "" if loss.is_empty or loss.lost_offsets else "no record is known to be lost, but "
        yield f"{spared}consumers may receive records again"


def _shown(ranges: list[tuple[int, int]]) -> str:
    shown = [f"{first} to {end - 1}" for first, end in ranges[:_RANGES_SHOWN_MAX]]
    if len(ranges) > len(shown):
        shown.append("and more")
    return ", ".join(shown)
