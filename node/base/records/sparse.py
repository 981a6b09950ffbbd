"""Reads and writes batches that lack some of the records with which they were produced.

A record's offset delta, its distance from the base offset of its batch, never changes. A batch with
gaps lists the remaining deltas in `offset_deltas`. Sets of deltas are integers with a bit each.

Records go missing in two ways. Compaction leaves gaps at the *removed* offset deltas. Deduplication
drops *skipped* records: they stay in the log entry, because duplicates are detected only when the
entry is applied, but they get no offsets and no reader sees them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import zstandard

from node.base.records.batches import open_batch, select_records
from node.base.records.compression import COMPRESSED, decompressed, has_compressed_records
from node.base.records.deaths import LETTER_PREFIX
from node.base.records.ingest import CODEC_ZSTD, BatchRefused, is_costly, parse
from node.partition.offset_bits import offsets_of
from node.v1 import command_pb2
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2

_COUNT_TAG = b"\x10"  # of RecordBatch.record_count, with which a node begins every batch

_TIME_COLUMNS = ("deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms")


def batch_count(batch: bytes | memoryview) -> int | None:
    """Returns the number of records without parsing the batch. It is None if the batch does not
    begin with that number, and is therefore as its producer wrote it."""
    if batch[:1] != _COUNT_TAG:
        return None if batch else 0  # a restore stores empty batches in place of removed ones
    count = 0
    for number, byte in enumerate(batch[1:4]):  # The count is a varint of up to three bytes.
        count |= (byte & 0x7F) << 7 * number
        if byte < 0x80:
            break
    return count


def is_dense(batch: bytes | memoryview, span: int) -> bool:
    """Returns True if the batch certainly has a record at each of `span` offsets."""
    return batch_count(batch) in (None, span)


def offset_deltas_of(batch: bytes) -> Sequence[int]:
    """Returns the offset delta of each record."""
    return _deltas(parse(wire.OpaqueRecordBatch, batch))


def offsets_and_size(delivery: wire.Delivery) -> tuple[Sequence[int], int]:
    """Returns the offsets of the records in a delivery of a Read, and the size of its batch. They
    come together because each access to `delivery.batch` copies it."""
    base_offset = delivery.base_offset
    next_offset = delivery.next_offset
    batch = delivery.batch
    if is_dense(batch, next_offset - base_offset):
        return range(base_offset, next_offset), len(batch)
    return [base_offset + delta for delta in offset_deltas_of(batch)], len(batch)


def surviving(batch: bytes, removed: int) -> tuple[int | None, bytes]:
    """Returns the first offset delta that is not `removed`, and an uncompressed batch of the
    survivors whose deltas count from there. The offset delta is None if no record is left."""
    opened = open_batch(batch)
    deltas = _deltas(opened)
    if not (kept := _kept_indexes(deltas, removed)):
        return None, b""
    if not opened.offset_deltas:
        opened.offset_deltas.extend(deltas)
    return deltas[kept[0]], select_records(opened, kept)


def erased(batch: bytes, span: int, removed: int) -> bytes:
    """Returns a batch of `span` offsets without the `removed` offset deltas, even if that makes it
    larger. It is compressed if it was, and empty if no record is left."""
    survivors = span - removed.bit_count()
    if not (survivors and batch):
        return b""
    if not removed or batch_count(batch) == survivors:
        return batch
    opened = open_batch(batch)
    kept = _kept_indexes(_deltas(opened), removed)
    return _with_only(opened, kept, compresses=has_compressed_records(batch)) if kept else b""


def shrunk(batch: bytes, removed: int, *, saving_min: float = 0.0) -> bytes | None:
    """Works like `erased`, but returns None unless that saves more than the given share of the
    records' bytes, and some records survive."""
    opened = open_batch(batch)
    records = opened.records.records
    kept = _kept_indexes(_deltas(opened), removed)
    listed = wire.OpaqueRecordList(records=[records[index] for index in kept])
    if not kept or listed.ByteSize() >= (1 - saving_min) * opened.records.ByteSize():
        return None
    is_encoded = parse(wire.OpaqueRecordBatch, batch).HasField("compressed")
    data = _with_only(opened, kept, compresses=is_encoded)
    return data if len(data) < len(batch) else None


