"""Converts messages to and from those of the destination model, with the annotations of Qpid JMS.

A message for one of ActiveMQ's destinations is stored like OpenWire's. Its `extra` has the protocol
data that `stored` describes, and then the *origin*, which identifies the sender for no-local.

The *destination model* is the package `activemq.destinations`. Additions to `WORK.values` estimate
the CPU time of a conversion, so that the caller yields in time.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Any
from uuid import UUID

from node.api.queues.streams import FILTER_VALUE_HEADER
from node.base.filters import java_values as java
from node.protocols.activemq.destinations import message as model
from node.protocols.activemq.destinations.destination import Destination, Kind, parse_destination
from node.protocols.activemq.destinations.message import BodyType
from node.protocols.activemq.destinations.records import (
    CRON,
    DELAY,
    JOB_ID,
    PERIOD,
    REPEAT,
    TEXT_TYPES,
)
from node.protocols.activemq.openwire.bodies import is_compressed_body
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.primitive_maps import read_body, write_body
from node.protocols.amqp10 import codec
from node.protocols.amqp10.codec import WORK, Symbol
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.errors import Amqp10Error, Condition, DecodeError
from node.protocols.amqp10.performatives import UINT_MAX
from node.protocols.amqp10.sections import Header, Message, Properties, Section, section

ORIGIN_BYTES = 8
CONVERTED_BYTES_MAX = 256 << 10  # A larger map or stream reaches the other protocol as bytes.
DELIVERY_TIME = "x-opt-delivery-time"
DELIVERY_DELAY = "x-opt-delivery-delay"
# These annotations stand for properties of ActiveMQ's scheduler.
RECURRENCE = {
    "x-opt-delivery-period": PERIOD,
    "x-opt-delivery-repeat": REPEAT,
    "x-opt-delivery-cron": CRON,
}
_TIMING = (DELIVERY_TIME, DELIVERY_DELAY, *RECURRENCE)

# This annotation holds a position in _BODY_TYPES.
_BODY_TYPE = Symbol("x-opt-jms-msg-type")
_BODY_TYPES = tuple(BodyType[one] for one in ("NONE", "OBJECT", "MAP", "BYTES", "STREAM", "TEXT"))
_JAVA_OBJECT = "application/x-java-serialized-object"
_CONTENT_TYPES = {BodyType.OBJECT: _JAVA_OBJECT, BodyType.BYTES: "application/octet-stream"}
_INFLATED_BYTES_MAX = 4 << 20
_AMQP_TYPES: dict[type, type] = {
    java.JavaByte: codec.Byte,
    java.JavaShort: codec.Short,
    java.JavaInt: codec.Int,
    java.JavaFloat: codec.Float,
    java.JavaChar: codec.Char,
}
_JAVA_TYPES: dict[type, type] = {
    **{amqp: kind for kind, amqp in _AMQP_TYPES.items()},
    **{codec.UByte: java.JavaShort, codec.UShort: java.JavaInt, Symbol: str, UUID: str},
    **dict.fromkeys((codec.UInt, codec.ULong, codec.Timestamp), int),
    **dict.fromkeys((codec.Decimal32, codec.Decimal64, codec.Decimal128), bytes),
}
_COMPOUNDS = (list, dict, tuple)

# --- to the model


def to_jms(
    payload: bytes, message: Message, destination: Destination, origin: bytes, now_ms: int
) -> model.Message:
    """Takes a payload and its parsed form. Raises Amqp10Error."""
    header = message.header
    properties = message.properties
    data, body, body_type = _stored_body(payload, message)
    reply_to = stored.reply_name(message)
    expires_at_ms = properties.absolute_expiry_time or (now_ms + header.ttl if header.ttl else 0)
    return model.Message(
        destination,
        body,
        body_type,
        _java_properties(message, now_ms),
        message_id=_id_text(properties.message_id) or "",
        correlation_id=_id_text(properties.correlation_id),
        reply_to=parse_destination(reply_to) if reply_to else None,
        type=properties.subject,
        priority=model.DEFAULT_PRIORITY if header.priority is None else min(header.priority, 9),
        is_persistent=header.durable,
        timestamp_ms=max(0, properties.creation_time or 0),
        expires_at_ms=max(0, expires_at_ms),
        group_id=properties.group_id,
        # AMQP's unsigned 32 bits are reinterpreted as Java's signed int.
        group_sequence=int.from_bytes((properties.group_sequence or 0).to_bytes(4), signed=True),
        user_id=properties.user_id.decode(errors="replace") if properties.user_id else None,
        extra=data + origin,
        ignored=ignored_annotations(message, unsupported=("x-cc",)),
    )


def ignored_annotations(message: Message, *, unsupported: Iterable[str]) -> tuple[str, ...]:
    """Returns the annotations that the address does not support, or that have the wrong type."""
    annotations = message.annotations
    if not annotations:
        return ()
    invalid = [name for name in _TIMING if name in annotations and _timing(message, name) is None]
    return tuple(name for name in (*unsupported, *invalid) if annotations.get(name))


def milliseconds(message: Message, annotation: str) -> int:
    """Returns DELIVERY_TIME or DELIVERY_DELAY, or 0. Raises Amqp10Error."""
    value = int(_timing(message, annotation) or 0)
    if value >= 1 << 53:
        raise Amqp10Error(Condition.INVALID_FIELD, f"{annotation} must count milliseconds")
    return max(0, value)


def _timing(message: Message, annotation: str) -> int | str | None:
    """Returns one of _TIMING, or None if it has the wrong type. Like ActiveMQ, it takes any kind
    of number."""
    value = message.annotations.get(annotation)
    if RECURRENCE.get(annotation) == CRON:
        return value if isinstance(value, str) else None
    if isinstance(value, float) and abs(value) < 1 << 63:
        return int(value)
    return value if isinstance(value, int) else None


def _java_properties(message: Message, now_ms: int) -> dict[str, java.PropertyValue]:
    properties = message.application_properties
    WORK.values += 4 * len(properties)
    values = {
        name: _to_java(value)
        for name, value in properties.items()
        if not isinstance(value, _COMPOUNDS)
    }
    content_type = message.properties.content_type
    if content_type and content_type not in _CONTENT_TYPES.values():
        values.setdefault("content-type", content_type)
    if content_encoding := message.properties.content_encoding:
        values.setdefault("content-encoding", content_encoding)
    filter_value = message.annotations.get(FILTER_VALUE_HEADER)
    if isinstance(filter_value, str):
        values[FILTER_VALUE_HEADER] = filter_value
    if timing := _scheduler_properties(message, now_ms):
        values.update(timing)
        values.pop(JOB_ID, None)
    return values


def _scheduler_properties(message: Message, now_ms: int) -> dict[str, java.PropertyValue]:
    """Returns the scheduler's properties. Like ActiveMQ, it leaves out numbers below 1."""
    timing: dict[str, java.PropertyValue] = {}
    due_ms = milliseconds(message, DELIVERY_TIME)
    delay_ms = due_ms - now_ms if due_ms else milliseconds(message, DELIVERY_DELAY)
    if delay_ms > 0:
        timing[DELAY] = delay_ms
    for annotation, name in RECURRENCE.items():
        if annotation not in message.annotations:
            continue
        value = _timing(message, annotation) or 0
        if isinstance(value, str) or value > 0:
            timing[name] = _to_java(value)
    return timing


