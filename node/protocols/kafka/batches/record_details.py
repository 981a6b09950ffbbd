"""Converts headers and unusual timestamps between Kafka records and quorumq records.

Kafka allows negative timestamps, any header name, and more headers than quorumq does. These
"details" are stored in `Record.protocol_data`, and restored for Kafka consumers.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import islice

from google.protobuf.message import DecodeError

from node.api.records import (
    HEADERS_MAX,
    NUMBER_MAX,
    WireProtocol,
    fields_of,
    is_ordinary_name,
    payload_of,
    protocol_data,
)
from node.v1.kafka_record_pb2 import KafkaRecordDetails
from quorumq.v1 import records_pb2 as pb

KafkaHeader = tuple[str, bytes | None]

KAFKA_HEADERS_MAX = 10_000
# Details and headers up to these sizes are parsed without counting their fields first.
_UNCOUNTED_BYTES_MAX = 64 << 10
_UNCOUNTED_HEADER_BYTES_MAX = 256
_NUMBERS = {
    pb.HEADER_TYPE_INT64: struct.Struct(">q"),
    pb.HEADER_TYPE_TIMESTAMP_MS: struct.Struct(">q"),
    pb.HEADER_TYPE_DOUBLE: struct.Struct(">d"),
}
_BOOLEANS = {b"\x00": b"false", b"\x01": b"true"}


def detailed_record(timestamp_ms: int | None, headers: Sequence[KafkaHeader]) -> pb.Record:
    """Returns a record with this timestamp and these headers, but without key and value."""
    record = pb.Record()
    details = KafkaRecordDetails()
    if timestamp_ms is not None and timestamp_ms < 0:
        details.timestamp_ms = timestamp_ms
    elif timestamp_ms is not None:
        record.timestamp_ms = timestamp_ms
    for position, (name, value) in enumerate(headers):
        if is_ordinary_name(name) and len(record.headers) < HEADERS_MAX:
            record.headers.add(name=name, value=value)
        else:
            details.headers.add(position=position, name=name, value=value)
    if payload := details.SerializeToString():
        record.protocol_data = protocol_data(WireProtocol.KAFKA, payload)
    return record


def with_batch_codec(encoded: bytes, codec: int) -> bytes:
    """Notes the codec of a produced batch in its first record, which is given serialized."""
    record = pb.Record.FromString(encoded)
    payload = payload_of(record, WireProtocol.KAFKA) or b""
    payload += KafkaRecordDetails(batch_codec=codec).SerializeToString()
    record.protocol_data = protocol_data(WireProtocol.KAFKA, payload)
    return record.SerializeToString()


def batch_codec(data: bytes) -> tuple[int, bool]:
    """Returns the codec that this protocol data notes, and whether it holds other details too."""
    details = _details(pb.Record(protocol_data=data))
    return details.batch_codec, bool(details.headers or details.timestamp_ms)


def kafka_header(header: pb.Header) -> KafkaHeader:
    """Kafka's headers have no types, so numbers and booleans become text."""
    if not header.HasField("value"):
        return header.name, None
    value = header.value
    if header.type == pb.HEADER_TYPE_BOOL:
        value = _BOOLEANS.get(value, value)
    elif (layout := _NUMBERS.get(header.type)) is not None and len(value) == layout.size:
        value = repr(layout.unpack(value)[0]).encode()
    return header.name, value


def restore_details(record: pb.Record, timestamp_ms: int, headers: list[KafkaHeader]) -> int:
    """Inserts the record's hidden headers, and returns its Kafka timestamp."""
    details = _details(record)
    for hidden in details.headers[:KAFKA_HEADERS_MAX]:
        value = hidden.value if hidden.HasField("value") else None
        headers.insert(hidden.position, (hidden.name, value))
    return details.timestamp_ms if -NUMBER_MAX <= details.timestamp_ms < 0 else timestamp_ms


def _details(record: pb.Record) -> KafkaRecordDetails:
    """Any producer can write protocol data, so details that cannot be parsed are ignored."""
    payload = payload_of(record, WireProtocol.KAFKA) or b""
    try:
        if len(payload) > _UNCOUNTED_BYTES_MAX:
            _check_field_count(memoryview(payload))
        return KafkaRecordDetails.FromString(payload)
    except DecodeError:
        return KafkaRecordDetails()


def _check_field_count(payload: memoryview) -> None:
    """Raises DecodeError for more fields than this module writes. An empty header would grow from
    two bytes to 64 when it is parsed."""
    for count, (_, _, start, end) in enumerate(fields_of(payload), 1):
        if count > KAFKA_HEADERS_MAX + 2:  # with the timestamp and the codec
            raise DecodeError("too many fields")
        is_long = end - start > _UNCOUNTED_HEADER_BYTES_MAX
        if is_long and any(islice(fields_of(payload[start:end]), 3, 4)):  # A header has three.
            raise DecodeError("too many fields")
