"""Builds batches, and splits them by partition, by command, or to fit a reader's limits.

The records stay opaque bytes, and a batch that needs no cut is never rebuilt. A record's offset
delta equals its index unless the batch has gaps, in which case `offset_deltas` lists them (see
sparse.py).

Functions that return Steps are generators, so that the caller can pause between steps.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from node.base.records.compression import take_record_list
from node.base.records.groups import GROUP_HEADER_BYTES, named_group
from node.base.records.ingest import BYTES_LIMIT, BatchRefused, check_layout, parse, refuse_unknown
from node.base.records.wire_fields import JOINED_BYTES_MIN, field_head
from node.base.work.steps import Steps
from node.partition.commands import Reason
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2

# Tag and length around a record, and its key hash and offset delta: at most so many bytes.
RECORD_OVERHEAD_BYTES = 16
# This limits a request without a partition. Routing a record and reporting it cost 2 µs each.
SPLIT_RECORDS_MAX = 10_000
NEW_BODY_BYTES_MAX = 65_536  # of a body that replaces a record's, which the catalog has to keep
_STEP_RECORDS = 256
_BATCH_OVERHEAD_BYTES = 64  # This bounds a batch's own fields, apart from the producer's state.


@dataclass(frozen=True, slots=True)
class PartitionShare:
    """Holds the records of a request that go to one partition, and their indexes in the request."""

    partition: int
    batch: bytes | memoryview
    request_indexes: Sequence[int]


@dataclass(frozen=True, slots=True)
class Piece:
    """Holds the records from index `first` to `last`. `batch` is None for a single record that
    exceeds the reader's limit."""

    first: int
    last: int
    batch: bytes | None


def batch_of(records: Sequence[bytes]) -> bytes:
    """Returns the plain batch of these serialized records."""
    batch = wire.OpaqueRecordBatch(record_count=len(records))
    if records and min(map(len, records)) >= JOINED_BYTES_MIN:
        # Large records are framed by hand and copied once. Protobuf would copy them repeatedly.
        parts: list[bytes] = []
        for record in records:
            parts += field_head(wire.OpaqueRecordList.RECORDS_FIELD_NUMBER, len(record)), record
        outer = field_head(batch.RECORDS_FIELD_NUMBER, sum(map(len, parts)))
        return b"".join((batch.SerializeToString(), outer, *parts))
    batch.records.records.extend(records)
    return batch.SerializeToString()


def split_by_partition(
    batch: bytes | memoryview,
    *,
    partition_of: Callable[[bytes], int],
    partition_of_group: Callable[[bytes], int] | None = None,
    keyless_partition: int,
    uncompressed_bytes_max: int,
) -> Steps[list[PartitionShare]]:
    """Assigns the records of a request that names no partition.

    A record goes by its key, its message group or its dedup id, whichever it has first, or else to
    `keyless_partition`. Groups are hashed like keys, unless `partition_of_group` is given. The
    shares are sorted by partition, and each keeps the order of the request. Raises BatchRefused if
    the batch is malformed or has more than SPLIT_RECORDS_MAX records.
    """
    opened = parse(wire.OpaqueRecordBatch, batch)
    check_layout(opened)
    _expand(opened, uncompressed_bytes_max)
    if not opened.records.records:
        raise BatchRefused(Reason.EMPTY_BATCH, "the batch holds no record")
    if opened.record_count > SPLIT_RECORDS_MAX:
        raise BatchRefused(
            Reason.BATCH_TOO_LARGE,
            f"{opened.record_count} records in a request without partition, {SPLIT_RECORDS_MAX}"
            " are allowed, because a partition is sought for each: send smaller batches, or choose"
            " the partition",
        )
    indexes_by_partition: dict[int, list[int]] = {}
    for request_index, record in enumerate(opened.records.records):
        if request_index % _STEP_RECORDS == 1:  # Not at 0, so that a single record needs no pause.
            yield
        try:
            fields = wire.MergedRecords.FromString(record)
        except DecodeError as error:
            raise BatchRefused(
                Reason.MALFORMED_BATCH, f"record {request_index}: {error}"
            ) from error
        dedup_ids = fields.dedup_id  # If the field occurs repeatedly, the last one counts.
        if fields.HasField("key"):
            partition = partition_of(fields.key)
        elif GROUP_HEADER_BYTES in record and (group := _group_of(record)) is not None:
            partition = (partition_of_group or partition_of)(group)
        elif dedup_ids:
            partition = partition_of(dedup_ids[-1].encode())
        else:
            partition = keyless_partition
        indexes_by_partition.setdefault(partition, []).append(request_index)
    if len(indexes_by_partition) <= 1:
        only_partition = next(iter(indexes_by_partition), keyless_partition)
        return [PartitionShare(only_partition, batch, range(opened.record_count))]
    shares = []
    for partition, indexes in sorted(indexes_by_partition.items()):
        yield
        shares.append(PartitionShare(partition, select_records(opened, indexes), indexes))
    # The shares lack the unknown fields around the records, so their leaders cannot refuse them.
    opened.records.ClearField("records")
    refuse_unknown(opened.records, "of the record list", opened.records.ByteSize())
    refuse_unknown(opened, "of the batch", len(batch))
    return shares


