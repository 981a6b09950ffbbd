"""Turns the leases of a partition into the records of a ShareFetch response.

Kafka calls leased records "acquired". The offsets of one range have the same delivery count.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from node.base.records.batches import BatchCutter
from node.base.records.sparse import batch_count, offset_deltas_of
from node.base.work.steps import Steps
from node.protocols.kafka.batches.batch_encoder import encode_steps
from node.v1 import wire_pb2 as wire

ROW_BYTES = 50  # of a partition and its topic in a response, without records
_RANGE_BYTES = 19  # of a range in a response
_DELIVERY_COUNT_MAX = 2**15 - 1

_Range = tuple[
    int, int, int, int
]  # first offset, last offset, delivery count, index of the delivery


class AcquiredRecords(NamedTuple):
    """Holds Kafka batches, and the first offset, last offset and delivery count of each range."""

    batches: bytes
    ranges: list[tuple[int, int, int]]

    @property
    def size_bytes(self) -> int:
        """An upper bound of the bytes that these records add to a response."""
        return ROW_BYTES + len(self.batches) + _RANGE_BYTES * len(self.ranges) if self.ranges else 0

    @property
    def records(self) -> int:
        return sum(last - first + 1 for first, last, _ in self.ranges)

    @property
    def end(self) -> int:
        """The offset after the last record, or 0 without records."""
        if not self.ranges:
            return 0
        _, last, _ = self.ranges[-1]
        return last + 1


def acquired_records(
    deliveries: Sequence[wire.Delivery], bytes_max: int, *, records_min: int
) -> Steps[AcquiredRecords]:
    """Encodes the records with the lowest offsets that fit, but at least `records_min`.

    Clients need ascending offsets, but leases come in any order and may interleave.
    """
    ranges = sorted(
        (leased.first, leased.last, min(leased.delivery_count, _DELIVERY_COUNT_MAX), number)
        for number, delivery in enumerate(deliveries)
        for leased in delivery.ranges
    )
    acquired = yield from _encoded(deliveries, ranges)
    # Only encoding shows the size. The first guess is proportional, and later ones are halved.
    records = acquired.records * bytes_max // max(1, acquired.size_bytes)
    while acquired.size_bytes > bytes_max and acquired.records > records_min:
        acquired = yield from _encoded(
            deliveries, _first_records(ranges, max(records, records_min))
        )
        records //= 2
    return acquired


def _first_records(ranges: list[_Range], records: int) -> list[_Range]:
    kept = []
    for first, last, delivery_count, number in ranges:
        if records <= 0:
            break
        kept.append((first, min(last, first + records - 1), delivery_count, number))
        records -= last - first + 1
    return kept


def _encoded(deliveries: Sequence[wire.Delivery], ranges: list[_Range]) -> Steps[AcquiredRecords]:
    batches = []
    for piece in _leased_parts(deliveries, ranges):
        for batch in encode_steps(piece):
            batches.append(batch)
            yield
    spans = [(first, last, delivery_count) for first, last, delivery_count, _ in ranges]
    return AcquiredRecords(b"".join(batches), spans)


def _leased_parts(
    deliveries: Sequence[wire.Delivery], ranges: list[_Range]
) -> Iterator[wire.Delivery]:
    """Yields deliveries that have only leased records. A stored batch may have others too."""
    cutters: dict[int, BatchCutter] = {}
    for number, group in groupby(ranges, key=itemgetter(3)):
        delivery = deliveries[number]
        spans = [range(first, last + 1) for first, last, *_ in group]
        if number not in cutters:
            batch = delivery.batch
            stored_records = batch_count(batch) or len(offset_deltas_of(batch))
            if sum(map(len, spans)) == stored_records:
                yield delivery
                continue
            cutters[number] = BatchCutter(batch)
        base_offset = delivery.base_offset
        yield wire.Delivery(
            base_offset=spans[0].start,
            next_offset=spans[-1].stop,
            append_time_ms=delivery.append_time_ms,
            batch=cutters[number].select(
                [offset - base_offset for span in spans for offset in span]
            ),
        )
