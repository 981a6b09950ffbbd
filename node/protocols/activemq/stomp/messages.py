"""Converts SEND frames to messages, and messages to the headers of MESSAGE frames."""

from __future__ import annotations

import re
from dataclasses import replace

from node.base.filters.java_values import JavaFloat, PropertyValue
from node.protocols.activemq.destinations.message import DEFAULT_PRIORITY, BodyType, Message
from node.protocols.activemq.stomp.frames import (
    Frame,
    ToleratedError,
    is_integer,
    quoted,
)
from node.protocols.activemq.stomp.names import DestinationNames, parse_exchange
from node.protocols.activemq.stomp.queue_headers import queue_settings

_PRIORITY_MAX = 9
# ActiveMQ takes the name of a JMS field for its header, and prefers it.
_JMS_NAMES = {
    "JMSCorrelationID": "correlation-id",
    "JMSDeliveryMode": "persistent",
    "JMSExpiration": "expires",
    "JMSPriority": "priority",
    "JMSTimestamp": "timestamp",
    "JMSType": "type",
}
_JMS_NUMBER_BITS = {"JMSExpiration": 64, "JMSPriority": 32, "JMSTimestamp": 64}
_DELIVERY_MODES = {"persistent": "true", "2": "true", "non_persistent": "false", "1": "false"}
_TTL = re.compile(r"[0-9]{1,12}")
# These are fields of the message, belong to the frame, or could be mistaken for the broker's.
_NOT_PROPERTIES = frozenset(
    (
        *("destination", "correlation-id", "expires", "timestamp", "priority", "type"),
        *("reply-to", "persistent", "JMSXGroupID", "JMSXGroupSeq"),
        *("receipt", "transaction", "content-length"),
        *("message-id", "redelivered", "subscription", "JMSXUserID"),
    )
)
# A property from another protocol must not decide how a client reads or acknowledges a frame.
_FRAMING = frozenset(("content-length", "subscription", "ack", "redelivered"))
_BODY_TYPES = {"text": BodyType.TEXT, "bytes": BodyType.BYTES}
_OPAQUE = (BodyType.MAP, BodyType.STREAM, BodyType.OBJECT)
_NO_TRANSFORMATION = "this broker does not transform messages"


def message_of(frame: Frame, names: DestinationNames, message_id: str, now_ms: int) -> Message:
    """Raises StompError or DestinationError."""
    invalid: tuple[str, ...] = ()
    if not _JMS_NAMES.keys().isdisjoint(frame.headers):
        frame = _without_jms_names(frame)
        invalid = tuple(name for name in _JMS_NAMES if name in frame.headers)
    headers = frame.headers
    properties: dict[str, PropertyValue] = {
        name: value for name, value in headers.items() if name not in _NOT_PROPERTIES
    }
    reply_to = None
    if (text := headers.get("reply-to")) is not None:
        reply_to = names.parse_reply_to(text)
        if reply_to is None:
            properties["reply-to"] = text
    if headers.get("transformation", "jms-byte") != "jms-byte":
        properties["transformation-error"] = _NO_TRANSFORMATION
    destination = names.parse(frame.require("destination"))
    exchange = parse_exchange(headers["destination"])
    priority = frame.number("priority", 0 if exchange else DEFAULT_PRIORITY, bits=32)
    settings = queue_settings(headers)
    return Message(
        destination,
        frame.body,
        _body_type(headers),
        properties,
        message_id=message_id,
        correlation_id=headers.get("correlation-id"),
        reply_to=reply_to,
        type=headers.get("type"),
        priority=min(max(priority, 0), _PRIORITY_MAX),
        is_persistent=headers.get("persistent") == "true",
        timestamp_ms=frame.number("timestamp", now_ms),
        expires_at_ms=max(frame.number("expires", 0), 0),
        rabbitmq_expires_at_ms=_rabbitmq_expiry_ms(headers, now_ms),
        group_id=headers.get("JMSXGroupID"),
        group_sequence=frame.number("JMSXGroupSeq", 0, bits=32),
        new_queue=settings.config,
        received_at_ms=now_ms,
        exchange=exchange,
        ignored=invalid + settings.ignored,
    )


def _without_jms_names(frame: Frame) -> Frame:
    """A header with an invalid value stays an ordinary property, as in RabbitMQ."""
    headers = dict(frame.headers)
    for name, header in _JMS_NAMES.items():
        if name in headers and (value := _field_value(name, headers[name])) is not None:
            headers[header] = value
            del headers[name]
    return replace(frame, headers=headers)


def _field_value(jms_name: str, text: str) -> str | None:
    if jms_name == "JMSDeliveryMode":
        return _DELIVERY_MODES.get(text.lower())
    bits = _JMS_NUMBER_BITS.get(jms_name)
    return text if bits is None or is_integer(text, bits) else None


def _rabbitmq_expiry_ms(headers: dict[str, str], now_ms: int) -> int:
    ttl = headers.get("expiration")
    return now_ms + int(ttl) if ttl and "expires" not in headers and _TTL.fullmatch(ttl) else 0


def _body_type(headers: dict[str, str]) -> BodyType:
    if (stated := headers.get("amq-msg-type")) is None:
        return BodyType.BYTES if "content-length" in headers else BodyType.TEXT
    if (body_type := _BODY_TYPES.get(stated.lower())) is None:
        raise ToleratedError(f"Unsupported message type {quoted(stated)}")
    return body_type


def headers_of(
    message: Message, names: DestinationNames, redeliveries: int
) -> dict[str, str | bytes]:
    """Leaves out `subscription` and `ack`. A text message has no content-length, if possible."""
    headers: dict[str, str | bytes] = {
        "destination": names.format(message.destination),
        "message-id": message.message_id,
        "expires": str(message.expires_at_ms),
        "priority": str(message.priority),
        "timestamp": str(message.timestamp_ms),
    }
    body = message.body or b""
    if message.body_type is BodyType.BYTES or message.body_type in _OPAQUE or 0 in body:
        headers["content-length"] = str(len(body))
    if message.is_persistent:
        headers["persistent"] = "true"
    if redeliveries:
        headers["redelivered"] = "true"
    if message.correlation_id is not None:
        headers["correlation-id"] = message.correlation_id
    if message.reply_to is not None:
        headers["reply-to"] = names.format(message.reply_to)
    if message.type is not None:
        headers["type"] = message.type
    if message.user_id is not None:
        headers["JMSXUserID"] = message.user_id
    if message.group_id is not None:
        headers["JMSXGroupID"] = message.group_id
    if message.original_destination is not None:
        headers["original-destination"] = names.format(message.original_destination)
    if message.body_type in _OPAQUE:
        headers["transformation-error"] = _NO_TRANSFORMATION
    for name, value in message.properties.items():
        if name and name not in headers and name not in _FRAMING:
            headers[name] = value if isinstance(value, (str, bytes)) else _text_of(value)
    return headers


def _text_of(value: PropertyValue) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, JavaFloat):  # Further digits would only show the conversion to a double.
        return repr(float(f"{value:.7g}"))
    return str(value)
