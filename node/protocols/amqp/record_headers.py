"""Converts between the fields of AMQP tables and the headers of records."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from decimal import Decimal

from node.api.records import NUMBER_MAX, RENAMED_PREFIX
from node.protocols.amqp.properties import BasicProperty
from node.protocols.amqp.tables import EpochSeconds, FieldTable, FieldValue, encode_fields
from quorumq.v1 import records_pb2 as pb

# This header carries a record's key.
KEY_HEADER = "x-key"
# Other protocols see these properties as headers.
PROPERTY_HEADERS = {
    BasicProperty.CONTENT_TYPE: "content-type",
    BasicProperty.CONTENT_ENCODING: "content-encoding",
    BasicProperty.CORRELATION_ID: "correlation-id",
    BasicProperty.REPLY_TO: "reply-to",
    BasicProperty.MESSAGE_ID: "message-id",
    BasicProperty.TYPE: "type",
    BasicProperty.USER_ID: "user-id",
    BasicProperty.APP_ID: "app-id",
}

_INT64 = struct.Struct(">q")
_DOUBLE = struct.Struct(">d")


def headers_of(table: FieldTable) -> Iterator[pb.Header]:
    """Converts each field whose name is UTF-8. A table or an array becomes its encoding."""
    for name, value in table.items():
        if is_text(name):
            kind, data = typed_bytes(value)
            yield pb.Header(name=name, value=data, type=kind)


def field_name(header: pb.Header) -> str:
    """Returns the name of another protocol's header, which must not pass for the record's key."""
    return RENAMED_PREFIX + header.name if header.name == KEY_HEADER else header.name


def is_text(name: str) -> bool:
    """Returns whether a decoded field name was valid UTF-8."""
    return name.isascii() or not any("\udc80" <= character <= "\udcff" for character in name)


def typed_bytes(value: FieldValue) -> tuple[pb.HeaderType, bytes | None]:
    match value:
        case str():
            return pb.HEADER_TYPE_STRING, value.encode()
        case None | bytes():
            return pb.HEADER_TYPE_BYTES, value
        case bool():
            return pb.HEADER_TYPE_BOOL, bytes([value])
        case EpochSeconds():
            return pb.HEADER_TYPE_TIMESTAMP_MS, _INT64.pack(min(value * 1000, NUMBER_MAX))
        case int():
            return pb.HEADER_TYPE_INT64, _INT64.pack(value)
        case float():
            return pb.HEADER_TYPE_DOUBLE, _DOUBLE.pack(value)
        case Decimal():
            return pb.HEADER_TYPE_STRING, format(value, "f").encode()
        case _:
            return pb.HEADER_TYPE_BYTES, encode_fields({"": value})


def field_value(header: pb.Header) -> FieldValue:
    """Returns text for an untyped value that is UTF-8, such as that of a Kafka header."""
    if not header.HasField("value"):
        return None
    data = header.value
    kind = header.type
    if kind == pb.HEADER_TYPE_BOOL and len(data) == 1:
        return data != b"\x00"
    if len(data) == _INT64.size:
        if kind == pb.HEADER_TYPE_INT64:
            return int.from_bytes(data, signed=True)
        if kind == pb.HEADER_TYPE_DOUBLE:
            return float(_DOUBLE.unpack(data)[0])
        if kind == pb.HEADER_TYPE_TIMESTAMP_MS:
            return epoch_seconds(int.from_bytes(data, signed=True))
    return text_or_bytes(data)


def text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def epoch_seconds(at_ms: int) -> EpochSeconds:
    return EpochSeconds(max(0, at_ms // 1000))
