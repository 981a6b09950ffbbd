"""Defines an MQTT message, and converts it to and from an ordinary record.

The topic is the record's subject and key, and user properties are its headers. The remainder is a
`MqttRecordDetails` in `protocol_data`. Any producer can write that field, so it is never trusted.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.base.filters.topic_filters import name_fault
from node.base.records.groups import GROUP_HEADER
from node.base.records.ingest import (
    HEADER_NAME_BYTES_MAX,
    HEADERS_MAX,
    RESERVED_PREFIX,
)
from node.messaging.live.model import LiveMessage, Space, SpaceKind
from node.v1.mqtt_record_pb2 import MqttRecordDetails
from quorumq.v1 import records_pb2 as pb

MQTT_PROTOCOL = b"\x06"  # This begins the protocol data of a record from MQTT.
# The broker appends headers of its own, and other properties add some.
USER_PROPERTIES_MAX = HEADERS_MAX - 100
STRING_BYTES_MAX = 65_535
SUBSCRIPTION_ID_MAX = 268_435_455

_CONTENT_TYPE = "content-type"
_REPLY_TO = "reply-to"
_CORRELATION_ID = "correlation-id"
# As headers, user properties with these names would mean something else.
_SPECIAL_NAMES = frozenset((_CONTENT_TYPE, _REPLY_TO, _CORRELATION_ID, GROUP_HEADER, "JMSReplyTo"))
_NOT_IN_TOPICS = re.compile("[+#\0]")
_ORIGIN_LENGTH_MAX = 1_000  # No client id is as long.
_DOUBLE = struct.Struct(">d")
_NON_MQTT_DETAILS = MqttRecordDetails(qos=1)


class MqttMessage(NamedTuple):
    """Holds an application message. Use `_replace` to derive the copy for a subscriber."""

    topic: str
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    origin: str = ""  # the publisher's client id
    expires_at_ms: int = 0  # 0 means never.
    payload_format: int | None = None
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    user_properties: tuple[tuple[str, str], ...] = ()
    subscription_ids: tuple[int, ...] = ()

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_at_ms <= now_ms


def is_topic_name(topic: str) -> bool:
    """Returns whether a message can be published at this MQTT topic."""
    return not name_fault(topic)


def record_of(message: MqttMessage) -> pb.Record:
    record = common_record(message)
    record.protocol_data = _protocol_data(message)
    return record


def common_record(message: MqttMessage) -> pb.Record:
    """Returns the fields that all copies of a message share, which excludes `protocol_data`."""
    topic = message.topic
    record = pb.Record(key=topic.encode(), value=message.payload, subject=topic)
    if message.expires_at_ms:
        record.expires_at_ms = message.expires_at_ms
    add = record.headers.add
    text = pb.HEADER_TYPE_STRING
    if message.content_type is not None:
        add(name=_CONTENT_TYPE, value=message.content_type.encode(), type=text)
    if message.response_topic is not None:
        add(name=_REPLY_TO, value=message.response_topic.encode(), type=text)
    if (data := message.correlation_data) is not None:
        kind = pb.HEADER_TYPE_BYTES if _text(data) is None else text
        add(name=_CORRELATION_ID, value=data, type=kind)
    for name, value in message.user_properties:
        if _is_header_name(name):
            add(name=name, value=value.encode(), type=text)
    return record


def copy_fields(message: MqttMessage) -> bytes:
    """Returns the bytes that complete a serialized `common_record` when they are appended to it."""
    return pb.Record(protocol_data=_protocol_data(message)).SerializeToString()


def _protocol_data(message: MqttMessage) -> bytes:
    """Encodes the fields that a record lacks. If any user property cannot be a header, all of them
    are included, which keeps their order."""
    data = _plain_data(message.qos, message.retain, message.payload_format, message.origin)
    if not (message.subscription_ids or message.user_properties):
        return data
    more = MqttRecordDetails(subscription_ids=message.subscription_ids)
    if not all(_is_header_name(name) for name, _ in message.user_properties):
        for name, value in message.user_properties:
            more.user_properties.add(name=name, value=value)
    return data + more.SerializeToString()


@lru_cache(maxsize=1_024)
def _plain_data(qos: int, retain: bool, payload_format: int | None, origin: str) -> bytes:
    details = MqttRecordDetails(
        qos=qos, retain=retain, payload_format=payload_format, origin=origin
    )
    return MQTT_PROTOCOL + details.SerializeToString()


def _is_header_name(name: str) -> bool:
    is_special = name in _SPECIAL_NAMES or name.startswith(RESERVED_PREFIX)
    return not is_special and 0 < len(name.encode()) <= HEADER_NAME_BYTES_MAX


def message_of(record: pb.Record) -> MqttMessage:
    """Converts a record of any producer, and omits the headers that MQTT cannot represent.

    A record from another protocol has QoS 1. Its topic is its subject or else its key, and may not
    satisfy `is_topic_name`.
    """
    details = _details(record.protocol_data)
    ids = details.subscription_ids
    message = MqttMessage(
        record.subject or _text(record.key) or "",
        record.value,
        min(details.qos, 2),
        details.retain,
        details.origin[:_ORIGIN_LENGTH_MAX],
        record.expires_at_ms,
        min(details.payload_format, 1) if details.HasField("payload_format") else None,
        subscription_ids=tuple(one for one in ids if 0 < one <= SUBSCRIPTION_ID_MAX) if ids else (),
    )
    if record.headers or details.user_properties:
        return _with_properties(message, record.headers, details)
    return message


def _details(data: bytes) -> MqttRecordDetails:
    if not data.startswith(MQTT_PROTOCOL):
        return _NON_MQTT_DETAILS
    try:
        return MqttRecordDetails.FromString(data[1:])
    except DecodeError:
        return _NON_MQTT_DETAILS


def _with_properties(
    message: MqttMessage, headers: Iterable[pb.Header], details: MqttRecordDetails
) -> MqttMessage:
    """Adds the MQTT 5 properties, from the headers unless `details` lists the user properties."""
    content_type = None
    response_topic = None
    correlation_data = None
    properties = []
    for header in headers:
        name = header.name
        if name == _CORRELATION_ID:
            correlation_data = header.value if len(header.value) <= STRING_BYTES_MAX else None
        elif (value := _header_text(header)) is None or name.startswith(RESERVED_PREFIX):
            continue
        elif name == _CONTENT_TYPE:
            content_type = value
        elif name == _REPLY_TO:
            response_topic = value if value and not _NOT_IN_TOPICS.search(value) else None
        elif "\0" not in name:
            properties.append((name, value))
    if details.user_properties:
        stated = ((one.name, one.value) for one in details.user_properties[:USER_PROPERTIES_MAX])
        properties = [pair for pair in stated if all(_text(s.encode()) is not None for s in pair)]
    return message._replace(
        content_type=content_type,
        response_topic=response_topic,
        correlation_data=correlation_data,
        user_properties=tuple(properties),
    )


def _header_text(header: pb.Header) -> str | None:
    data = header.value
    kind = header.type
    if kind == pb.HEADER_TYPE_BOOL and len(data) == 1:
        return "false" if data == b"\x00" else "true"
    if kind in (pb.HEADER_TYPE_INT64, pb.HEADER_TYPE_TIMESTAMP_MS) and len(data) == 8:
        return str(int.from_bytes(data, signed=True))
    if kind == pb.HEADER_TYPE_DOUBLE and len(data) == _DOUBLE.size:
        return repr(_DOUBLE.unpack(data)[0])
    return _text(data)


def _text(data: bytes) -> str | None:
    """Returns None unless the bytes are a string that MQTT allows."""
    if len(data) > STRING_BYTES_MAX or b"\0" in data:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def live_space(namespace: str, qos: int) -> Space:
    return Space(SpaceKind.MQTT_QOS_1_2 if qos else SpaceKind.MQTT_QOS_0, namespace)


def live_message(live: LiveMessage) -> MqttMessage:
    """Parses the message once for all subscribers of a node."""
    if live.derived is None:
        live.derived = message_of(pb.Record.FromString(live.data))
    message: MqttMessage = live.derived
    return message
