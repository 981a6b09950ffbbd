"""Converts a stored batch to what its reader accepts.

A batch with the feature COMPRESSED has an encoded body: a record list in zstd, or a Kafka batch
(see kafka_batches.py). Clients know only the first. For them, the second is converted to what the
Kafka listener would have stored in its place.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

import zstandard

from node.base.records.ingest import BYTES_LIMIT, CODEC_ZSTD, FEATURES, decompress, parse
from node.base.records.kafka_batches import (
    CODEC_KAFKA,
    HEADER_BYTES,
    KAFKA_ENCODED,
    is_compressed,
    record_list,
)
from node.base.records.wire_fields import field_head
from node.v1 import wire_pb2 as wire

COMPRESSED = FEATURES["compression"]
ZSTD_LEVEL = 1
_NEAR_END_BYTES_MAX = 8 << 20
_OTHERS_BYTES_MAX = 4 << 20
_CONVERSION_OVERHEAD_BYTES = 400

_Convert = Callable[[bytes], bytes]


class _RecentConversions:
    """Remembers the most recently used results of converting Kafka batches."""

    def __init__(self, bytes_max: int) -> None:
        self._room = bytes_max
        # The Kafka batch and the result, by conversion and by the header, which has a checksum.
        self._entries: OrderedDict[tuple[_Convert, bytes], tuple[bytes, bytes]] = OrderedDict()

    def get(self, convert: _Convert, kafka_batch: bytes) -> bytes | None:
        key = convert, kafka_batch[:HEADER_BYTES]
        known = self._entries.get(key)
        if known is None or known[0] != kafka_batch:
            return None
        self._entries.move_to_end(key)
        return known[1]

    def add(self, convert: _Convert, kafka_batch: bytes, result: bytes) -> None:
        key = convert, kafka_batch[:HEADER_BYTES]
        if key not in self._entries:
            self._entries[key] = kafka_batch, result
            self._room -= _CONVERSION_OVERHEAD_BYTES + len(kafka_batch) + len(result)
        while self._room < 0:
            _, oldest = self._entries.popitem(last=False)
            self._room += _CONVERSION_OVERHEAD_BYTES + sum(map(len, oldest))


# Several readers follow the end of a partition, and some take a few records at a time. A replay
# converts batches much faster than they arrive, so it must not evict those near the end.
_near_end = _RecentConversions(_NEAR_END_BYTES_MAX)
_others = _RecentConversions(_OTHERS_BYTES_MAX)


def _remembered(convert: _Convert, kafka_batch: bytes) -> bytes | None:
    return _near_end.get(convert, kafka_batch) or _others.get(convert, kafka_batch)


def _converted(convert: _Convert, kafka_batch: bytes, *, is_near_end: bool) -> bytes:
    if (result := _remembered(convert, kafka_batch)) is None:
        result = convert(kafka_batch)
        (_near_end if is_near_end else _others).add(convert, kafka_batch, result)
    return result


def take_record_list(
    opened: wire.OpaqueRecordBatch, bytes_max: int = BYTES_LIMIT, *, is_near_end: bool = False
) -> bytes:
    """Removes the encoded body from a batch, and returns its record list. Raises BatchRefused."""
    if opened.codec == CODEC_KAFKA:
        body = _plain_list(opened.compressed, is_near_end=is_near_end)
    else:
        body = decompress(opened.compressed, opened.uncompressed_bytes, bytes_max)
    opened.ClearField("compressed")
    opened.codec = 0
    opened.uncompressed_bytes = 0
    opened.features &= ~COMPRESSED
    return body


def decompressed(batch: bytes) -> bytes:
    """Returns the batch without compression. The compressed body is an encoded record list, so it
    is inserted unparsed. That takes 1 ms instead of 40 ms for 100,000 records."""
    return as_sent(batch, accepts_zstd=False)


def _with_plain_body(opened: wire.OpaqueRecordBatch, *, is_near_end: bool) -> bytes:
    body = take_record_list(opened, is_near_end=is_near_end)
    head = field_head(opened.RECORDS_FIELD_NUMBER, len(body))
    return b"".join((opened.SerializeToString(), head, body))


def decompressed_bytes(batch: bytes | memoryview) -> int:
    """Returns the size of `decompressed(batch)` or a little more, without decompressing it."""
    envelope = parse(wire.OpaqueRecordBatch, batch)
    return len(batch) - len(envelope.compressed) + envelope.uncompressed_bytes


def has_compressed_records(batch: bytes) -> bool:
    """Returns whether a batch is compressed. The encoded body of a Kafka batch need not be."""
    envelope = parse(wire.OpaqueRecordBatch, batch)
    if envelope.codec == CODEC_KAFKA:
        return is_compressed(envelope.compressed)
    return envelope.HasField("compressed")


def is_sent_as_stored(features: int, *, accepts_zstd: bool) -> bool:
    """Returns whether a client can read a batch with these features. Others need `as_sent`."""
    return not features & (KAFKA_ENCODED if accepts_zstd else COMPRESSED)


def as_sent(batch: bytes, *, accepts_zstd: bool, is_near_end: bool = False) -> bytes:
    """Returns a stored batch in an encoding that the client knows. `is_near_end` marks a batch that
    the other followers of its partition are about to read too."""
    opened = parse(wire.OpaqueRecordBatch, batch)
    if not opened.HasField("compressed") or (accepts_zstd and opened.codec != CODEC_KAFKA):
        return batch
    if not (accepts_zstd and is_compressed(kafka_batch := opened.compressed)):
        return _with_plain_body(opened, is_near_end=is_near_end)
    opened.MergeFromString(_converted(_zstd_fields, kafka_batch, is_near_end=is_near_end))
    return opened.SerializeToString()


def _plain_list(kafka_batch: bytes, *, is_near_end: bool) -> bytes:
    """Returns the record list. Decompressing another reader's result is faster than converting."""
    if (remembered := _remembered(_zstd_fields, kafka_batch)) is None:
        return _converted(record_list, kafka_batch, is_near_end=is_near_end)
    fields = wire.OpaqueRecordBatch.FromString(remembered)
    return decompress(fields.compressed, fields.uncompressed_bytes, BYTES_LIMIT)


def _zstd_fields(kafka_batch: bytes) -> bytes:
    """Returns the fields of a RecordBatch that hold these records in zstd. The record list is not
    remembered, because it would take the room of many such results."""
    body = _remembered(record_list, kafka_batch) or record_list(kafka_batch)
    fields = wire.OpaqueRecordBatch(
        compressed=zstandard.compress(body, ZSTD_LEVEL),
        codec=CODEC_ZSTD,
        uncompressed_bytes=len(body),
    )
    return fields.SerializeToString()
