"""Converts SEND frames to messages, and messages to the headers of MESSAGE frames."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import lru_cache

from node.base.filters.java_values import JavaFloat, PropertyValue
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.message import DEFAULT_PRIORITY, BodyType, Message
from node.protocols.activemq.stomp.frames import Frame, StompError, quoted
from node.protocols.activemq.stomp.names import DestinationNames
from node.protocols.amqp.arguments import InvalidArgument, queue_config
from quorumq.v1.queues_pb2 import QueueConfig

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

_NUMERIC_ARGUMENTS = (
    *("x-expires", "x-message-ttl", "x-max-length", "x-max-length-bytes", "x-max-priority"),
    *("x-stream-max-segment-size-bytes", "x-stream-filter-size-bytes"),
)
_TEXT_ARGUMENTS = (
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-queue-type",
    "x-max-age",
)
_QUEUE_HEADERS = frozenset((*_NUMERIC_ARGUMENTS, *_TEXT_ARGUMENTS, "auto-delete"))


def message_of(frame: Frame, names: DestinationNames, message_id: str, now_ms: int) -> Message:
    """Raises StompError or DestinationError."""
    if not _JMS_NAMES.keys().isdisjoint(frame.headers):
        frame = _without_jms_names(frame)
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
    return Message(
        destination,
        frame.body,
        _body_type(headers),
        properties,
        message_id=message_id,
        correlation_id=headers.get("correlation-id"),
        reply_to=reply_to,
        type=headers.get("type"),
        priority=min(max(frame.number("priority", DEFAULT_PRIORITY, bits=32), 0), _PRIORITY_MAX),
        is_persistent=headers.get("persistent") == "true",
        timestamp_ms=frame.number("timestamp", now_ms),
        expires_at_ms=max(frame.number("expires", 0), 0),
        rabbitmq_expires_at_ms=_rabbitmq_expiry_ms(headers, now_ms),
        group_id=headers.get("JMSXGroupID"),
        group_sequence=frame.number("JMSXGroupSeq", 0, bits=32),
        new_queue=_new_queue(frame, destination),
        received_at_ms=now_ms,
    )


def _without_jms_names(frame: Frame) -> Frame:
    headers = dict(frame.headers)
    if (mode := headers.get("JMSDeliveryMode")) is not None:
        if mode.lower() not in _DELIVERY_MODES:
            raise StompError(
                f"JMSDeliveryMode must be PERSISTENT or NON_PERSISTENT: {quoted(mode)}"
            )
        headers["JMSDeliveryMode"] = _DELIVERY_MODES[mode.lower()]
    for name, header in _JMS_NAMES.items():
        if name in headers:
            headers[header] = headers.pop(name)
    return replace(frame, headers=headers)


def _rabbitmq_expiry_ms(headers: dict[str, str], now_ms: int) -> int:
    ttl = headers.get("expiration")
    return now_ms + int(ttl) if ttl and "expires" not in headers and _TTL.fullmatch(ttl) else 0


def _new_queue(frame: Frame, destination: Destination) -> QueueConfig | None:
    """Returns the queue settings in the headers of a SEND, if any.

    In ActiveMQ, these headers are ordinary properties. An invalid header therefore raises
    StompError only if a valid one shows that the sender means to configure a queue.
    """
    try:
        return queue_settings(frame)
    except StompError:
        is_to_queue = any(part.kind is Kind.QUEUE for part in destination.parts())
        given = _QUEUE_HEADERS.intersection(frame.headers)
        if is_to_queue and any(_is_valid_setting(frame, header) for header in given):
            raise
        return None


def _is_valid_setting(frame: Frame, header: str) -> bool:
    if header == "auto-delete":
        return frame.flag(header)
    try:
        queue_settings(replace(frame, headers={header: frame.headers[header]}))
    except StompError:
        return False
    return True


def _body_type(headers: dict[str, str]) -> BodyType:
    if (stated := headers.get("amq-msg-type")) is None:
        return BodyType.BYTES if "content-length" in headers else BodyType.TEXT
    if (body_type := _BODY_TYPES.get(stated.lower())) is None:
        raise StompError(f"Unsupported message type {quoted(stated)}")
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


def queue_settings(frame: Frame) -> QueueConfig | None:
    """Reads the headers with which RabbitMQ's clients give the settings of a queue to create.
    Returns None if the frame has none. Raises StompError."""
    headers = frame.headers
    if _QUEUE_HEADERS.isdisjoint(headers):
        return None
    texts = [(name, headers[name]) for name in _TEXT_ARGUMENTS if name in headers]
    numbers = [(name, frame.number(name, 0)) for name in _NUMERIC_ARGUMENTS if name in headers]
    try:
        return _queue_config((*texts, *numbers), frame.flag("auto-delete"))
    except InvalidArgument as error:
        raise StompError(str(error)[:300]) from None


@lru_cache(maxsize=64)  # Clients repeat the headers with every message.
def _queue_config(arguments: tuple[tuple[str, object], ...], auto_delete: bool) -> QueueConfig:
    return queue_config(dict(arguments), durable=True, auto_delete=auto_delete)
