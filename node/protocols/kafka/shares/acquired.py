"""Turns the leases of a partition into the records of a ShareFetch response."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from node.base.records.batches import BatchCutter
from node.base.records.ingest import BYTES_LIMIT
from node.base.records.sparse import batch_count, places_of
from node.base.work.steps import Steps
from node.protocols.kafka.batches.batch_encoder import encode_steps
from node.v1 import wire_pb2 as wire

_DELIVERY_COUNT_MAX = 2**15 - 1
_BATCH_US, _BYTES_PER_US = 40, 100


class AcquiredRecords(NamedTuple):
    """Holds Kafka batches, and the first offset, last offset and delivery count of each run."""

    batches: bytes
    runs: list[tuple[int, int, int]]


def acquired_records(deliveries: Sequence[wire.Delivery]) -> Steps[AcquiredRecords]:
    """Clients need ascending offsets, but leases come in any order and may interleave."""
    ranges = sorted(
        (leased.first, leased.last, min(leased.delivery_count, _DELIVERY_COUNT_MAX), number)
        for number, delivery in enumerate(deliveries)
        for leased in delivery.ranges
    )
    batches = []
    for piece in _pieces(deliveries, ranges):
        for batch in encode_steps(piece):
            batches.append(batch)
            yield _BATCH_US + len(batch) // _BYTES_PER_US
    return AcquiredRecords(b"".join(batches), [one[:3] for one in ranges])


def _pieces(
    deliveries: Sequence[wire.Delivery], ranges: list[tuple[int, int, int, int]]
) -> Iterator[wire.Delivery]:
    """Yields deliveries that have only leased records. A stored batch may have others too."""
    cutters: dict[int, BatchCutter] = {}
    for number, group in groupby(ranges, key=itemgetter(3)):
        delivery, runs = deliveries[number], [range(first, last + 1) for first, last, *_ in group]
        if number not in cutters:
            batch = delivery.batch
            if sum(map(len, runs)) == (batch_count(batch) or len(places_of(batch))):
                yield delivery
                continue
            cutters[number] = BatchCutter(batch, uncompressed_bytes_max=BYTES_LIMIT)
        base_offset = delivery.base_offset
        yield wire.Delivery(
            base_offset=runs[0].start,
            next_offset=runs[-1].stop,
            append_time_ms=delivery.append_time_ms,
            batch=cutters[number].select([offset - base_offset for run in runs for offset in run]),
        )
