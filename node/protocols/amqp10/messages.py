"""Stores a message as a record, and converts a record of any producer to a message.

`envelope_of` keeps a message's sections in the record's protocol data (see `conversion.stored`),
and exposes some fields as headers. `outgoing` rebuilds the header and the annotations for each
delivery. The sections after those are the *bare message*, which brokers pass on unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from node.api.exchanges.publishing import EXCHANGE_HEADER
from node.api.records import (
    DEATHS_HEADER,
    EXTRA_KEYS_HEADER,
    HEADERS_MAX,
    WireProtocol,
    deaths_of,
    is_ordinary_name,
)
from node.base.records.deaths import DEATH_REASONS, death_summary
from node.base.records.groups import GROUP_HEADER
from node.protocols.activemq.destinations import message as model
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.records import message_of
from node.protocols.amqp.properties import CREATION_MS_MAX
from node.protocols.amqp.record_headers import (
    KEY_HEADER,
    field_name,
    field_value,
    text_or_bytes,
    typed_bytes,
)
from node.protocols.amqp.tables import MalformedTable
from node.protocols.amqp10.codec import WORK, Array, Char, Int, Symbol, Timestamp, UInt, ULong
from node.protocols.amqp10.conversion import basic, jms, stored
from node.protocols.amqp10.errors import DecodeError
from node.protocols.amqp10.performatives import UINT_MAX
from node.protocols.amqp10.sections import (
    Header,
    Message,
    Properties,
    Section,
    parse_message,
    section,
)
from quorumq.v1 import records_pb2 as pb
from quorumq.v1.queues_pb2 import DeathHistory

_BASIC = WireProtocol.AMQP.value
_JMS = WireProtocol.JMS.value
_HEADERS_MAX = HEADERS_MAX - 100  # The broker appends headers of its own.
_OWN_HEADERS = (DEATHS_HEADER, EXCHANGE_HEADER, EXTRA_KEYS_HEADER)
_PROPERTY_HEADERS = {
    "message_id": "message-id",
    "correlation_id": "correlation-id",
    "reply_to": "reply-to",
    "subject": "subject",
    "content_type": "content-type",
    "content_encoding": "content-encoding",
    "group_id": GROUP_HEADER,
}
_X_EXCHANGE = Symbol("x-exchange")
_X_ROUTING_KEY = Symbol("x-routing-key")
ADDED_BYTES_MAX = 1_000  # of the annotations that a consumer adds to a dead letter
_ADDED_MAX = 100
_NO_PROPERTIES = Properties()

# This describes one delivery: the failed attempts, whether it has the first acquirer, whether the
# record still expires, and the exchange and routing key, if they are shown.
_Hop = tuple[int, bool, bool, tuple[str, str] | None]


class Envelope(NamedTuple):
    """Holds a published message."""

    message: Message
    record: pb.Record  # without value and subject
    value: bytes
    # The payload up to the size of the body. A later payload with this prefix can reuse `record`
    # (see `value_after`). It is empty if the message has another layout.
    prefix: bytes


def envelope_of(payload: bytes) -> Envelope:
    """Raises Amqp10Error."""
    message = parse_message(payload)
    record = record_of(message)
    record.protocol_data, value, prefix = stored.split(payload, message)
    if replies := stored.reply_addresses(message):
        for address in stored.unlisted(replies, record):
            record.headers.add(name="reply-to", type=pb.HEADER_TYPE_STRING, value=address)
    return Envelope(message, record, value, prefix)


def value_after(prefix: bytes, payload: bytes) -> bytes | None:
    """Returns the body's content if the payload is just `prefix`, a size and that content."""
    size_at = len(prefix)
    start = size_at + (4 if prefix[-1] & 0x10 else 1)
    is_whole = int.from_bytes(payload[size_at:start]) == len(payload) - start
    return payload[start:] if is_whole and payload.startswith(prefix) else None


