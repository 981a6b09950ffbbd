"""Converts messages to and from the basic class of AMQP 0-9-1, as RabbitMQ 4.2 does.

`stored` describes the protocol data and its forms. Letters such as b"S" are the field types of
AMQP 0-9-1 tables (see `amqp.tables`).
"""

from __future__ import annotations

import re
import struct
from contextlib import suppress
from functools import lru_cache
from typing import Any
from urllib.parse import quote
from uuid import UUID

from node.protocols.amqp import tables
from node.protocols.amqp.properties import (
    SHORT_STRING_BYTES_MAX,
    BasicProperty,
    PropertyValues,
    creation_time_ms,
    join_properties,
    split_properties,
    within_frame,
)
from node.protocols.amqp.record_headers import text_or_bytes
from node.protocols.amqp10 import codec
from node.protocols.amqp10.codec import WORK, Array, Symbol, Timestamp
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.errors import DecodeError
from node.protocols.amqp10.performatives import UINT_MAX
from node.protocols.amqp10.sections import Header, Message, Properties, Section, parse_message
from quorumq.v1.records_pb2 import Record

ENCODED_TYPE = "amqp-1.0"  # The body of a message of this type consists of AMQP 1.0 sections.
BASIC_TYPE = Symbol("x-basic-type")

_PERSISTENT = b"\x02"  # a delivery mode
_LONG_MAX = (1 << 63) - 1
_UNCONVERTED = ("x-exchange", "x-routing-key", "x-death", "x-opt-deaths")
_URN = re.compile(rb"urn:uuid:[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
# Each number has this field type in a table, and this layout.
_NUMBERS: dict[type, tuple[bytes, str]] = {
    bool: (b"t", ">?"),
    codec.Byte: (b"b", ">b"),
    codec.UByte: (b"B", ">B"),
    codec.Short: (b"s", ">h"),
    codec.UShort: (b"u", ">H"),
    codec.Int: (b"I", ">i"),
    codec.UInt: (b"i", ">I"),
    codec.ULong: (b"l", ">Q"),
    int: (b"l", ">q"),
    codec.Float: (b"f", ">f"),
    float: (b"d", ">d"),
}
_NUMBER_FIELDS = {field: (kind, layout) for kind, (field, layout) in _NUMBERS.items()}

# --- to AMQP 0-9-1


def to_basic(record: Record) -> tuple[bytes, bytes] | None:
    """Returns the properties and the body, or None unless the record is a valid 1.0 message."""
    data = record.protocol_data
    form = data[1:3]
    if data[:1] != stored.PROTOCOL or form == stored.COPIED_FORM:
        return None
    convert = _properties_cached if len(data) <= stored.CACHED_BYTES_MAX else _properties
    try:
        body, is_encoded = _body(form, record.value)
        properties, footer, replies = convert(data, is_encoded)
    except DecodeError:
        return None
    if replies and stored.unlisted(replies, record):
        return None
    return properties, body + footer if is_encoded else body


def _body(form: bytes, value: bytes) -> tuple[bytes, bool]:
    """Returns the AMQP 0-9-1 body, and whether it consists of encoded AMQP 1.0 sections."""
    if form in stored.DATA_FORMS:
        return value, False
    if form != stored.ENCODED_FORM:
        return stored.encoded_body(form, value), True
    body = parse_message(value)
    if body.body_kind in (Section.DATA, None):
        return stored.joined_data(body), False
    return value, True


def _properties(data: bytes, is_encoded: bool) -> tuple[bytes, bytes, tuple[bytes, ...]]:
    """Returns the AMQP 0-9-1 properties, the footer and the reply addresses in protocol data."""
    message, _, footer = stored.parse_data(data)
    header = message.header
    properties = message.properties
    fields = _header_fields(message)
    texts = {
        BasicProperty.MESSAGE_ID: _id_or_header(properties.message_id, "x-message-id", fields),
        BasicProperty.CORRELATION_ID: _id_or_header(
            properties.correlation_id, "x-correlation-id", fields
        ),
        BasicProperty.CONTENT_TYPE: properties.content_type,
        BasicProperty.CONTENT_ENCODING: properties.content_encoding,
        BasicProperty.REPLY_TO: stored.reply_name(message),
        BasicProperty.EXPIRATION: None if header.ttl is None else str(header.ttl),
        BasicProperty.TYPE: ENCODED_TYPE if is_encoded else message.annotations.get(BASIC_TYPE),
        BasicProperty.USER_ID: properties.user_id and text_or_bytes(properties.user_id),
        BasicProperty.APP_ID: properties.group_id,
    }
    values = {flag: text.encode() for flag, text in texts.items() if _is_short(text)}
    if header.durable:
        values[BasicProperty.DELIVERY_MODE] = _PERSISTENT
    if header.priority is not None:
        values[BasicProperty.PRIORITY] = bytes([header.priority])
    if properties.creation_time is not None:
        values[BasicProperty.TIMESTAMP] = _seconds(properties.creation_time)
    if table := within_frame(_table_entries(dict(sorted(fields.items())))):
        values[BasicProperty.HEADERS] = table
    return join_properties(values), footer, stored.reply_addresses(message)


_properties_cached = lru_cache(maxsize=256)(_properties)


def _header_fields(message: Message) -> dict[str, bytes]:
    fields = {name: _encode_field(value) for name, value in message.application_properties.items()}
    for name, value in message.annotations.items():
        is_header = isinstance(name, str) and name.startswith("x-")
        if is_header and name not in _UNCONVERTED and not name.startswith("x-basic-"):
            fields["CC" if name == "x-cc" else name] = _encode_field(value)
    return fields


def _id_or_header(value: Any, header: str, fields: dict[str, bytes]) -> Any:
    """Returns an id as a short string, or else adds it to the fields under the name `header`."""
    if isinstance(value, UUID):
        return value.urn
    if isinstance(value, int):
        return str(value)
    if isinstance(value, bytes):
        fields[header] = _sized(b"x", value)
    elif isinstance(value, str) and not _is_short(value):
        fields[header] = _encode_field(value)
    return value


def _is_short(text: Any) -> bool:
    return type(text) in (str, Symbol) and len(text.encode()) <= SHORT_STRING_BYTES_MAX


def _table_entries(fields: dict[Any, bytes]) -> list[bytes]:
    """Prefixes each encoded value with its name. Omits the fields that a table cannot hold."""
    kept = [(name.encode(), field) for name, field in fields.items() if field and _is_short(name)]
    return [b"%c%b%b" % (len(name), name, field) for name, field in kept]


def _encode_field(value: Any, depth: int = 1) -> bytes:
    """Returns the type and the value of a table's field, or nothing if tables cannot hold it."""
    kind = type(value)
    if kind in _NUMBERS:
        field, layout = _NUMBERS[kind]
        return field + struct.pack(layout, value)
    if kind in (str, Symbol):
        return _sized(b"S", value.encode())
    if kind is bytes:
        return _sized(b"S", value)
    if kind is UUID:
        return _encode_field(value.urn)
    if kind is Timestamp:
        return b"T" + _seconds(value)
    if kind in (list, Array) and depth < tables.NESTING_MAX:
        items = value if kind is list else value.items
        return _sized(b"A", b"".join([_encode_field(item, depth + 1) for item in items]))
    if kind is dict and depth < tables.NESTING_MAX:
        fields = {key: _encode_field(item, depth + 1) for key, item in value.items()}
        return _sized(b"F", b"".join(_table_entries(fields)))
    return b"V" if value is None else b""


def _sized(field: bytes, content: bytes) -> bytes:
    return field + len(content).to_bytes(4) + content


def _seconds(at_ms: int) -> bytes:
    return max(0, at_ms // 1000).to_bytes(8)


# --- from AMQP 0-9-1


def from_basic(properties: bytes) -> Message:
    """Returns a message without its body. Raises MalformedTable."""
    values = split_properties(properties)
    table = values.get(BasicProperty.HEADERS, b"")
    WORK.values += min(len(table) // 2, 3 * tables.VALUES_MAX)
    tables.decode_table(table)  # The functions below rely on a valid table.
    message = Message(_header_of(values), properties=_properties_of(values))
    for name, value in _map_of(table).items():
        if name.startswith("x-"):
            message.annotations[Symbol(name)] = value
        elif name == "CC" and isinstance(value, list):
            message.annotations[Symbol("x-cc")] = value
        elif not isinstance(value, (list, dict)):
            message.application_properties[str(name)] = value
    if BasicProperty.TYPE in values:
        message.annotations[BASIC_TYPE] = _text(values[BasicProperty.TYPE])
    return message


def is_encoded_body(body: bytes) -> bool:
    """Returns whether a body that claims the ENCODED_TYPE consists of valid body sections."""
    with suppress(DecodeError):
        parsed = parse_message(body)
        parsed.check_body()
        return bool(parsed.body) and min(parsed.spans) >= Section.DATA
    return False


def _header_of(values: PropertyValues) -> Header:
    header = Header(durable=values.get(BasicProperty.DELIVERY_MODE) == _PERSISTENT)
    if priority := values.get(BasicProperty.PRIORITY):
        header.priority = priority[0]
    expiration = values.get(BasicProperty.EXPIRATION, b"").lstrip(b"+")
    if expiration.isdigit():
        header.ttl = min(int(expiration), UINT_MAX)
    return header


def _properties_of(values: PropertyValues) -> Properties:
    reply_to = values.get(BasicProperty.REPLY_TO)
    timestamp = values.get(BasicProperty.TIMESTAMP)
    created_ms = None if timestamp is None else creation_time_ms(timestamp)
    return Properties(
        message_id=_id_of(values.get(BasicProperty.MESSAGE_ID)),
        user_id=values.get(BasicProperty.USER_ID),
        reply_to=None if reply_to is None else f"/queues/{quote(reply_to, safe='')}",
        correlation_id=_id_of(values.get(BasicProperty.CORRELATION_ID)),
        content_type=_text(values.get(BasicProperty.CONTENT_TYPE)),
        content_encoding=_text(values.get(BasicProperty.CONTENT_ENCODING)),
        creation_time=None if created_ms is None else Timestamp(created_ms),
        group_id=_text(values.get(BasicProperty.APP_ID)),
    )


def _id_of(data: bytes | None) -> Any:
    if data is None:
        return None
    return UUID(data.decode()) if _URN.fullmatch(data) else text_or_bytes(data)


def _text(data: bytes | None) -> str | None:
    return None if data is None else data.decode(errors="replace")


def _timestamp_of(seconds: bytes) -> Timestamp:
    return Timestamp(min(int.from_bytes(seconds) * 1000, _LONG_MAX))


def _map_of(table: bytes) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, raw in tables.raw_fields(table):
        key = name.decode(errors="replace")
        values.setdefault(Symbol(key) if key.isascii() else key, _value_of(raw[1 + len(name) :]))
    return values


def _value_of(raw: bytes) -> Any:
    """Reverses `_encode_field`. Unlike `decode_table`, it keeps the width of a number."""
    field = raw[:1]
    if field in _NUMBER_FIELDS:
        kind, layout = _NUMBER_FIELDS[field]
        return kind(struct.unpack_from(layout, raw, 1)[0])
    content = raw[5:]  # after the type and the length
    match field:
        case b"S" if 0 not in content:
            return text_or_bytes(content)
        case b"S" | b"x":
            return content
        case b"T":
            return _timestamp_of(raw[1:])
        case b"F":
            return _map_of(content)
        case b"A":
            return list(map(_value_of, tables.raw_items(content)))
    # The remaining types are decoded as a table with one unnamed field. A decimal becomes text.
    value = tables.decode_table(b"\x00" + raw)[""]
    return format(value, "f") if field == b"D" else value
