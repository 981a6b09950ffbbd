"""Counts the unleased records for which a consumer had credit when they arrived.

RabbitMQ hands a message to a waiting consumer at once, so it is delivered even if the queue has a
TTL or a maximum length of 0. Here a record that needs classification waits in a row for an update
or two, where it could expire or be evicted. Such a record is *promised* instead: its expiry is
postponed briefly, and it is leased before evictions (length_enforcement.py).

For example, 5 records arrive while a consumer has credit for 2. Then 2 are promised. Credit that
comes later, such as a pull's, does not save the other 3.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.partition.queues.update import Sorting

_HANDOVER_MS = 500  # for a record to reach the consumer that was ready for it


class PromisedRecords:
    """Keeps a count, and no offsets. It grows only in a queue with rules."""

    def __init__(self) -> None:
        self.count = 0

    def add_arrived(self, records: int, consumers: ConsumerSelector) -> None:
        """Promises new records, as far as the consumers have credit."""
        self.count = consumers.credit_up_to(self.count + records)

    def add_promoted(self, sortings: Iterable[Sorting]) -> None:
        """Promises the delayed records that an update promotes, because they arrive only now. The
        next update calls `limit_to_credit`."""
        for sorting in sortings:
            if sorting.source:
                self.count += sum(group.bits.bit_count() for group in sorting.groups)

    def limit_to_credit(self, consumers: ConsumerSelector) -> None:
        self.count = consumers.credit_up_to(self.count)

    def remove_leased(self, records: int) -> None:
        self.count = max(0, self.count - records)


class Handover:
    """Postpones the expiry of promised records while they are classified."""

    def __init__(self) -> None:
        self._promised = 0  # So many of the next records that are due; none if it is negative.
        self._ends_ms = 0  # the latest expiry that was postponed

    def begin(self, promised: int) -> None:
        """Sets how many of the next records are promised. Delayed ones use up no promise until
        they are promoted."""
        self._promised = promised

    def pass_over(self, records: int) -> None:
        """Counts records that never expire."""
        self._promised -= records

    def postpone(self, times_ms: list[int], now_ms: int) -> None:
        """Counts records with these expiries, and changes those that would come too soon."""
        for n in range(min(self._promised, len(times_ms))):
            if 0 < times_ms[n] <= now_ms + _HANDOVER_MS:
                times_ms[n] = self._ends_ms = now_ms + _HANDOVER_MS
        self._promised -= len(times_ms)

    def expiry_keys(self, times_ms: list[int], now_ms: int) -> list[int | None]:
        """Returns what stands for each expiry in a RowKey. Only its row remembers that an expiry
        was postponed, so no record that expires earlier may join that row."""
        return [ms if not ms or now_ms < ms <= self._ends_ms else None for ms in times_ms]
