"""Reads and writes batches that lack some of the records with which they were produced.

A record's place is its distance from the base offset of its batch, and never changes. A batch that
lacks some places lists the others in `offset_deltas`. Sets of places are integers with a bit each.

Records go missing in two ways. Compaction leaves gaps at the *removed* places. Deduplication drops
*skipped* records: they stay in the log entry, because duplicates are detected only when the entry
is applied, but they get no offsets and no reader sees them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import zstandard

from node.base.records.batches import open_batch, select_records
from node.base.records.compression import COMPRESSED, decompressed
from node.base.records.deaths import LETTER_PREFIX
from node.base.records.ingest import CODEC_ZSTD, parse
from node.partition.offset_bits import offsets_of
from node.v1 import command_pb2
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2

_COUNT_TAG = b"\x10"  # of RecordBatch.record_count, with which a node begins every batch

_TIME_COLUMNS = ("deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms")


def batch_count(batch: bytes) -> int | None:
    """Returns the number of records without parsing the batch. It is None if the batch does not
    begin with that number, and is therefore as its producer wrote it."""
    if not batch.startswith(_COUNT_TAG):
        return None if batch else 0  # a restore stores empty batches in place of removed ones
    count = 0
    for number, byte in enumerate(batch[1:4]):  # The count is a varint of up to three bytes.
        count |= (byte & 0x7F) << 7 * number
        if byte < 0x80:
            break
    return count


def is_dense(batch: bytes, span: int) -> bool:
    """Returns True if the batch certainly has all of `span` places."""
    return batch_count(batch) in (None, span)


def places_of(batch: bytes) -> Sequence[int]:
    """Returns the place of each record."""
    return _places(parse(wire.OpaqueRecordBatch, batch))


def offsets_and_size(delivery: wire.Delivery) -> tuple[Sequence[int], int]:
    """Returns the offsets of the records in a delivery of a Read, and the size of its batch. They
    come together because each access to `delivery.batch` copies it."""
    base_offset = delivery.base_offset
    next_offset = delivery.next_offset
    batch = delivery.batch
    if is_dense(batch, next_offset - base_offset):
        return range(base_offset, next_offset), len(batch)
    return [base_offset + place for place in places_of(batch)], len(batch)


def surviving(batch: bytes, removed: int) -> tuple[int | None, bytes]:
    """Returns the first place that is not `removed`, and an uncompressed batch of the survivors
    whose deltas count from there. The place is None if no record is left."""
    opened = open_batch(batch)
    places = _places(opened)
    if not (kept := _kept_indexes(places, removed)):
        return None, b""
    if not opened.offset_deltas:
        opened.offset_deltas.extend(places)
    return places[kept[0]], select_records(opened, kept)


def shrunk(batch: bytes, removed: int, *, saving_min: float = 0.0) -> bytes | None:
    """Returns the batch without the `removed` places, compressed if it was. Returns None unless
    that saves more than the given share of its records' bytes, and some records survive."""
    opened = open_batch(batch)
    places = _places(opened)
    records = opened.records.records
    kept = _kept_indexes(places, removed)
    listed = wire.OpaqueRecordList(records=[records[index] for index in kept])
    if not kept or listed.ByteSize() >= (1 - saving_min) * opened.records.ByteSize():
        return None
    result = wire.OpaqueRecordBatch(
        record_count=len(kept),
        features=opened.features,
        records=listed,
        offset_deltas=[places[index] for index in kept],
    )
    if opened.key_hashes:
        result.key_hashes.extend(opened.key_hashes[index] for index in kept)
    if parse(wire.OpaqueRecordBatch, batch).HasField("compressed"):
        body = listed.SerializeToString()
        result.compressed = zstandard.compress(body)
        result.codec = CODEC_ZSTD
        result.uncompressed_bytes = len(body)
        result.features |= COMPRESSED
    data = result.SerializeToString()
    return data if len(data) < len(batch) else None


def padded(batch: records_pb2.RecordBatch, span: int) -> records_pb2.RecordBatch:
    """Returns an uncompressed batch in which empty records fill the missing places."""
    if not batch.offset_deltas:
        return batch
    records = [records_pb2.Record()] * span
    for place, record in zip(batch.offset_deltas, batch.records.records, strict=True):
        records[place] = record
    return records_pb2.RecordBatch(records=records_pb2.RecordList(records=records))


def keyed_records(batch: bytes, wanted: int) -> Iterator[tuple[int, bytes, bool]]:
    """Yields the place and key of each `wanted` record with a key, and whether it is a
    tombstone. It skips the dead letters of a dead-letter topic: each is a failure of its own, and
    no version of its key."""
    has_dead_letters = LETTER_PREFIX.encode() in batch  # The broker never compresses them.
    parsed = parse(records_pb2.RecordBatch, decompressed(batch))
    records = parsed.records.records
    indexes = {place: index for index, place in enumerate(parsed.offset_deltas)}
    for place in offsets_of(0, wanted):
        if indexes and place not in indexes:
            continue  # the entry was repaired from a replica that has applied more
        record = records[indexes[place] if indexes else place]
        if has_dead_letters and any(
            header.name.startswith(LETTER_PREFIX) for header in record.headers
        ):
            continue
        key = record.key
        if key or record.HasField("key"):
            yield place, key, not record.HasField("value")


def batch_without(batch: bytes, skipped: int) -> bytes:
    """Returns the batch of the stored records. `skipped` has a bit for each of the others."""
    opened = open_batch(batch)
    if opened.offset_deltas:  # Compaction has rewritten the entry from the stored records.
        return batch
    return select_records(opened, kept_places(opened.record_count, skipped))


def columns_without(columns: bytes, stored_count: int, skipped: int) -> bytes:
    """Returns the Columns message of the stored records."""
    if not columns:
        return columns
    parsed = command_pb2.Columns.FromString(columns)
    kept = kept_places(stored_count + skipped.bit_count(), skipped)
    if priorities := parsed.priorities:
        parsed.priorities = bytes(priorities[place] for place in kept)
    for name in _TIME_COLUMNS:
        if values := getattr(parsed, name)[:]:
            getattr(parsed, name)[:] = [values[place] for place in kept]
    return parsed.SerializeToString()


def kept_places(count: int, skipped: int) -> list[int]:
    """Returns the places of the stored records among the `count` that were produced."""
    marks = f"{skipped:0{count}b}"[::-1]  # Character n is bit n.
    return [place for place, mark in enumerate(marks) if mark == "0"]


def _places(batch: wire.OpaqueRecordBatch) -> Sequence[int]:
    return batch.offset_deltas[:] or range(batch.record_count)


def _kept_indexes(places: Sequence[int], removed: int) -> list[int]:
    marks = f"{removed:b}"[::-1].ljust(places[-1] + 1 if places else 0, "0")
    return [index for index, place in enumerate(places) if marks[place] == "0"]