def _group_of(record: bytes) -> bytes | None:
    return named_group(parse(records_pb2.Record, record))


def divide(batch: bytes | memoryview, parts: Sequence[range]) -> Steps[list[bytes]]:
    """Returns an uncompressed batch for each of the ranges, which cover the batch in order."""
    opened = open_batch(batch)
    # The state covers the whole batch, so it must not be stored before the last part.
    state, opened.producer_state = opened.producer_state, b""
    batches = []
    for indexes in parts[:-1]:
        batches.append(select_records(opened, indexes))
        yield
    opened.producer_state = state
    return [*batches, select_records(opened, parts[-1])]


def cut(batch: bytes, *, first: int, last: int) -> bytes:
    """Returns an uncompressed batch of the offset deltas from `first` to `last`, both included."""
    opened = open_batch(batch)
    return select_records(opened, _indexes(opened, first, last))


class BatchCutter:
    """Parses a batch once for many selections."""

    def __init__(self, batch: bytes) -> None:
        self._opened = parse(wire.OpaqueRecordBatch, batch)
        self.size_bytes = len(batch) + self._opened.uncompressed_bytes
        _expand(self._opened, BYTES_LIMIT)

    def record(self, delta: int) -> bytes:
        """Returns a serialized record, which is empty if compaction has removed it."""
        opened = self._opened
        if not (deltas := opened.offset_deltas):
            return opened.records.records[delta]
        index = bisect_left(deltas, delta)
        is_present = index < len(deltas) and deltas[index] == delta
        return opened.records.records[index] if is_present else b""

    def select(self, wanted: Sequence[int]) -> bytes:
        """Returns an uncompressed batch of the records at these ascending offset deltas."""
        opened = self._opened
        if deltas := opened.offset_deltas:
            return select_records(opened, [bisect_left(deltas, delta) for delta in wanted])
        is_contiguous = wanted[-1] - wanted[0] < len(wanted)
        if is_contiguous:
            return select_records(opened, wanted)
        # The selection leaves gaps in a batch that had none, so it must list its offset deltas.
        selected = wire.OpaqueRecordBatch.FromString(select_records(opened, wanted))
        selected.offset_deltas.extend(delta - wanted[0] for delta in wanted)
        return selected.SerializeToString()


def records_of(batch: bytes) -> Sequence[bytes]:
    """Returns the serialized records by offset delta, up to the last one that the batch still has.
    Those that compaction has removed are empty."""
    opened = open_batch(batch)
    if not opened.offset_deltas:
        return opened.records.records
    records = [b""] * (opened.offset_deltas[-1] + 1)
    for delta, record in zip(opened.offset_deltas, opened.records.records, strict=True):
        records[delta] = record
    return records