def record_of(message: Message) -> pb.Record:
    """Exposes what queues and other protocols need."""
    record = pb.Record(priority=message.header.priority)
    properties = message.properties
    fields = {
        header: value
        for name, header in _PROPERTY_HEADERS.items()
        if (value := getattr(properties, name)) is not None
    }
    # The header would make a message group in any queue, and the key only in one that wants that.
    if (group := fields.pop(GROUP_HEADER, None)) is not None:
        fields[KEY_HEADER] = group
    if properties.subject is not None and "subject" in message.application_properties:
        fields["JMSType"] = properties.subject
    if properties.reply_to:
        fields["reply-to"] = stored.reply_name(message)
    if jms.DELIVERY_TIME in message.annotations or jms.DELIVERY_DELAY in message.annotations:
        _set_delay(record, message)
    for name, value in message.annotations.items():
        if isinstance(name, str) and name.startswith("x-"):
            fields[name] = value
    fields.update(message.application_properties)
    key = fields.pop(KEY_HEADER, None)
    if isinstance(key, str | bytes):
        record.key = key.encode(errors="replace") if isinstance(key, str) else bytes(key)
    for name, value in list(fields.items())[:_HEADERS_MAX]:
        if not is_ordinary_name(name) or name in _OWN_HEADERS:
            continue
        if typed := _typed_header_value(value):
            kind, data = typed
            record.headers.add(name=name, type=kind, value=data)
    if message.header.ttl is not None:
        record.ttl_ms = max(1, message.header.ttl)
    if properties.creation_time is not None and 0 <= properties.creation_time < CREATION_MS_MAX:
        record.timestamp_ms = properties.creation_time
    return record


def routing_headers(fields: Mapping[Any, Any]) -> Iterator[pb.Header]:
    """Converts annotations and application properties. Exchanges match no standard property."""
    for name, value in fields.items():
        if isinstance(name, str) and (typed := _typed_header_value(value)):
            kind, data = typed
            yield pb.Header(name=name, type=kind, value=data)


def _set_delay(record: pb.Record, message: Message) -> None:
    if due_ms := jms.milliseconds(message, jms.DELIVERY_TIME):
        record.deliver_at_ms = due_ms
    elif delay_ms := jms.milliseconds(message, jms.DELIVERY_DELAY):
        record.delay_ms = delay_ms


def _typed_header_value(value: Any) -> tuple[pb.HeaderType, bytes | None] | None:
    """Returns the type and the bytes of a record header, or None for a value that is not scalar."""
    if type(value) in (str, Symbol):
        return pb.HEADER_TYPE_STRING, value.encode()
    if type(value) in (int, Int):
        return pb.HEADER_TYPE_INT64, value.to_bytes(8, signed=True)
    if isinstance(value, list | dict | tuple):
        return None
    if isinstance(value, Timestamp):
        return pb.HEADER_TYPE_TIMESTAMP_MS, value.to_bytes(8, signed=True)
    if isinstance(value, UUID):
        return typed_bytes(value.urn)
    if isinstance(value, Char) or (isinstance(value, int) and value >= 1 << 63):
        return pb.HEADER_TYPE_STRING, str(value).encode(errors="replace")
    return typed_bytes(value)


def annotation_headers(annotations: Mapping[str, Any]) -> bytes:
    """Returns a serialized Record with those of a consumer's annotations that fit. Refusing the
    outcome instead would bring its message back for ever."""
    headers = b""
    for name, value in islice(annotations.items(), _ADDED_MAX):
        if (
            name.startswith("x-")
            and is_ordinary_name(name)
            and (typed := _typed_header_value(value))
        ):
            kind, data = typed
            header = pb.Header(name=name, type=kind, value=data)
            encoded = pb.Record(headers=[header]).SerializeToString()
            if len(headers) + len(encoded) <= ADDED_BYTES_MAX:
                headers += encoded
    return headers


def _added_annotations(record: pb.Record) -> dict[str, Any]:
    """Reverses `annotation_headers`. The publisher's own values keep their exact types."""
    is_from_amqp10 = record.protocol_data[:1] == stored.PROTOCOL
    prefix = "x-" if is_from_amqp10 else "x-opt-"  # Other protocols have such headers of their own.
    headers = {
        one.name: one
        for one in record.headers
        if one.name.startswith(prefix) and not one.name.startswith("x-quorumq-")
    }
    if headers and is_from_amqp10:
        with suppress(DecodeError):
            message, _, _ = stored.parse_data(record.protocol_data)
            for name, value in (message.annotations | message.application_properties).items():
                header = headers.get(name)
                if header is not None and _typed_header_value(value) == (header.type, header.value):
                    del headers[name]
    return {name: header_value(header) for name, header in headers.items()}


def header_value(header: pb.Header) -> Any:
    if header.type == pb.HEADER_TYPE_TIMESTAMP_MS and len(header.value) == 8:
        return Timestamp.from_bytes(header.value, signed=True)
    return field_value(header)


