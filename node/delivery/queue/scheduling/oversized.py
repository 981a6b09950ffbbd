"""Holds back records that exceed the message size limit of the consumers that had credit."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.log.read.request import ReceiveLimits
from node.partition.offset_bits import offsets_of
from node.partition.queues.rows import Waiting

_Record = tuple[int, int]  # row, and place in it


class OversizedRecords:
    """Remembers which receive limits each record exceeded. See EligibilityPolicy.

    Measuring a record means reading its batch. It is therefore offered again only when a consumer
    with other limits has credit for it.
    """

    def __init__(self, invalidate: Invalidate) -> None:
        self._invalidate = invalidate
        self._withheld: dict[frozenset[ReceiveLimits], OrderedDict[_Record, None]] = {}
        self._withheld_bits: dict[int, int] = {}  # by row
        # By row and place. This outlasts a new offer, or two consumers would reject it in turns.
        self._exceeded: dict[int, dict[int, frozenset[ReceiveLimits]]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._withheld.values()))

    def track(self, row_id: int, row: Waiting | None) -> None:
        if row_id not in self._exceeded:
            return
        for place in offsets_of(0, self._withheld_bits[row_id] & ~(row.bits if row else 0)):
            self._release(row_id, place)
        if row is None:
            del self._exceeded[row_id], self._withheld_bits[row_id]

    def eligible(self, row_id: int, _row: Waiting, /) -> int:
        return ~self._withheld_bits.get(row_id, 0)

    def add(self, row_id: int, place: int, consumers: Iterable[AttachedConsumer]) -> None:
        """Withholds a record that none of these consumers can receive."""
        exceeded = self._exceeded.setdefault(row_id, {})
        tried = exceeded.get(place, frozenset()).union(consumer.limits for consumer in consumers)
        exceeded[place] = tried
        self._withheld.setdefault(tried, OrderedDict())[row_id, place] = None
        self._withheld_bits[row_id] = self._withheld_bits.get(row_id, 0) | 1 << place

    def has_exceeded(self, row_id: int, place: int, limits: ReceiveLimits) -> bool:
        return limits in self._exceeded.get(row_id, {}).get(place, ())

    def has_any_for(self, limits: ReceiveLimits) -> bool:
        return any(limits not in tried for tried in self._withheld)

    def offer(self, consumers: Iterable[AttachedConsumer]) -> None:
        """Releases as many records as consumers with untried limits have credit for."""
        for tried, records in list(self._withheld.items()):
            credit = sum(one.records_left for one in consumers if one.limits not in tried)
            for _ in range(min(credit, len(records))):
                self._release(*next(iter(records)))

    def clear(self) -> None:
        """Releases all records, so that a new consumer receives them or a notice about them."""
        for row_id in self._exceeded:
            self._invalidate(row_id)
        self._withheld, self._withheld_bits, self._exceeded = {}, {}, {}

    def _release(self, row_id: int, place: int) -> None:
        tried = self._exceeded[row_id][place]
        del self._withheld[tried][row_id, place]
        if not self._withheld[tried]:
            del self._withheld[tried]
        self._withheld_bits[row_id] ^= 1 << place
        self._invalidate(row_id)