def _stored_body(payload: bytes, message: Message) -> tuple[bytes, bytes | None, BodyType]:
    """Returns the protocol data, and the body as OpenWire and STOMP get it."""
    data, value, _ = stored.split(payload, message)
    form = data[1:3]
    if form != stored.ENCODED_FORM:
        return data, value, _body_type_of(message, value, is_string=form in stored.TEXT_FORMS)
    if len(value) <= CONVERTED_BYTES_MAX:
        with suppress(DecodeError, ValueError):
            return stored.data_with_body(payload, message), *_converted_body(message)
    return data, value, BodyType.BYTES


def _converted_body(message: Message) -> tuple[bytes | None, BodyType]:
    """Raises DecodeError or ValueError for a body that JMS does not have."""
    if message.body_kind is Section.DATA:
        content = stored.joined_data(message)
        return content, _body_type_of(message, content, is_string=False)
    if (value := message.value()) is None:
        return None, _stated_type(message) or BodyType.NONE
    if len(message.body) > 1 or not isinstance(value, (list, dict)):
        raise ValueError("the body is neither a map nor a stream")
    return write_body(_to_java(value)), BodyType.MAP if isinstance(value, dict) else BodyType.STREAM


def _body_type_of(message: Message, content: bytes, is_string: bool) -> BodyType:
    content_type = message.properties.content_type or ""
    if content_type == _JAVA_OBJECT:
        return BodyType.OBJECT
    is_text = content_type.startswith(TEXT_TYPES) and _stated_type(message) is not BodyType.BYTES
    return BodyType.TEXT if (is_string or is_text) and stored.is_text(content) else BodyType.BYTES


def _stated_type(message: Message) -> BodyType | None:
    code = message.annotations.get(_BODY_TYPE)
    return _BODY_TYPES[code] if isinstance(code, int) and 0 <= code < len(_BODY_TYPES) else None


def _to_java(value: Any) -> Any:
    """Converts an AMQP value to the nearest Java type. Raises ValueError for a described value."""
    kind = type(value)
    if kind is dict:
        return {key: _to_java(one) for key, one in value.items()}
    if kind in (list, codec.Array):
        return list(map(_to_java, value if kind is list else value.items))
    if kind is codec.Described:
        raise ValueError("JMS has no described values")
    if (kind is codec.ULong and value >= 1 << 63) or (kind is codec.Char and value > "\uffff"):
        return str(value)  # It does not fit Java's long or char.
    return _JAVA_TYPES[kind](value) if kind in _JAVA_TYPES else value


