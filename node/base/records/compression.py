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
_CONVERSIONS_BYTES_MAX = 8 << 20
_CONVERSION_OVERHEAD_BYTES = 400


class _RecentConversions:
    """Remembers converted Kafka batches, because a reader often takes a few records at a time, and
    several readers follow the end of a partition."""

    def __init__(self) -> None:
        self._room = _CONVERSIONS_BYTES_MAX
        # The Kafka batch and the result, by conversion and by the header, which has a checksum.
        self._entries: OrderedDict[tuple[object, bytes], tuple[bytes, bytes]] = OrderedDict()

    def of(self, convert: Callable[[bytes], bytes], kafka_batch: bytes) -> bytes:
        key = convert, kafka_batch[:HEADER_BYTES]
        known = self._entries.get(key)
        if known is not None and known[0] == kafka_batch:
            self._entries.move_to_end(key)
            return known[1]
        result = convert(kafka_batch)
        if known is None:
            self._entries[key] = kafka_batch, result
            self._room -= _CONVERSION_OVERHEAD_BYTES + len(kafka_batch) + len(result)
        while self._room < 0:
            _, oldest = self._entries.popitem(last=False)
            self._room += _CONVERSION_OVERHEAD_BYTES + sum(map(len, oldest))
        return result


_conversions = _RecentConversions()


def take_record_list(opened: wire.OpaqueRecordBatch, bytes_max: int = BYTES_LIMIT) -> bytes:
    """Removes the encoded body from a batch, and returns its record list. Raises BatchRefused."""
    if opened.codec == CODEC_KAFKA:
        body = _conversions.of(record_list, opened.compressed)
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
    opened = parse(wire.OpaqueRecordBatch, batch)
    return _with_plain_body(opened) if opened.HasField("compressed") else batch


def _with_plain_body(opened: wire.OpaqueRecordBatch) -> bytes:
    body = take_record_list(opened)
    head = field_head(opened.RECORDS_FIELD_NUMBER, len(body))
    return b"".join((opened.SerializeToString(), head, body))


def decompressed_bytes(batch: bytes | memoryview) -> int:
    """Returns the size of `decompressed(batch)` or a little more, without decompressing it."""
    envelope = parse(wire.OpaqueRecordBatch, batch)
    return len(batch) - len(envelope.compressed) + envelope.uncompressed_bytes


def is_sent_as_stored(features: int, *, accepts_zstd: bool) -> bool:
    """Returns whether a client can read a batch with these features. Others need `as_sent`."""
    return not features & (KAFKA_ENCODED if accepts_zstd else COMPRESSED)


def as_sent(batch: bytes, *, accepts_zstd: bool) -> bytes:
    """Returns a stored batch in an encoding that the client knows."""
    if not accepts_zstd:
        return decompressed(batch)
    opened = parse(wire.OpaqueRecordBatch, batch)
    if opened.codec != CODEC_KAFKA:
        return batch
    kafka_batch = opened.compressed
    if not is_compressed(kafka_batch):
        return _with_plain_body(opened)
    opened.MergeFromString(_conversions.of(_zstd_fields, kafka_batch))
    return opened.SerializeToString()


def _zstd_fields(kafka_batch: bytes) -> bytes:
    """Returns the fields of a RecordBatch that hold these records in zstd."""
    body = _conversions.of(record_list, kafka_batch)
    fields = wire.OpaqueRecordBatch(
        compressed=zstandard.compress(body, ZSTD_LEVEL),
        codec=CODEC_ZSTD,
        uncompressed_bytes=len(body),
    )
    return fields.SerializeToString()