def _with_only(opened: wire.OpaqueRecordBatch, kept: list[int], *, compresses: bool) -> bytes:
    """Returns the batch with only the records at these indexes, at their former offset deltas."""
    deltas = _deltas(opened)
    records = opened.records.records
    listed = wire.OpaqueRecordList(records=[records[index] for index in kept])
    result = wire.OpaqueRecordBatch(
        record_count=len(kept),
        features=opened.features,
        records=listed,
        offset_deltas=[deltas[index] for index in kept],
    )
    if opened.key_hashes:
        result.key_hashes.extend(opened.key_hashes[index] for index in kept)
    if compresses:
        body = listed.SerializeToString()
        result.compressed = zstandard.compress(body)
        result.codec = CODEC_ZSTD
        result.uncompressed_bytes = len(body)
        result.features |= COMPRESSED
    return result.SerializeToString()


def padded(batch: records_pb2.RecordBatch, span: int) -> records_pb2.RecordBatch:
    """Returns an uncompressed batch in which empty records fill the missing offset deltas."""
    if not batch.offset_deltas:
        return batch
    records = [records_pb2.Record()] * span
    for delta, record in zip(batch.offset_deltas, batch.records.records, strict=True):
        records[delta] = record
    return records_pb2.RecordBatch(records=records_pb2.RecordList(records=records))


def keyed_records(batch: bytes, wanted: int) -> Iterator[tuple[int, bytes, bool]]:
    """Yields the offset delta and key of each `wanted` record with a key, and whether it is a
    tombstone. It skips the dead letters of a dead-letter topic: each is a failure of its own, and
    no version of its key."""
    has_dead_letters = LETTER_PREFIX.encode() in batch  # The broker never compresses them.
    parsed = parse(records_pb2.RecordBatch, decompressed(batch))
    records = parsed.records.records
    indexes = {delta: index for index, delta in enumerate(parsed.offset_deltas)}
    for delta in offsets_of(0, wanted):
        if indexes and delta not in indexes:
            continue  # the entry was repaired from a replica that has applied more
        record = records[indexes[delta] if indexes else delta]
        if has_dead_letters and any(
            header.name.startswith(LETTER_PREFIX) for header in record.headers
        ):
            continue
        key = record.key
        if key or record.HasField("key"):
            yield delta, key, not record.HasField("value")


def has_only_tombstones(batch: bytes | memoryview) -> bool:
    """Returns whether no record of a produced batch has a value. The batch need not be validated.
    It is False for one that is malformed, or too large to be parsed at once."""
    try:
        if is_costly(batch):
            return False
        records = parse(wire.OpaqueRecordBatch, decompressed(bytes(batch))).records.records
        merged = parse(records_pb2.Record, b"".join(records))  # Concatenated messages merge.
    except BatchRefused:
        return False
    return not merged.HasField("value")


def batch_without(batch: bytes, skipped: int) -> bytes:
    """Returns the batch of the stored records. `skipped` has a bit for each of the others."""
    opened = open_batch(batch)
    if opened.offset_deltas:  # Compaction has rewritten the entry from the stored records.
        return batch
    return select_records(opened, produced_indexes(opened.record_count, skipped))


def columns_without(columns: bytes, stored_count: int, skipped: int) -> bytes:
    """Returns the Columns message of the stored records."""
    if not columns:
        return columns
    parsed = command_pb2.Columns.FromString(columns)
    kept = produced_indexes(stored_count + skipped.bit_count(), skipped)
    if priorities := parsed.priorities:
        parsed.priorities = bytes(priorities[index] for index in kept)
    for name in _TIME_COLUMNS:
        if values := getattr(parsed, name)[:]:
            getattr(parsed, name)[:] = [values[index] for index in kept]
    return parsed.SerializeToString()


def produced_indexes(count: int, skipped: int) -> list[int]:
    """Returns the indexes of the stored records among the `count` that were produced."""
    marks = f"{skipped:0{count}b}"[::-1]  # Character n is bit n.
    return [index for index, mark in enumerate(marks) if mark == "0"]


def _deltas(batch: wire.OpaqueRecordBatch) -> Sequence[int]:
    return batch.offset_deltas[:] or range(batch.record_count)


def _kept_indexes(deltas: Sequence[int], removed: int) -> list[int]:
    marks = f"{removed:b}"[::-1].ljust(deltas[-1] + 1 if deltas else 0, "0")
    return [index for index, delta in enumerate(deltas) if marks[delta] == "0"]
