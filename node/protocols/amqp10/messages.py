"""Stores a message as a record, and converts a record of any producer to a message.

If the body is one data section, string or binary, the record's value is its content. Otherwise it
is the encoded body sections. The protocol data begins with the *form*, two bytes that have that
section's descriptor and format code or are both 0. The other sections follow as they were sent,
except for the delivery annotations, which are meant for one hop.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes
from uuid import UUID

from node.api.exchanges.publishing import EXCHANGE_HEADER
from node.api.records import (
    DEATHS_HEADER,
    HEADERS_MAX,
    NUMBER_MAX,
    WireProtocol,
    is_ordinary_name,
    protocol_data,
)
from node.protocols.amqp.record_headers import KEY_HEADER, field_value, text_or_bytes, typed_bytes
from node.protocols.amqp10.codec import WORK, Char, Symbol, Timestamp
from node.protocols.amqp10.errors import DecodeError
from node.protocols.amqp10.sections import Header, Message, Section, parse_message, section
from quorumq.v1 import records_pb2 as pb

ENCODED_FORM = b"\x00\x00"
_CONTENT_FORMS = (b"\x75\xa0", b"\x75\xb0", b"\x77\xa0", b"\x77\xb0", b"\x77\xa1", b"\x77\xb1")
_PROTOCOL = WireProtocol.AMQP10.value
_CACHED_BYTES_MAX = 256
_HEADERS_MAX = HEADERS_MAX - 100  # The broker appends headers of its own.
_OWN_HEADERS = (DEATHS_HEADER, EXCHANGE_HEADER)
_PROPERTY_HEADERS = {
    name: name.replace("_", "-")
    for name in ("message_id", "correlation_id", "reply_to", "content_type", "content_encoding")
}
_REPLY_HEADERS = ("reply-to", "JMSReplyTo")
_X_EXCHANGE, _X_ROUTING_KEY = Symbol("x-exchange"), Symbol("x-routing-key")
_QUEUE_ADDRESS = re.compile(rb"/queues/([^/,]{1,800})")
_SIZE = struct.Struct(">I")


class Envelope(NamedTuple):
    """Holds a published message."""

    message: Message
    record: pb.Record  # without value and subject
    value: bytes
    # A payload that consists of this, a size and a content has the same record. It may be empty.
    prefix: bytes


def envelope_of(payload: bytes) -> Envelope:
    """Raises DecodeError."""
    message = parse_message(payload)
    spans = message.spans
    start, end = spans[message.body_kind] if message.body_kind else (len(payload), len(payload))
    form = payload[start + 2 : start + 4]
    if len(message.body) == 1 and payload[start + 1] == 0x53 and form in _CONTENT_FORMS:
        value = payload[start + (8 if form[1] & 0x10 else 5) : end]
        prefix = payload[: start + 4] if end == len(payload) else b""
    else:
        form = ENCODED_FORM
        value = payload[start:end]
        prefix = b""
    hop_start, hop_end = spans.get(Section.DELIVERY_ANNOTATIONS, (0, 0))
    sections = payload[:hop_start] + payload[hop_end:start] + payload[end:]
    record = _record_of(message)
    if replies := reply_addresses(message):
        for address in unlisted(replies, record):
            record.headers.add(name="reply-to", type=pb.HEADER_TYPE_STRING, value=address)
    record.protocol_data = protocol_data(WireProtocol.AMQP10, form + sections)
    return Envelope(message, record, value, prefix)


def reply_addresses(message: Message) -> tuple[bytes, ...]:
    """Returns every value that some consumer may take for the reply address."""
    values = message.properties.reply_to, *map(message.application_properties.get, _REPLY_HEADERS)
    texts = [one for one in values if isinstance(one, (str, bytes))]
    return tuple(one.encode(errors="replace") if isinstance(one, str) else one for one in texts)


def unlisted(replies: tuple[bytes, ...], record: pb.Record) -> list[bytes]:
    """Returns the reply addresses that no header shows, in full or as the name of a queue.

    A producer's rights are checked only for headers, so protocol data with others is not trusted.
    """
    listed = {header.value for header in record.headers if header.name in _REPLY_HEADERS}
    return [one for one in replies if one not in listed and _queue_in(one) not in listed]


def _queue_in(address: bytes) -> bytes | None:
    found = _QUEUE_ADDRESS.fullmatch(address)
    return unquote_to_bytes(found[1]) if found else None


def value_after(prefix: bytes, payload: bytes) -> bytes | None:
    """Returns the value of a message that differs in nothing else from one with this prefix."""
    size_at = len(prefix)
    start = size_at + (4 if prefix[-1] & 0x10 else 1)
    is_whole = int.from_bytes(payload[size_at:start]) == len(payload) - start
    return payload[start:] if is_whole and payload.startswith(prefix) else None


def _record_of(message: Message) -> pb.Record:
    """Exposes what queues and other protocols need."""
    record = pb.Record(priority=message.header.priority)
    properties = message.properties
    fields = {
        header: value
        for name, header in _PROPERTY_HEADERS.items()
        if (value := getattr(properties, name)) is not None
    }
    for name, value in message.annotations.items():
        if isinstance(name, str) and name.startswith("x-"):
            fields[name] = value
    fields.update(message.application_properties)
    if isinstance(key := fields.pop(KEY_HEADER, None), str | bytes):
        record.key = key.encode(errors="replace") if isinstance(key, str) else bytes(key)
    for name, value in list(fields.items())[:_HEADERS_MAX]:
        if is_ordinary_name(name) and name not in _OWN_HEADERS and (typed := _typed(value)):
            record.headers.add(name=name, type=typed[0], value=typed[1])
    if message.header.ttl is not None:
        record.ttl_ms = max(1, message.header.ttl)
    if properties.creation_time is not None and 0 <= properties.creation_time <= NUMBER_MAX:
        record.timestamp_ms = properties.creation_time
    return record


def _typed(value: Any) -> tuple[pb.HeaderType, bytes | None] | None:
    """Returns None for a value that is not scalar."""
    if isinstance(value, list | dict | tuple):
        return None
    if isinstance(value, Timestamp):
        return pb.HEADER_TYPE_TIMESTAMP_MS, value.to_bytes(8, signed=True)
    if isinstance(value, UUID):
        return typed_bytes(value.urn)
    if isinstance(value, Char) or (isinstance(value, int) and value >= 1 << 63):
        return pb.HEADER_TYPE_STRING, str(value).encode(errors="replace")
    return typed_bytes(value)


def outgoing(
    record: pb.Record,
    *,
    delivery_count: int = 1,
    queue: str = "",
    annotations: Mapping[str, Any] | None = None,
    was_acquired: bool = False,
) -> bytes:
    """Returns the bare message of an AMQP 1.0 publisher unchanged.

    `delivery_count` is 1 at first. With a `queue`, the annotations name the message's exchange and
    routing key. `was_acquired` marks a message that has been released, which does not count.
    """
    route = None
    if queue:
        exchange = ""
        for header in record.headers[:]:
            if header.name == EXCHANGE_HEADER:
                exchange = header.value.decode(errors="replace")
        route = exchange, record.subject or ("" if exchange else queue)
    failures = delivery_count - 1 if delivery_count else 0
    is_first = not (failures or was_acquired)
    data = record.protocol_data
    if data[:1] == _PROTOCOL:
        try:  # Any producer can write protocol data.
            if annotations or len(data) > _CACHED_BYTES_MAX:
                before, after, replies = _around_body(data, failures, is_first, route, annotations)
            else:
                before, after, replies = _around_body_cached(data, failures, is_first, route)
            if not (replies and unlisted(replies, record)):
                value = record.value
                return b"".join((before, _body_head(data[1:3], value), value, after))
        except DecodeError:
            pass
    message = _foreign_message(record)
    parts = [_annotated(message, failures, is_first, route, annotations)]
    parts.append(message.properties.encode())
    if message.application_properties:
        parts.append(section(Section.APPLICATION_PROPERTIES, message.application_properties))
    parts.append(section(Section.DATA, record.value))
    return b"".join(parts)


def _around_body(
    data: bytes,
    failures: int,
    is_first: bool,
    route: tuple[str, str] | None,
    annotations: Mapping[str, Any] | None = None,
) -> tuple[bytes, bytes, tuple[bytes, ...]]:
    """Returns the sections before and after the body, and their reply addresses."""
    sections = data[3:]
    message = parse_message(sections)
    if message.body:
        raise DecodeError("the protocol data has a body")
    spans = message.spans
    bare_at = max((end for kind, (_, end) in spans.items() if kind < Section.PROPERTIES), default=0)
    footer_at = spans[Section.FOOTER][0] if Section.FOOTER in spans else len(sections)
    head = _annotated(message, failures, is_first, route, annotations)
    return head + sections[bare_at:footer_at], sections[footer_at:], reply_addresses(message)


_around_body_cached = lru_cache(maxsize=256)(_around_body)


def _annotated(
    message: Message,
    failures: int,
    is_first: bool,
    route: tuple[str, str] | None,
    added: Mapping[str, Any] | None,
) -> bytes:
    """Returns the header and the message annotations."""
    header = replace(message.header, first_acquirer=is_first, delivery_count=failures).encode()
    annotations = message.annotations
    if route is not None:
        annotations[_X_EXCHANGE], annotations[_X_ROUTING_KEY] = route
    if added:
        annotations.update((Symbol(name), value) for name, value in added.items())
    return header + section(Section.MESSAGE_ANNOTATIONS, annotations) if annotations else header


def _body_head(form: bytes, value: bytes) -> bytes:
    """Returns what precedes the record's value in the body. Raises DecodeError."""
    if form in _CONTENT_FORMS:
        if form[1] & 0x10:
            return b"\x00\x53" + form + _SIZE.pack(len(value))
        if len(value) < 256:
            return b"\x00\x53%b%c" % (form, len(value))
    elif form == ENCODED_FORM:
        body = parse_message(value)
        if body.spans.keys() <= {body.body_kind}:
            return b""
    raise DecodeError("the value does not have the stated form")


def _foreign_message(record: pb.Record) -> Message:
    message = Message(Header(durable=True, priority=min(record.priority, 255) or None))
    fields = message.application_properties
    if record.HasField("key"):
        fields[KEY_HEADER] = text_or_bytes(record.key)
    WORK.values += 2 * len(record.headers)
    for header in record.headers:
        if header.type == pb.HEADER_TYPE_TIMESTAMP_MS and len(header.value) == 8:
            fields.setdefault(header.name, Timestamp.from_bytes(header.value, signed=True))
        elif header.name not in _OWN_HEADERS:
            fields.setdefault(header.name, field_value(header))
    for name, header_name in _PROPERTY_HEADERS.items():
        if isinstance(fields.get(header_name), str):
            setattr(message.properties, name, fields.pop(header_name))
    if record.HasField("timestamp_ms"):
        message.properties.creation_time = record.timestamp_ms
    return message
