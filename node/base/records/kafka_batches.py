"""Stores a Kafka batch as it arrived, and converts it to a record list for all other readers.

The stored batch is an ordinary RecordBatch with the codec CODEC_KAFKA. Its `compressed` field holds
the Kafka batch, whose records may or may not be compressed. Its `uncompressed_bytes` is an upper
bound for the size of the record list. The Kafka listener decides which batches are stored this way.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from node.base.records import kafka_codecs
from node.base.records.chunks import QUICK_BYTES
from node.base.records.ingest import FEATURES, BatchRefused
from node.base.records.wire_fields import FieldHeads, field_head, fields_of
from node.partition.commands import UNSTAMPED, Append, Reason
from node.v1 import wire_pb2 as wire
from node.v1.kafka_record_pb2 import KafkaRecordDetails
from quorumq.v1.records_pb2 import Record

CODEC_KAFKA = 1_000  # It is no quorumq.v1.Codec, so clients can neither send nor accept it.
# This bit of Append.features marks such a batch. It stays when compaction rewrites the batch.
KAFKA_ENCODED = 1 << 44
KAFKA_PROTOCOL = b"\x02"  # This begins the protocol data of a record from Kafka.

# A conversion cannot be paused, so these limit what is stored in this encoding.
LIST_BYTES_MAX = QUICK_BYTES
ITEMS_MAX = 30_000  # records and headers

HEADER_BYTES = 61
CODEC_MASK = 0x07
LOG_APPEND_TIME = 0x08  # In a stored batch, it means that the records have no timestamps.
_ATTRIBUTES_AT = 22  # the byte of the header that has these bits
# The reader checks every length, but can read two varints (20 bytes) past the end of its buffer.
# These bytes follow the buffer, and make such a varint invalid.
READER_GUARD = b"\xff" * 32

# A record and a header are at most this much larger in a record list than in a Kafka batch.
_RECORD_GROWTH_BYTES = 9
_HEADER_GROWTH_BYTES = 6
_CODEC_NOTE_BYTES = 6

# A header's name and value have the same field numbers as a record's key and value.
KEY_HEADS = FieldHeads(Record.KEY_FIELD_NUMBER)
VALUE_HEADS = FieldHeads(Record.VALUE_FIELD_NUMBER)
HEADER_HEADS = FieldHeads(Record.HEADERS_FIELD_NUMBER)
_RECORD_HEADS = FieldHeads(wire.OpaqueRecordList.RECORDS_FIELD_NUMBER)
_BODY_FIELD = wire.OpaqueRecordBatch.COMPRESSED_FIELD_NUMBER
_FIELDS_UP_TO_BODY = 4  # as `kafka_append` writes them


class StoredKafkaBatch(NamedTuple):
    """Holds a Kafka batch, and the `features` field of the stored batch around it."""

    data: memoryview
    features: int


def list_bytes_bound(kafka_bytes: int, record_count: int, header_count: int) -> int:
    """Returns an upper bound for the record list of this many bytes of uncompressed records."""
    growth = _RECORD_GROWTH_BYTES * record_count + _HEADER_GROWTH_BYTES * header_count
    return kafka_bytes + growth + _CODEC_NOTE_BYTES


def kafka_append(kafka_batch: bytes, record_count: int, list_bytes: int) -> Append:
    """Returns the unstamped command that stores a validated Kafka batch."""
    envelope = wire.OpaqueRecordBatch(
        record_count=record_count, codec=CODEC_KAFKA, uncompressed_bytes=list_bytes
    )
    head = field_head(_BODY_FIELD, len(kafka_batch))
    batch = b"".join((envelope.SerializeToString(), head, kafka_batch))
    return Append(UNSTAMPED, batch, record_count, features=FEATURES["compression"] | KAFKA_ENCODED)


def kafka_batch_in(batch: bytes | memoryview) -> StoredKafkaBatch | None:
    """Returns the Kafka batch without copying it, or None if the stored batch has another
    encoding."""
    view = memoryview(batch)
    with suppress(DecodeError):  # A client's batch may have fields that `fields_of` cannot skip.
        for number, begin, value_at, end in islice(fields_of(view), _FIELDS_UP_TO_BODY):
            if number == _BODY_FIELD:
                # A client may repeat a field, and only the last one counts.
                envelope = wire.OpaqueRecordBatch.FromString(b"".join((view[:begin], view[end:])))
                if envelope.codec != CODEC_KAFKA:
                    return None
                return StoredKafkaBatch(view[value_at:end], envelope.features)
    return None


def is_compressed(kafka_batch: bytes) -> bool:
    return bool(kafka_batch[_ATTRIBUTES_AT] & CODEC_MASK)


def record_list(kafka_batch: bytes) -> bytes:
    """Returns the encoded record list into which the Kafka listener would have transcoded a batch.

    Raises BatchRefused. The work is bounded for any input, because a client's batch may claim this
    codec and be decompressed before it is validated.
    """
    # A node without a Kafka listener, and the command line, rarely need this large library.
    from aiokafka.errors import CorruptRecordException
    from aiokafka.record.default_records import DefaultRecordBatch

    if not HEADER_BYTES < len(kafka_batch) <= LIST_BYTES_MAX:
        raise BatchRefused(Reason.MALFORMED_BATCH, f"a body of {len(kafka_batch)} bytes")
    header = bytearray(kafka_batch[:HEADER_BYTES])
    attributes = header[_ATTRIBUTES_AT]
    header[_ATTRIBUTES_AT] = 0  # The reader must not decompress, because it has no limit.
    codec = attributes & CODEC_MASK
    body = kafka_codecs.decompress(codec, memoryview(kafka_batch)[HEADER_BYTES:], LIST_BYTES_MAX)
    guarded = memoryview(b"".join((header, *body, READER_GUARD)))
    try:
        records = DefaultRecordBatch(guarded[: -len(READER_GUARD)])
        return _encoded(records, _codec_note(codec), keeps_times=not attributes & LOG_APPEND_TIME)
    except (CorruptRecordException, OverflowError, MemoryError, ValueError) as error:
        raise BatchRefused(Reason.MALFORMED_BATCH, f"a record is malformed: {error}") from error


def _codec_note(codec: int) -> bytes:
    """Returns the field by which the first record tells in which codec Kafka consumers get it."""
    if not codec:
        return b""
    details = KafkaRecordDetails(batch_codec=codec).SerializeToString()
    return Record(protocol_data=KAFKA_PROTOCOL + details).SerializeToString()


class _HeaderHeads(dict[tuple[str, int | None], bytes]):
    """Maps a header's name and the size of its value to the bytes that precede the value."""

    def __missing__(self, key: tuple[str, int | None]) -> bytes:
        name, size = key
        encoded = name.encode()
        fields = KEY_HEADS[len(encoded)] + encoded + (b"" if size is None else VALUE_HEADS[size])
        head = self[key] = HEADER_HEADS[len(fields) + (size or 0)] + fields
        return head


def _encoded(records: Iterable[Any], codec_note: bytes, *, keeps_times: bool) -> bytes:
    """Joins the fields of each Record by hand, which is much faster than building it."""
    header_heads = _HeaderHeads()
    join = b"".join
    parts: list[bytes] = []
    items_left = ITEMS_MAX
    timestamp_ms = None
    timestamp = b""
    for record in records:
        if keeps_times and record.timestamp != timestamp_ms:
            timestamp_ms = record.timestamp
            timestamp = Record(timestamp_ms=timestamp_ms).SerializeToString()
        key = record.key
        value = record.value
        headers = record.headers
        items_left -= 1 + len(headers)
        if items_left < 0:
            raise ValueError("the batch has too many records and headers")
        fields = [] if key is None else [KEY_HEADS[len(key)], key]
        fields += (timestamp,) if value is None else (VALUE_HEADS[len(value)], value, timestamp)
        for name, value in headers:
            if value is None:
                fields.append(header_heads[name, None])
            else:
                fields += header_heads[name, len(value)], value
        if not parts:
            fields.append(codec_note)
        encoded = join(fields)
        parts += _RECORD_HEADS[len(encoded)], encoded
    return join(parts)