def outgoing(
    record: pb.Record,
    *,
    delivery_count: int = 1,
    queue: str = "",
    annotations: Mapping[str, Any] | None = None,
    was_acquired: bool = False,
    shows_count: bool = False,
    as_jms: model.Message | None = None,
) -> bytes:
    """Encodes a record for delivery. An AMQP 1.0 publisher's bare message stays unchanged.

    `delivery_count` is 1 at first. With a `queue`, the annotations name the message's exchange and
    routing key. `was_acquired` marks a message that has been released, which does not count.
    `as_jms` is the record as the destination model has delivered it.

    With a `queue`, a dead letter continues the count of its former queues. `shows_count` also puts
    that into the annotation `x-delivery-count`.
    """
    exchange = ""
    failures = delivery_count - 1 if delivery_count else 0
    for header in record.headers[:]:
        name = header.name
        if name == EXCHANGE_HEADER:
            exchange = header.value.decode(errors="replace")
        elif name == DEATHS_HEADER and (history := deaths_of(record)) is not None:
            of_letter = _letter_annotations(record, history, shows_count)
            annotations = {**of_letter, **(annotations or {})}
            was_acquired = True
            if queue:
                failures = min(failures + history.failed_deliveries, UINT_MAX)
    default_key = "" if exchange else queue
    route = (exchange, record.subject or default_key) if queue else None
    data = record.protocol_data
    is_jms = data[:1] == _JMS
    if is_jms:
        as_jms = as_jms or message_of(record, Destination(Kind.QUEUE, queue))
        data = as_jms.extra[: -jms.ORIGIN_BYTES]
    expires = record.HasField("expires_at_ms" if is_jms else "expiry")
    is_first_acquirer = not (failures or was_acquired)
    hop = failures, is_first_acquirer, expires, route
    is_cached = not annotations and len(data) <= stored.CACHED_BYTES_MAX
    try:
        if data[:1] == stored.PROTOCOL:
            around_body = _around_body_cached if is_cached else _around_body
            before, after, replies = around_body(data, hop, is_jms, annotations or None)
            if not (replies and stored.unlisted(replies, record)):
                return b"".join((before, stored.encoded_body(data[1:3], record.value), after))
        elif data[:1] == _BASIC and not is_jms:
            basic_head = _basic_head_cached if is_cached else _basic_head
            before, is_encoded = basic_head(data, hop, annotations or None)
            if is_encoded and basic.is_encoded_body(record.value):
                return before + record.value
            return before + section(Section.DATA, record.value)
    except DecodeError, MalformedTable:
        pass  # Any producer can write protocol data, and a body is not checked when it is sent.
    message, body = _converted(record, as_jms)
    if queue and message.properties.reply_to:
        message.properties.reply_to = stored.rabbitmq_reply_address(message.properties.reply_to)
    return _before_body(message, hop, annotations) + body


def _letter_annotations(
    record: pb.Record, history: DeathHistory, shows_count: bool
) -> dict[str, Any]:
    annotations = _added_annotations(record) | _death_annotations(history)
    if shows_count and history.failed_deliveries:
        annotations["x-delivery-count"] = history.failed_deliveries
    return annotations


def _around_body(
    data: bytes, hop: _Hop, is_jms: bool, annotations: Mapping[str, Any] | None
) -> tuple[bytes, bytes, tuple[bytes, ...]]:
    """Returns the sections before and after the body, and their reply addresses."""
    message, sections, footer = stored.parse_data(data)
    spans = message.spans
    bare_at = max([end for kind, (_, end) in spans.items() if kind < Section.PROPERTIES], default=0)
    if is_jms:  # A consumer that forwards an occurrence must not start another schedule.
        for name in jms.RECURRENCE:
            message.annotations.pop(name, None)
    head = _header_and_annotations(message, hop, annotations)
    _, _, expires, _ = hop
    if is_jms and message.properties.absolute_expiry_time and not expires:
        # A JMS client would discard this dead letter, or occurrence of a schedule, as expired.
        message.properties.absolute_expiry_time = None
        head += message.properties.encode()
        _, bare_at = spans[Section.PROPERTIES]
    return head + sections[bare_at:], footer, stored.reply_addresses(message)


