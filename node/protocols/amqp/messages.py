"""Converts a record of any producer to the AMQP message that a consumer receives.

The properties come from the first of these that applies: the bytes that an AMQP 0-9-1 publisher
sent, a conversion of an AMQP 1.0 message (`to_basic`), or the record's key and headers.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from node.api.exchanges.publishing import EXCHANGE_HEADER
from node.api.queues.streams import STREAM_OFFSET
from node.api.records import (
    DEATHS_HEADER,
    DELAY_HEADER,
    EXTRA_KEYS_HEADER,
    WireProtocol,
    deaths_of,
    payload_of,
    stated_delay_ms,
)
from node.base.records.deaths import DEATH_REASONS, death_summary
from node.protocols.amqp.options import FRAME_BYTES_MAX
from node.protocols.amqp.properties import (
    SHORT_STRING_BYTES_MAX,
    BasicProperty,
    PropertyValues,
    join_properties,
    split_properties,
    within_frame,
)
from node.protocols.amqp.record_headers import (
    KEY_HEADER,
    PROPERTY_HEADERS,
    epoch_seconds,
    field_name,
    field_value,
    text_or_bytes,
)
from node.protocols.amqp.tables import (
    FieldValue,
    MalformedTable,
    decode_table,
    encode_fields,
    raw_fields,
)
from node.protocols.amqp10.conversion.basic import to_basic
from quorumq.v1 import queues_pb2
from quorumq.v1.records_pb2 import HEADER_TYPE_INT64, Record

_CACHED_BYTES_MAX = 256
_PERSISTENT = b"\x02"
# The offset has 64 bits however small it is, because Java's consumers cast it to Long.
# This is its table field without the value: the name's length, the name, and the type letter `l`.
_OFFSET_FIELD = b"%c%bl" % (len(STREAM_OFFSET), STREAM_OFFSET.encode())
_BEFORE_HEADERS = BasicProperty.CONTENT_TYPE, BasicProperty.CONTENT_ENCODING
_HEADER_PROPERTIES = {name: flag for flag, name in PROPERTY_HEADERS.items()}


class OutgoingMessage(NamedTuple):
    """Holds the parts of basic.deliver or basic.get-ok that depend on the message."""

    address: bytes  # the exchange and the routing key, as two short strings
    properties: bytes  # the flags and the property list
    body: bytes


def outgoing(
    record: Record, *, delivery_count: int = 0, queue: str = "", stream_offset: int | None = None
) -> OutgoingMessage:
    """Returns an AMQP publisher's properties unchanged, unless the broker has headers to add.

    A `delivery_count` above 1 adds `x-delivery-count`. With 1, a dead letter has the count of its
    former queues. `queue` is the routing key of a record with neither a subject nor an exchange.
    """
    exchange = b""
    history = None
    delay_ms = 0
    for header in record.headers:
        name = header.name
        if name == EXCHANGE_HEADER:
            exchange = _short_string(header.value)
        elif name == DEATHS_HEADER:
            history = deaths_of(record)
        elif name == DELAY_HEADER and header.type == HEADER_TYPE_INT64:
            delay_ms = stated_delay_ms(header)
    default_key = "" if exchange else queue
    key = _short_string((record.subject or default_key).encode())
    properties = payload_of(record, WireProtocol.AMQP)
    if properties is not None and _is_valid(properties):
        body = record.value
    else:
        properties, body = to_basic(record) or (_foreign_properties(record), record.value)
    was_delayed = delay_ms < 0  # A delayed exchange negates the header.
    if history is not None or delivery_count > 1 or was_delayed:
        properties = _with_broker_headers(properties, history, delivery_count, delay_ms)
    if stream_offset is not None:
        is_small = len(properties) <= _CACHED_BYTES_MAX
        before, after = (_around_offset_cached if is_small else _around_offset)(properties)
        properties = before + stream_offset.to_bytes(8) + after
    address = b"%c%b%c%b" % (len(exchange), exchange, len(key), key)
    return OutgoingMessage(address, properties, body)


def _short_string(text: bytes) -> bytes:
    """Cuts the text to valid UTF-8 that fits a short string."""
    if len(text) <= SHORT_STRING_BYTES_MAX and text.isascii():
        return text
    return text[:SHORT_STRING_BYTES_MAX].decode(errors="ignore").encode()


def _is_valid(properties: bytes) -> bool:
    """Any producer can write protocol data, and clients disconnect if they cannot decode it."""
    if len(properties) <= _CACHED_BYTES_MAX:
        return _is_decodable_cached(properties)
    return len(properties) <= FRAME_BYTES_MAX and _is_decodable(properties)


def _is_decodable(properties: bytes) -> bool:
    try:
        decode_table(split_properties(properties).get(BasicProperty.HEADERS, b""))
    except MalformedTable:
        return False
    return True


_is_decodable_cached = lru_cache(maxsize=256)(_is_decodable)


def _foreign_properties(record: Record) -> bytes:
    """Builds AMQP properties from the key and headers of a record of another protocol."""
    values: PropertyValues = {BasicProperty.DELIVERY_MODE: _PERSISTENT}
    table: dict[str, FieldValue] = {}
    if record.HasField("key"):
        table[KEY_HEADER] = text_or_bytes(record.key)
    for header in record.headers:
        flag = _HEADER_PROPERTIES.get(header.name)
        value = field_value(header)
        # Consumers trust the property user_id, which only the AMQP port verifies.
        is_property = flag is not BasicProperty.USER_ID and isinstance(value, str)
        if flag is not None and is_property and len(header.value) <= SHORT_STRING_BYTES_MAX:
            values.setdefault(flag, header.value)
        elif header.name not in (EXCHANGE_HEADER, DEATHS_HEADER, EXTRA_KEYS_HEADER):
            table.setdefault(field_name(header), value)
    if table:
        fields = [encode_fields({name: value}) for name, value in table.items()]
        values[BasicProperty.HEADERS] = within_frame(fields)
    if record.priority:
        values[BasicProperty.PRIORITY] = bytes([min(record.priority, 255)])
    if record.HasField("timestamp_ms"):
        values[BasicProperty.TIMESTAMP] = epoch_seconds(record.timestamp_ms).to_bytes(8)
    return join_properties(values)


def _with_broker_headers(
    properties: bytes, history: queues_pb2.DeathHistory | None, delivery_count: int, delay_ms: int
) -> bytes:
    """Adds the broker's headers: the dead-letter history, the delivery count and the delay."""
    values = split_properties(properties)
    added: dict[str, FieldValue] = {}
    if history is not None:
        added = _death_fields(history, values.pop(BasicProperty.EXPIRATION, None))
    if delivery_count > 1:
        added["x-delivery-count"] = delivery_count - 1
    elif delivery_count and history is not None and history.failed_deliveries:
        added["x-delivery-count"] = history.failed_deliveries
    if delay_ms < 0:  # A delayed exchange has negated the record's header.
        added[DELAY_HEADER] = delay_ms
    publisher_fields = raw_fields(values.get(BasicProperty.HEADERS, b""))
    replaced = {name.encode() for name in added}
    fields = [raw for name, raw in publisher_fields if name not in replaced]
    fields += [encode_fields({name: value}) for name, value in added.items()]
    values[BasicProperty.HEADERS] = within_frame(fields)
    return join_properties(values)


