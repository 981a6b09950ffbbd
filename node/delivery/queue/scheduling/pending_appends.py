"""Leases records whose Append is not applied yet, which saves their consumers a Raft round."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.scheduling.messages import fits_whole
from node.delivery.queue.scheduling.terms import LeaseTerms
from node.partition.queues.turn import GrantsAhead


@dataclass(slots=True)
class ProposedAppend:
    """Describes the Append in the entry at `index`."""

    index: int
    record_count: int
    size_bytes: int
    terms: LeaseTerms | None  # None if it needs classification, or is in a transaction
    decompressed_bytes: int | None  # None if no consumer needed to know
    granted_records: int = 0  # leased by the Append itself

    def lease(self, leases: LeaseBuilder, base_offset: int, position: int) -> int:
        """Leases records from `position` on, and returns the position after them."""
        end = base_offset + self.record_count
        while self.terms is not None and position < end and leases.is_open:
            consumer = leases.consumers.current
            limits = consumer.limits
            size = self.size_bytes if limits.accepts_zstd else self.decompressed_bytes
            if size is None or not fits_whole(size, self.record_count, limits):
                break
            count = min(end - position, leases.records_max(consumer, size, self.record_count))
            leases.lease_range(position, count, count * size // self.record_count, self.terms)
            position += count
        return position


class PendingAppends:
    """Tracks the proposed appends of a partition for one queue.

    `is_caught_up` means that proposed entries lease every record before the next Append.
    """

    def __init__(self) -> None:
        self.is_caught_up = False
        self._appends: deque[ProposedAppend] = deque()

    @property
    def records(self) -> int:
        return sum(append.record_count for append in self._appends)

    def add(self, append: ProposedAppend) -> None:
        self._appends.append(append)
        self.is_caught_up = append.granted_records == append.record_count

    def prune(self, applied_index: int, next_index: int) -> None:
        """Forgets applied appends, and a rejected one whose index the next entry reuses."""
        appends = self._appends
        while appends and appends[0].index <= applied_index:
            appends.popleft()
        while appends and appends[-1].index >= next_index:
            appends.pop()

    def lease_ahead(self, leases: LeaseBuilder, cursor: int, end: int) -> GrantsAhead | None:
        """Leases records that will follow the partition's `end` when this turn is applied.

        Otherwise a loaded queue would always have a backlog, and no Append could carry leases.
        """
        before = len(leases.granted)
        base_offset = position = end
        are_grants_valid = cursor == end  # an Append's own leases must begin at the cursor
        for append in self._appends:
            if are_grants_valid:
                position += append.granted_records
            if position < base_offset + append.record_count:
                are_grants_valid = False
                position = append.lease(leases, base_offset, position)
            base_offset += append.record_count
            if position < base_offset:
                break
        else:
            self.is_caught_up = True
        granted = tuple(leases.granted[before:])
        del leases.granted[before:]
        return GrantsAhead(end + self.records, granted) if granted else None