def pieces(opened: wire.OpaqueRecordBatch, *, first: int, last: int, bytes_max: int) -> list[Piece]:
    """Divides the offset deltas from `first` to `last` of an opened batch into the fewest batches
    within `bytes_max`."""
    records = opened.records.records
    indexes = _indexes(opened, first, last)
    deltas = opened.offset_deltas or range(len(records))
    overhead = len(opened.producer_state) + _BATCH_OVERHEAD_BYTES

    def piece(begin: int, end: int) -> Piece:
        return Piece(deltas[begin], deltas[end - 1], select_records(opened, range(begin, end)))

    finished: list[Piece] = []
    # The piece that is being filled begins at the index `start`, and has `size` bytes so far.
    start = indexes.start
    size = overhead
    for index in indexes:
        record_bytes = len(records[index]) + RECORD_OVERHEAD_BYTES
        if overhead + record_bytes > bytes_max:  # The record does not even fit alone.
            if start < index:
                finished.append(piece(start, index))
            finished.append(Piece(deltas[index], deltas[index], None))
            start = index + 1
            size = overhead
        elif size + record_bytes > bytes_max:  # The record begins the next piece.
            finished.append(piece(start, index))
            start = index
            size = overhead + record_bytes
        else:
            size += record_bytes
    if start < indexes.stop:
        finished.append(piece(start, indexes.stop))
    return finished


def first_created(batch: bytes, time_ms: int, *, append_time_ms: int) -> int | None:
    """Returns the offset delta of the first record created at or after `time_ms`, if there is one.
    A record without a timestamp counts as created when it was appended."""
    opened = open_batch(batch)
    for index, record in enumerate(opened.records.records):
        fields = records_pb2.Record.FromString(record)
        created_ms = fields.timestamp_ms if fields.HasField("timestamp_ms") else append_time_ms
        if created_ms >= time_ms:
            return opened.offset_deltas[index] if opened.offset_deltas else index
    return None


def _indexes(opened: wire.OpaqueRecordBatch, first: int, last: int) -> range:
    """Returns the indexes in the record list of the offset deltas from `first` to `last`."""
    if deltas := opened.offset_deltas:
        return range(bisect_left(deltas, first), bisect_right(deltas, last))
    return range(first, last + 1)


def open_batch(batch: bytes | memoryview) -> wire.OpaqueRecordBatch:
    """Parses a batch as far as the bytes of each record, and decompresses it if necessary."""
    opened = parse(wire.OpaqueRecordBatch, batch)
    _expand(opened, BYTES_LIMIT)
    return opened


def _expand(opened: wire.OpaqueRecordBatch, uncompressed_bytes_max: int) -> None:
    """Decompresses the body in place and checks the number of records."""
    if opened.HasField("compressed"):
        body = take_record_list(opened, uncompressed_bytes_max)
        try:
            opened.records.MergeFromString(body)
        except DecodeError as error:
            raise BatchRefused(Reason.MALFORMED_BATCH, f"cannot be parsed: {error}") from error
    if opened.records.records and len(opened.records.records) != opened.record_count:
        text = f"record_count is {opened.record_count}, there are {len(opened.records.records)}"
        raise BatchRefused(Reason.MALFORMED_BATCH, text)


def select_records(opened: wire.OpaqueRecordBatch, indexes: Sequence[int]) -> bytes:
    """Returns a batch of the records at these indexes. Its offset deltas count from the first of
    them."""
    selected = wire.OpaqueRecordBatch(
        format=opened.format,
        record_count=len(indexes),
        features=opened.features,
        producer_state=opened.producer_state,
    )
    selected.records.records.extend(_at(opened.records.records, indexes))
    if opened.key_hashes:
        selected.key_hashes.extend(_at(opened.key_hashes, indexes))
    deltas = opened.offset_deltas
    if deltas:
        base = deltas[indexes[0]]
        has_gaps = deltas[indexes[-1]] - base >= len(indexes)
        if has_gaps:
            selected.offset_deltas.extend(deltas[index] - base for index in indexes)
    return selected.SerializeToString()


def _at[T](column: Sequence[T], indexes: Sequence[int]) -> Sequence[T]:
    if isinstance(indexes, range):
        return column[indexes.start : indexes.stop : indexes.step]
    return [column[index] for index in indexes]