def _around_offset(properties: bytes) -> tuple[bytes, bytes]:
    """Makes STREAM_OFFSET the first header, and returns what precedes and follows its value.

    Messages with equal properties differ only in that value, so the result can be cached.
    """
    values = split_properties(properties)
    fields = raw_fields(values.get(BasicProperty.HEADERS, b""))
    other_fields = (raw for name, raw in fields if name != STREAM_OFFSET.encode())
    values[BasicProperty.HEADERS] = within_frame([_OFFSET_FIELD + bytes(8), *other_fields])
    joined = join_properties(values)
    # Encoding only what precedes the value gives its position.
    earlier = {flag: values[flag] for flag in _BEFORE_HEADERS if flag in values}
    value_at = len(join_properties({**earlier, BasicProperty.HEADERS: _OFFSET_FIELD}))
    return joined[:value_at], joined[value_at + 8 :]


_around_offset_cached = lru_cache(maxsize=256)(_around_offset)


def _death_fields(
    history: queues_pb2.DeathHistory, expiration: bytes | None
) -> dict[str, FieldValue]:
    """Returns RabbitMQ's headers for a dead letter, such as `x-death`."""
    deaths = [_death_table(death, expiration) for death in history.deaths]
    return {"x-death": deaths, **death_summary(history)}


def _death_table(death: queues_pb2.Death, expiration: bytes | None) -> dict[str, FieldValue]:
    table: dict[str, FieldValue] = {
        "count": min(death.count, 2**63 - 1),
        "reason": DEATH_REASONS.get(death.reason, ""),
        "queue": death.queue,
        "time": epoch_seconds(death.first_at_ms),
        "exchange": death.exchange,
        "routing-keys": list(death.routing_keys),
    }
    if death.HasField("original_ttl_ms"):
        stated = text_or_bytes(expiration) if expiration else str(death.original_ttl_ms)
        table["original-expiration"] = stated
    return table