def _id_text(value: Any) -> str | None:
    """Returns an id as Qpid JMS shows it, so that a responder's copy regains its type."""
    if isinstance(value, UUID):
        return f"ID:AMQP_UUID:{value}"
    if isinstance(value, int):
        return f"ID:AMQP_ULONG:{value}"
    if isinstance(value, bytes):
        return f"ID:AMQP_BINARY:{value.hex().upper()}"
    return value if isinstance(value, str) else None


# --- from the model


def from_jms(jms: model.Message) -> tuple[Message, bytes]:
    """Returns a message of OpenWire or STOMP, and its encoded body."""
    body, body_type = _encoded_body(jms)
    WORK.values += 4 * len(jms.properties)
    fields = {
        k: _to_amqp(one) for k, one in jms.properties.items() if type(one) is not model.Nested
    }
    properties = Properties(
        message_id=_typed_id(jms.message_id or None),
        subject=jms.type,
        correlation_id=_typed_id(jms.correlation_id),
        content_type=_CONTENT_TYPES.get(body_type),
        absolute_expiry_time=jms.expires_at_ms or None,
        creation_time=jms.timestamp_ms or None,
        group_id=jms.group_id,
        group_sequence=jms.group_sequence & UINT_MAX or None,
    )
    if body_type is not BodyType.OBJECT and isinstance(fields.get("content-type"), str):
        properties.content_type = fields.pop("content-type")
    header = Header(durable=jms.is_persistent, priority=jms.priority)
    annotations = {_BODY_TYPE: codec.Byte(_BODY_TYPES.index(body_type))}
    message = Message(header, annotations, properties, fields)
    add_destinations(message, jms)
    return message, body


def add_destinations(message: Message, jms: model.Message) -> None:
    """A topic for replies keeps its prefix, because not every responder reads annotations."""
    to = jms.destination
    message.properties.to = str(to) if to.is_temporary else to.name
    message.annotations[stored.TO_KIND] = _kind_code(to.kind)
    if jms.reply_to is not None:
        message.properties.reply_to = jms.reply_to.reply_name
        message.annotations[stored.REPLY_KIND] = _kind_code(jms.reply_to.kind)


def _kind_code(kind: Kind) -> int:
    return codec.Byte(stored.JMS_KINDS.index(kind))


def _encoded_body(jms: model.Message) -> tuple[bytes, BodyType]:
    """Returns the body section and its JMS type. A body that cannot be converted becomes BYTES."""
    kind = jms.body_type
    body = jms.body or b""
    if jms.body is None and kind in (BodyType.NONE, BodyType.TEXT):
        return section(Section.VALUE, None), kind
    if kind is BodyType.TEXT:
        with suppress(DecodeError):
            return stored.encoded_body(stored.TEXT_FORMS[1], body), kind
    with suppress(MalformedFrame, zlib.error):
        if is_compressed_body(jms):
            body = _inflated(body)
        if kind is BodyType.OBJECT:
            return section(Section.DATA, body), kind
        if kind in (BodyType.MAP, BodyType.STREAM) and len(body) <= CONVERTED_BYTES_MAX:
            return _encoded_collection(body, is_map=kind is BodyType.MAP), kind
    return section(Section.DATA, body), BodyType.BYTES


def _encoded_collection(body: bytes, *, is_map: bool) -> bytes:
    WORK.values += min(len(body), 3 * codec.VALUES_MAX)
    empty: object = {} if is_map else []
    value = _to_amqp(read_body(body, is_map=is_map)) if body else empty
    return section(Section.VALUE if is_map else Section.SEQUENCE, value)


def _inflated(body: bytes) -> bytes:
    inflater = zlib.decompressobj()
    inflated = inflater.decompress(body[:_INFLATED_BYTES_MAX], _INFLATED_BYTES_MAX)
    WORK.values += len(inflated) // 256
    if not inflater.eof:
        raise MalformedFrame("the compressed body is incomplete or too large")
    return inflated


def _to_amqp(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        return {key: _to_amqp(one) for key, one in value.items()}
    if kind is list:
        return list(map(_to_amqp, value))
    return _AMQP_TYPES[kind](value) if kind in _AMQP_TYPES else value


def _typed_id(text: str | None) -> Any:
    """Reverses `_id_text`."""
    with suppress(ValueError):
        match (text or "").split(":", 2):
            case ["ID", "AMQP_UUID", digits]:
                return UUID(digits)
            case ["ID", "AMQP_ULONG", digits] if 0 <= int(digits) < 1 << 64:
                return codec.ULong(digits)
            case ["ID", "AMQP_BINARY", digits]:
                return bytes.fromhex(digits)
    return text