def _basic_head(
    data: bytes, hop: _Hop, annotations: Mapping[str, Any] | None
) -> tuple[bytes, bool]:
    """Returns the sections before an AMQP 0-9-1 body, and whether that claims to be encoded."""
    message = basic.from_basic(data[1:])
    is_encoded = message.annotations.get(basic.BASIC_TYPE) == basic.ENCODED_TYPE
    return _before_body(message, hop, annotations), is_encoded


_around_body_cached: Callable[..., tuple[bytes, bytes, tuple[bytes, ...]]]
_around_body_cached = lru_cache(maxsize=256)(_around_body)
_basic_head_cached: Callable[..., tuple[bytes, bool]] = lru_cache(maxsize=256)(_basic_head)


def _before_body(message: Message, hop: _Hop, annotations: Mapping[str, Any] | None) -> bytes:
    sections = _header_and_annotations(message, hop, annotations)
    if message.properties != _NO_PROPERTIES:
        sections += message.properties.encode()
    if message.application_properties:
        sections += section(Section.APPLICATION_PROPERTIES, message.application_properties)
    return sections


def _header_and_annotations(message: Message, hop: _Hop, added: Mapping[str, Any] | None) -> bytes:
    """Returns the header and the message annotations."""
    failures, is_first, expires, route = hop
    own = message.header
    header = _header(own.durable, own.priority, own.ttl if expires else None, is_first, failures)
    annotations = message.annotations
    if route is not None:
        exchange, key = route
        if not (annotations or added) and len(exchange) <= stored.CACHED_BYTES_MAX:
            return header + _route_annotations(exchange, key)
        annotations[_X_EXCHANGE] = exchange
        annotations[_X_ROUTING_KEY] = key
    if added:
        annotations.update((Symbol(name), value) for name, value in added.items())
    return header + section(Section.MESSAGE_ANNOTATIONS, annotations) if annotations else header


@lru_cache(maxsize=256)
def _route_annotations(exchange: str, key: str) -> bytes:
    return section(Section.MESSAGE_ANNOTATIONS, {_X_EXCHANGE: exchange, _X_ROUTING_KEY: key})


@lru_cache(maxsize=256)
def _header(
    durable: bool, priority: int | None, ttl: int | None, is_first: bool, count: int
) -> bytes:
    return Header(
        durable=durable, priority=priority, ttl=ttl, first_acquirer=is_first, delivery_count=count
    ).encode()


def _death_annotations(history: DeathHistory) -> dict[str, Any]:
    """Only the latest death has a `last-time` of its own, because no other is stored."""
    deaths: list[dict[Symbol, Any]] = []
    for death in history.deaths:
        WORK.values += 30 + len(death.routing_keys)
        fields = {
            "queue": death.queue,
            "reason": Symbol(DEATH_REASONS.get(death.reason, "")),
            "count": ULong(death.count),
            "first-time": Timestamp(death.first_at_ms),
            "last-time": Timestamp(max(death.first_at_ms, 0 if deaths else history.origin.at_ms)),
            "exchange": death.exchange,
            "routing-keys": Array(str, death.routing_keys),
        }
        if death.HasField("original_ttl_ms"):
            fields["ttl"] = UInt(max(0, min(death.original_ttl_ms, UINT_MAX)))
        deaths.append({Symbol(name): value for name, value in fields.items()})
    return {"x-opt-deaths": Array(dict, deaths), **death_summary(history)}


def _converted(record: pb.Record, as_jms: model.Message | None) -> tuple[Message, bytes]:
    """Returns a message that did not come through AMQP, and its encoded body."""
    if as_jms is not None and record.protocol_data[:1] == _JMS:
        return jms.from_jms(as_jms)
    message = _foreign_message(record)
    if as_jms is not None:
        message.properties.message_id = as_jms.message_id
        jms.add_destinations(message, as_jms)
    return message, section(Section.DATA, record.value)


def _foreign_message(record: pb.Record) -> Message:
    message = Message(Header(durable=True, priority=min(record.priority, 255) or None))
    fields = message.application_properties
    if record.HasField("key"):
        fields[KEY_HEADER] = text_or_bytes(record.key)
    WORK.values += 2 * len(record.headers)
    for header in record.headers:
        if header.name not in _OWN_HEADERS:
            fields.setdefault(field_name(header), header_value(header))
    for name, header_name in _PROPERTY_HEADERS.items():
        if isinstance(fields.get(header_name), str):
            setattr(message.properties, name, fields.pop(header_name))
    if record.HasField("timestamp_ms"):
        message.properties.creation_time = record.timestamp_ms
    return message
