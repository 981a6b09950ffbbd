"""Counts the unleased records for which a consumer had credit when they arrived.

RabbitMQ hands a message to a waiting consumer at once, so it is delivered even if the queue has a
TTL or a maximum length of 0. Here a record that needs classification waits in a row for an update
or two, where it could expire or be evicted. Such a record is *promised* instead: its expiry is
postponed briefly (classification.py), and it is leased before evictions (length_enforcement.py).

For example, 5 records arrive while a consumer has credit for 2. Then 2 are promised. Credit that
comes later, such as a pull's, does not save the other 3.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.partition.queues.update import Sorting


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
