"""Chooses the consumer for a queue's next lease, at a cost that does not depend on idle consumers.

A consumer's credit is the number of records that this partition may lease to it. A rank lists the
consumers of one priority that have credit, and the next to be served comes first.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple

from node.delivery.queue.scheduling.attached import AttachedConsumer

_PROPOSED_RECORDS = attrgetter("credit.proposed_records")


class Supply(NamedTuple):
    """Describes the records of a partition that wait only for credit.

    `records` counts those of the highest `priority`. It may be too low, but is 0 only if there are
    none. `is_partial` means that the next update classifies further records.
    """

    records: int = 0
    priority: int = 0
    is_partial: bool = False


class ConsumerSelector:
    """Orders the consumers that have credit: by priority, and round robin within a priority.

    The scheduler offers records to `current`, then calls `charge` or `skip`. Length and iteration
    cover the consumers that may receive records now. The leader calls `update` whenever a
    consumer's credit or weight has changed. A consumer stays first until it has received `weight`
    shares (see LeaseBuilder). Consumers with a JMS selector are in no rank: Targeting chooses them.
    """

    def __init__(self) -> None:
        self.granted_records = 0
        # Consumers with grants or renewed credit in entries that are not applied yet.
        self.in_flight: dict[AttachedConsumer, None] = {}
        # By descending priority; no rank is empty.
        self._ranks: dict[int, OrderedDict[AttachedConsumer, None]] = {}
        # By priority: consumers without credit here that can fetch some from another partition.
        self._expected: dict[int, set[AttachedConsumer]] = {}
        self._without_zstd: set[AttachedConsumer] = set()
        self._weighted: set[AttachedConsumer] = set()
        self._skipped = 0  # calls of `skip` since the last grant

    def __bool__(self) -> bool:
        highest_priority = next(iter(self._ranks), -1)
        return highest_priority >= (self.priority_min if self._expected else 0)

    def __len__(self) -> int:
        return sum(map(len, self._eligible_ranks()))

    def __iter__(self) -> Iterator[AttachedConsumer]:
        return chain.from_iterable(self._eligible_ranks())

    @property
    def current(self) -> AttachedConsumer:
        if self._skipped:
            return next(islice(self, self._skipped % len(self), None))
        highest_rank = next(iter(self._ranks.values()))
        return next(iter(highest_rank))

    @property
    def priority_min(self) -> int:
        """Consumers below this priority wait, because a higher one has credit elsewhere."""
        return max(self._expected) if self._expected else 0

    @property
    def proposed_records(self) -> int:
        return sum(map(_PROPOSED_RECORDS, self.in_flight))

    @property
    def credit(self) -> int:
        """How many records the consumers could be granted now."""
        return sum(consumer.records_left for consumer in self)

    def credit_up_to(self, records: int) -> int:
        """Returns `min(records, credit)`, and visits only as many consumers as that takes."""
        credit = 0
        for consumer in self:
            credit += consumer.records_left
            if credit >= records:
                return records
        return min(records, credit)

    @property
    def weight(self) -> int:
        """The sum of the consumers' weights."""
        return sum(consumer.rotation.weight for consumer in self) if self._weighted else len(self)

    @property
    def all_accept_zstd(self) -> bool:
        return not self._without_zstd

    def begin(self, index: int) -> None:
        """Prepares for the entry at `index`, discarding grants of a rejected entry there."""
        self._skipped = 0
        for consumer in self.in_flight:
            consumer.not_proposed(index)

    def skip(self) -> None:
        """Moves on to the next consumer, of any priority, until the next grant."""
        self._skipped += 1

    def rotate_to(self, is_wanted: Callable[[AttachedConsumer], bool]) -> bool:
        """Makes the next wanted consumer of the highest priority current, or returns False."""
        rank = next(iter(self._ranks.values()))
        for _ in range(len(rank)):
            consumer = next(iter(rank))
            if is_wanted(consumer):
                return True
            rank.move_to_end(consumer)
        return False

    def charge(
        self, consumer: AttachedConsumer, index: int, records: int, size: int, shares: int = 1
    ) -> None:
        """Charges a consumer for a grant in the entry at `index`."""
        self._skipped = 0
        self.granted_records += records
        self.in_flight[consumer] = None
        consumer.rotation.turn_shares += shares
        if consumer.rotation.turn_shares >= consumer.rotation.weight:
            consumer.rotation.turn_shares = 0
            consumer.rotation.served_at = self.granted_records
            if not consumer.selector:
                self._ranks[consumer.priority].move_to_end(consumer)
        consumer.propose(index, records, size)
        if consumer.selector or not consumer.records_left:  # Otherwise it stays in its rank.
            self.update(consumer)

    def renew(self, consumer: AttachedConsumer, index: int, records: int) -> None:
        """Renews the credit of the records that the entry at `index` acknowledges."""
        consumer.renew(index, records)
        self.in_flight[consumer] = None

    def update(self, consumer: AttachedConsumer) -> None:
        priority = consumer.priority
        if consumer.selector or not consumer.is_active:
            self.remove(consumer)
        elif consumer.records_left > 0:
            self._stop_expecting(consumer)
            if priority not in self._ranks:
                self._ranks[priority] = OrderedDict()
                if len(self._ranks) > 1:
                    self._ranks = dict(sorted(self._ranks.items(), reverse=True))
            self._ranks[priority][consumer] = None
            if not consumer.limits.accepts_zstd:
                self._without_zstd.add(consumer)
            if consumer.rotation.weight > 1:
                self._weighted.add(consumer)
        else:
            self.remove(consumer)
            if consumer.rotation.has_spare_credit and not consumer.is_congested:
                self._expected.setdefault(priority, set()).add(consumer)

    def remove(self, consumer: AttachedConsumer) -> None:
        self._stop_expecting(consumer)
        self._without_zstd.discard(consumer)
        self._weighted.discard(consumer)
        if (rank := self._ranks.get(consumer.priority)) is not None:
            rank.pop(consumer, None)
            if not rank:
                del self._ranks[consumer.priority]

    def lower_priority_min(self) -> None:
        """Stops waiting for the consumers of the highest priority, whose credit did not arrive."""
        self._expected.pop(self.priority_min, None)

    def _stop_expecting(self, consumer: AttachedConsumer) -> None:
        if (expected := self._expected.get(consumer.priority)) is not None:
            expected.discard(consumer)
            if not expected:
                del self._expected[consumer.priority]

    def _eligible_ranks(self) -> list[OrderedDict[AttachedConsumer, None]]:
        priority_min = self.priority_min
        return [rank for priority, rank in self._ranks.items() if priority >= priority_min]
