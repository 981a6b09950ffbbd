"""A batch as a reader gets it: columns that the protobuf library cuts out in one call each.

An object for each record costs it 150 ns and a field of one 100 more, so records are looked at one
by one only where columns cannot tell (see columns.proto).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import Literal

from google.protobuf.message import DecodeError

from quorumq.channel import WireMessage
from quorumq.errors import Corrupt, FeatureNotEnabled
from quorumq.records import (
    Header,
    Record,
    decoded_headers,
    decompressed,
    deliver_at_ms,
    expires_at_ms,
    record_of,
)
from quorumq.v1 import columns_pb2, records_pb2

# From a tuple of its fields, without a call of Python: half the time of Record(...).
_record: Callable[[Iterable[object]], Record] = partial(tuple.__new__, Record)


class ReadBatch:
    """Consecutive records of one partition, yielded by `Reader.batches`.

    Iterating creates a `Record` for each. `values` and `keys` are faster, because they create none.

    Attributes:
        topic, partition: Where the records are stored.
        offsets: The offset of each record, in ascending order. Deleted records leave gaps.
        next_offset: The offset at which reading continues after this batch.
        append_time_ms: When the partition stored the batch.
    """

    __slots__ = (
        "_columns",
        "_count",
        "_first",
        "_has_delays",
        "_has_expiries",
        "_records",
        "append_time_ms",
        "next_offset",
        "offsets",
        "partition",
        "topic",
    )

    def __init__(self, topic: str, delivery: columns_pb2.OpaqueDelivery) -> None:
        """Raises Corrupt, FeatureNotEnabled."""
        self.topic = topic
        self.partition = delivery.partition
        self.next_offset = delivery.next_offset
        self.append_time_ms = delivery.append_time_ms
        batch = _parse(columns_pb2.RecordBatchColumns, delivery.batch)
        base, count = delivery.base_offset, batch.record_count
        self.offsets: Sequence[int] = range(base, base + count)
        if batch.offset_deltas:
            self.offsets = [base + delta for delta in batch.offset_deltas]
        self._count = count  # of the records stored
        self._first = 0  # of them, the first that is asked for
        plain = b""
        if batch.HasField("compressed"):
            if batch.codec != records_pb2.CODEC_ZSTD:
                raise FeatureNotEnabled(f"a batch is compressed by codec {batch.codec}")
            plain = decompressed(batch.compressed, uncompressed_bytes=batch.uncompressed_bytes)
            columns = _parse(columns_pb2.RecordListColumns, plain).records
        else:
            columns = batch.records.records
        self._columns = columns
        self._records: Sequence[records_pb2.Record] = ()  # only where columns cannot tell
        lengths = (
            len(columns.key),
            len(columns.value),
            len(columns.timestamp_ms),
            len(columns.subject),
            len(columns.priority),
            len(columns.dedup_id),
        )
        self._has_delays = bool(columns.deliver_at_ms or columns.delay_ms)
        self._has_expiries = bool(columns.expires_at_ms or columns.ttl_ms)
        has_times = self._has_delays or self._has_expiries
        has_others = columns.headers or columns.protocol_data or has_times
        if has_others or not {0, count}.issuperset(lengths):
            if plain:
                self._records = _parse(records_pb2.RecordList, plain).records
            else:
                self._records = _parse(records_pb2.RecordBatch, delivery.batch).records.records
            if len(self._records) != count:
                raise Corrupt(f"a batch of {count} records has {len(self._records)}")

    def cut(self, first: int, end: int) -> None:
        """Narrows the batch in place to the records with `first <= offset < end`."""
        low, high = bisect_left(self.offsets, first), bisect_left(self.offsets, end)
        self._first += low
        self.offsets = self.offsets[low:high]
        self.next_offset = min(self.next_offset, end)

    @property
    def has_expiries(self) -> bool:
        """Whether any record of the batch, as it was received, has an expiry time."""
        return self._has_expiries

    def __len__(self) -> int:
        return len(self.offsets)

    def __iter__(self) -> Iterator[Record]:
        return map(_record, zip(*self.fields(), strict=False))

    def fields(self) -> tuple[Iterable[object], ...]:
        """Returns a column for each field of `Record`, to be combined with `zip`.

        A column whose value is the same for all records can be an endless iterator.
        """
        columns = self._columns
        return (
            repeat(self.topic),
            repeat(self.partition),
            self.offsets,
            self.keys() if columns.key else repeat(None),
            self.values(),
            self._headers() if columns.headers or columns.protocol_data else repeat(()),
            self._timestamps_ms() if columns.timestamp_ms else repeat(self.append_time_ms),
            repeat(self.append_time_ms),
            self._plain(columns.subject, "subject") if columns.subject else repeat(""),
            self._plain(columns.priority, "priority") if columns.priority else repeat(0),
            self._plain(columns.dedup_id, "dedup_id") if columns.dedup_id else repeat(""),
            self._times(deliver_at_ms) if self._has_delays else repeat(0),
            self._times(expires_at_ms) if self._has_expiries else repeat(0),
        )

    def records(self) -> list[Record]:
        """Returns the records as a list."""
        return list(self)

    def values(self) -> Sequence[bytes | None]:
        """Returns the value of each record."""
        return self._bodies(self._columns.value, "value")

    def keys(self) -> Sequence[bytes | None]:
        """Returns the key of each record."""
        return self._bodies(self._columns.key, "key")

    def _bodies(
        self, column: Sequence[bytes], name: Literal["key", "value"]
    ) -> Sequence[bytes | None]:
        if len(column) == self._count:
            return self._cut(column)
        if not column:
            return [None] * len(self)
        return [
            getattr(record, name) if record.HasField(name) else None
            for record in self._cut(self._records)
        ]

    def _timestamps_ms(self) -> Sequence[int]:
        column = self._columns.timestamp_ms
        if len(column) == self._count:
            return self._cut(column)
        return [
            record.timestamp_ms if record.HasField("timestamp_ms") else self.append_time_ms
            for record in self._cut(self._records)
        ]

    def _plain[T](
        self, column: Sequence[T], name: Literal["subject", "priority", "dedup_id"]
    ) -> Sequence[T]:
        if len(column) == self._count:
            return self._cut(column)
        return [getattr(record, name) for record in self._cut(self._records)]

    def _times(self, time_of: Callable[[records_pb2.Record, int], int]) -> list[int]:
        return [time_of(record, self.append_time_ms) for record in self._cut(self._records)]

    def _headers(self) -> list[tuple[Header, ...]]:
        return list(map(decoded_headers, self._cut(self._records)))

    def _cut[T](self, column: Sequence[T]) -> Sequence[T]:
        return column[self._first : self._first + len(self.offsets)]


def single_record(topic: str, delivery: columns_pb2.OpaqueDelivery) -> Record | None:
    """Returns the record of a plain batch that has only one, for which columns are the slower way.
    Returns None for any other batch. Raises Corrupt."""
    offset, append_time_ms = delivery.base_offset, delivery.append_time_ms
    if delivery.next_offset != offset + 1:
        return None
    batch = _parse(records_pb2.RecordBatch, delivery.batch)
    if batch.record_count != 1 or batch.offset_deltas or len(records := batch.records.records) != 1:
        return None
    partition = delivery.partition
    return record_of(
        records[0], topic=topic, partition=partition, offset=offset, append_time_ms=append_time_ms
    )


def _parse[M: WireMessage](kind: type[M], data: bytes) -> M:
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise Corrupt(f"a batch that cannot be parsed: {error}") from None
