"""Describes the header of a Kafka record batch (message format 2), and its checksum."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

import google_crc32c

from node.base.records.kafka_batches import CODEC_MASK as CODEC_MASK
from node.base.records.kafka_batches import HEADER_BYTES as HEADER_BYTES
from node.base.records.kafka_batches import LOG_APPEND_TIME as LOG_APPEND_TIME
from node.protocols.kafka.errors import KafkaCode, KafkaRefused

MAGIC = 2
TRANSACTIONAL = 0x10
CONTROL = 0x20
NO_TIMESTAMP = -1

# The checksum ends the first part of the header, and covers everything after it.
_UNCHECKED = struct.Struct(">qiibI")  # base offset, length, leader epoch, magic, checksum
_CHECKED = struct.Struct(">hiqqqhii")  # the fields of KafkaBatchHeader
_OFFSET_BYTES = 8
# The length field counts neither itself nor the base offset.
_UNCOUNTED_BYTES = 12


class KafkaBatchHeader(NamedTuple):
    """Holds the fields that the checksum covers."""

    attributes: int
    last_offset_delta: int
    base_timestamp_ms: int
    max_timestamp_ms: int
    producer_id: int = -1
    producer_epoch: int = -1
    base_sequence: int = -1
    record_count: int = 0


def parse_header(data: bytes) -> KafkaBatchHeader:
    """Checks that `data` is exactly one undamaged batch. Raises KafkaRefused."""
    if len(data) < _UNCHECKED.size:
        raise invalid(f"{len(data)} bytes are too few for a record batch")
    base_offset, length, _, magic, checksum = _UNCHECKED.unpack_from(data)
    if magic in (0, 1):
        raise invalid(f"message format {magic} is not supported")
    if magic != MAGIC:
        raise _corrupt(f"message format {magic} is unknown")
    size = length + _UNCOUNTED_BYTES
    if not HEADER_BYTES <= size <= len(data):
        raise invalid(f"the batch claims {size} bytes, but has {len(data)}")
    if size < len(data):
        raise invalid("a partition may have only one record batch")
    if base_offset:
        raise invalid(f"the base offset of a produced batch must be 0, not {base_offset}")
    if google_crc32c.value(data[_UNCHECKED.size :]) != checksum:
        raise _corrupt("the checksum of the batch is wrong")
    return KafkaBatchHeader._make(_CHECKED.unpack_from(data, _UNCHECKED.size))


def fetched_batches(data: bytes) -> Iterator[tuple[int, int, KafkaBatchHeader, bytes]]:
    """Yields the base offset, leader epoch, header and bytes of each batch of a fetch response,
    whose last batch may be cut off. Raises KafkaRefused."""
    at = 0
    while at + _UNCHECKED.size <= len(data):
        base_offset, length, epoch, magic, checksum = _UNCHECKED.unpack_from(data, at)
        if magic != MAGIC:
            raise invalid(f"message format {magic} is not supported")
        start = at
        at += length + _UNCOUNTED_BYTES
        if at > len(data):
            return
        checked = data[start + _UNCHECKED.size : at]
        if at - start < HEADER_BYTES or google_crc32c.value(checked) != checksum:
            raise _corrupt("the checksum of the batch is wrong")
        header = KafkaBatchHeader._make(_CHECKED.unpack_from(checked))
        yield base_offset, epoch, header, data[start:at]


def framed(base_offset: int, header: KafkaBatchHeader, records: bytes | memoryview) -> bytes:
    """Returns the batch that consists of this header and these encoded records."""
    checked = _CHECKED.pack(*header) + records
    length = _UNCHECKED.size + len(checked) - _UNCOUNTED_BYTES
    return _UNCHECKED.pack(base_offset, length, -1, MAGIC, google_crc32c.value(checked)) + checked


def stored_header(batch: memoryview) -> KafkaBatchHeader:
    """Returns the header of a batch that has been checked before."""
    return KafkaBatchHeader._make(_CHECKED.unpack_from(batch, _UNCHECKED.size))


def at_offset(base_offset: int, batch: memoryview) -> list[bytes | memoryview]:
    """Returns the parts of a batch with another base offset, which its checksum does not cover."""
    return [base_offset.to_bytes(_OFFSET_BYTES), batch[_OFFSET_BYTES:]]


def bare_header(header: KafkaBatchHeader) -> bytes:
    """Returns a header without length and checksum, which suffices for reading records."""
    return _UNCHECKED.pack(0, 0, -1, MAGIC, 0) + _CHECKED.pack(*header)


def varint(number: int) -> bytes:
    """Encodes an unsigned number, which Kafka and protobuf do in the same way."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def invalid(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.INVALID_RECORD, message)


def _corrupt(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.CORRUPT_MESSAGE, message)
