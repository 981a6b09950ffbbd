"""Decodes the packets that clients send, and rejects those that the specifications forbid.

A packet's first byte, `first`, has its `Kind` in the high four bits and flags in the low four.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import NamedTuple

from node.api.mqtt.model import SubscribeRequest
from node.base.filters.topic_filters import SHARE_PREFIX
from node.protocols.mqtt.fields import Properties, Property, Reader
from node.protocols.mqtt.reasons import MqttError, Reason, malformed, protocol_error

# A longer SUBSCRIBE or UNSUBSCRIBE is decoded and executed in parts, so that no step takes long.
PART_FILTERS_MAX = 1_000
PART_BYTES = 64 << 10
# The protocol levels of MQTT 3.1, 3.1.1 and 5.0.
V31 = 3
V311 = 4
V5 = 5
_BRIDGE = 0x80  # Mosquitto's bridges add this to a level below 5.
_LEVELS = {b"MQIsdp": (V31, V31 | _BRIDGE), b"MQTT": (V311, V311 | _BRIDGE, V5)}

# The flags of CONNECT.
_RESERVED = 0x01
_CLEAN_START = 0x02
_HAS_WILL = 0x04
_WILL_QOS = 0x18
_WILL_RETAIN = 0x20
_HAS_PASSWORD = 0x40
_HAS_USER = 0x80
# The flags of PUBLISH.
_RETAIN = 0x01
_QOS = 0x06
_DUPLICATE = 0x08
# The options of a subscription.
_NO_LOCAL = 0x04
_RETAIN_AS_PUBLISHED = 0x08
_MAXIMUM_QOS = 0x03
_RESERVED_OPTIONS_V5 = 0xC0
_RESERVED_OPTIONS_V3 = 0xFC


class Kind(IntEnum):
    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15


class Publish(NamedTuple):
    topic: str  # This is empty if an alias stands for it.
    payload: bytes
    qos: int
    retain: bool
    packet_id: int
    properties: Properties
    is_duplicate: bool = False


class Connect(NamedTuple):
    client_id: str
    clean_start: bool
    keep_alive_s: int
    user: str | None
    password: bytes | None
    will: Publish | None
    properties: Properties


class Acknowledgement(NamedTuple):
    """Represents PUBACK, PUBREC, PUBREL or PUBCOMP."""

    kind: Kind
    packet_id: int
    reason: int


class Subscribe(NamedTuple):
    packet_id: int
    requests: list[SubscribeRequest]
    is_last: bool  # of the packet's parts


class Unsubscribe(NamedTuple):
    packet_id: int
    filters: list[str]
    is_last: bool


class Ping(NamedTuple):
    pass


class Disconnect(NamedTuple):
    reason: int
    properties: Properties


class Auth(NamedTuple):
    reason: int
    properties: Properties


Packet = Connect | Publish | Acknowledgement | Subscribe | Unsubscribe | Ping | Disconnect | Auth

# The properties that each packet may have.
_OF_MESSAGE = (
    Property.PAYLOAD_FORMAT,
    Property.MESSAGE_EXPIRY,
    Property.CONTENT_TYPE,
    Property.RESPONSE_TOPIC,
    Property.CORRELATION_DATA,
)
_OF_PUBLISH = (*_OF_MESSAGE, Property.TOPIC_ALIAS, Property.SUBSCRIPTION_ID)
_OF_WILL = (*_OF_MESSAGE, Property.WILL_DELAY)
_OF_AUTH = (Property.AUTHENTICATION_METHOD, Property.AUTHENTICATION_DATA, Property.REASON_STRING)
_OF_CONNECT = (
    Property.SESSION_EXPIRY,
    Property.AUTHENTICATION_METHOD,
    Property.AUTHENTICATION_DATA,
    Property.REQUEST_PROBLEM_INFORMATION,
    Property.REQUEST_RESPONSE_INFORMATION,
    Property.RECEIVE_MAXIMUM,
    Property.TOPIC_ALIAS_MAXIMUM,
    Property.MAXIMUM_PACKET_SIZE,
)
_OF_DISCONNECT = (Property.SESSION_EXPIRY, Property.REASON_STRING, Property.SERVER_REFERENCE)
_ACKNOWLEDGEMENTS = {0x40: Kind.PUBACK, 0x50: Kind.PUBREC, 0x62: Kind.PUBREL, 0x70: Kind.PUBCOMP}


def protocol_level(reader: Reader) -> tuple[int, bool]:
    """Reads the beginning of CONNECT. Returns the level, and whether the client is a bridge."""
    name = reader.binary()
    level = reader.byte()
    if name not in _LEVELS:
        raise malformed("the protocol is not MQTT")
    if level not in _LEVELS[name]:
        text = f"{name.decode()} at level {level} is not MQTT 3.1, 3.1.1 or 5.0"
        raise MqttError(Reason.UNSUPPORTED_PROTOCOL_VERSION, text)
    return level & ~_BRIDGE, bool(level & _BRIDGE)


def without_unused_flags(first: int) -> int:
    """Converts the first byte of a packet of MQTT 3.1, which ignores flags that 3.1.1 reserves."""
    kind = first >> 4
    if kind == Kind.PUBLISH:
        return first if first & _QOS else first & ~_DUPLICATE
    required_flags = 2 if kind in (Kind.PUBREL, Kind.SUBSCRIBE, Kind.UNSUBSCRIBE) else 0
    return kind << 4 | required_flags


def decode_connect(reader: Reader, level: int) -> Connect:
    is_v5 = level == V5
    flags = reader.byte()
    keep_alive_s = reader.short()
    has_will = flags & _HAS_WILL
    if level == V31:  # It ignores the reserved flag, and the options of a missing will.
        flags &= ~_RESERVED
        if not has_will:
            flags &= ~(_WILL_QOS | _WILL_RETAIN)
    will_qos = (flags & _WILL_QOS) >> 3
    will_retain = bool(flags & _WILL_RETAIN)
    has_stray_will_options = not has_will and (will_qos or will_retain)
    if flags & _RESERVED or will_qos == 3 or has_stray_will_options:
        raise malformed(f"the connect flags 0x{flags:02X} are invalid")
    if level == V311 and flags & _HAS_PASSWORD and not flags & _HAS_USER:
        raise malformed("a password needs a user name")
    properties = reader.properties(_OF_CONNECT) if is_v5 else {}
    if (
        Property.AUTHENTICATION_DATA in properties
        and Property.AUTHENTICATION_METHOD not in properties
    ):
        raise protocol_error("authentication data needs an authentication method")
    client_id = reader.string()
    will = None
    if has_will:
        will_properties = reader.properties(_OF_WILL) if is_v5 else {}
        will = Publish(reader.string(), reader.binary(), will_qos, will_retain, 0, will_properties)
    # In MQTT 3.1, the packet's length takes precedence over these two flags.
    user = None
    if flags & _HAS_USER and (reader.has_more or level != V31):
        user = reader.string()
    password = None
    if flags & _HAS_PASSWORD and (reader.has_more or level != V31):
        password = reader.binary()
    reader.end()
    clean_start = bool(flags & _CLEAN_START)
    return Connect(client_id, clean_start, keep_alive_s, user, password, will, properties)


def decode(first: int, reader: Reader, is_v5: bool) -> Packet:
    """Decodes any packet but CONNECT, SUBSCRIBE and UNSUBSCRIBE. `first` is its first byte."""
    if first >> 4 == Kind.PUBLISH:
        return _publish(first, reader, is_v5)
    packet: Packet
    if (kind := _ACKNOWLEDGEMENTS.get(first)) is not None:
        packet_id = reader.packet_id()
        reason, _ = _outcome(reader, is_v5, (Property.REASON_STRING,))
        packet = Acknowledgement(kind, packet_id, reason)
    elif first == Kind.PINGREQ << 4:
        packet = Ping()
    elif first == Kind.DISCONNECT << 4:
        packet = Disconnect(*_outcome(reader, is_v5, _OF_DISCONNECT))
    elif first == Kind.AUTH << 4 and is_v5:
        packet = Auth(*_outcome(reader, is_v5, _OF_AUTH))
    elif first in (0x10, 0x20, 0x90, 0xB0, 0xD0):  # CONNECT, and the packets of servers
        raise protocol_error(f"a connected client cannot send {Kind(first >> 4).name}")
    else:
        raise malformed(f"no packet begins with 0x{first:02X}")
    reader.end()
    return packet


def _publish(first: int, reader: Reader, is_v5: bool) -> Publish:
    qos = (first & _QOS) >> 1
    retain = bool(first & _RETAIN)
    is_duplicate = bool(first & _DUPLICATE)
    if qos == 3 or (is_duplicate and not qos):
        raise malformed(f"the flags 0x{first & 0x0F:X} of PUBLISH are invalid")
    topic = reader.string()
    packet_id = reader.packet_id() if qos else 0
    properties = reader.properties(_OF_PUBLISH) if is_v5 else {}
    if properties and Property.SUBSCRIPTION_ID in properties:
        raise protocol_error("a client cannot publish with a subscription identifier")
    return Publish(topic, reader.rest(), qos, retain, packet_id, properties, is_duplicate)


def _outcome(reader: Reader, is_v5: bool, allowed: tuple[int, ...]) -> tuple[int, Properties]:
    """Reads a reason code and properties, both of which may be omitted."""
    if not (is_v5 and reader.has_more):
        return 0, {}
    return reader.byte(), reader.properties(allowed) if reader.has_more else {}


def decode_subscribe(reader: Reader, is_v5: bool, is_bridge: bool) -> Iterator[Subscribe]:
    """A bridge implies the options No Local and Retain As Published."""
    packet_id = reader.packet_id()
    properties = reader.properties((Property.SUBSCRIPTION_ID,)) if is_v5 else {}

    def read_request() -> SubscribeRequest:
        topic_filter = reader.string()
        options = reader.byte()
        if options & (_RESERVED_OPTIONS_V5 if is_v5 else _RESERVED_OPTIONS_V3):
            raise malformed("a reserved bit of the subscription options is set")
        qos = options & _MAXIMUM_QOS
        retain_handling = options >> 4
        if qos == 3 or retain_handling == 3:
            raise protocol_error(f"the subscription options 0x{options:02X} are invalid")
        if is_bridge:
            options |= _RETAIN_AS_PUBLISHED
            if not topic_filter.startswith(SHARE_PREFIX):
                options |= _NO_LOCAL
        return SubscribeRequest(
            topic_filter,
            qos=qos,
            no_local=bool(options & _NO_LOCAL),
            retain_as_published=bool(options & _RETAIN_AS_PUBLISHED),
            retain_handling=retain_handling,
            identifier=properties.get(Property.SUBSCRIPTION_ID, 0),
        )

    for requests in _parts(reader, read_request):
        yield Subscribe(packet_id, requests, not reader.has_more)


def decode_unsubscribe(reader: Reader, is_v5: bool) -> Iterator[Unsubscribe]:
    packet_id = reader.packet_id()
    if is_v5:
        reader.properties(())
    for filters in _parts(reader, reader.string):
        yield Unsubscribe(packet_id, filters, not reader.has_more)


def _parts[T](reader: Reader, read_filter: Callable[[], T]) -> Iterator[list[T]]:
    if not reader.has_more:
        raise protocol_error("the packet has no topic filter")
    while reader.has_more:
        part: list[T] = []
        later_bytes = max(reader.left_bytes - PART_BYTES, 0)
        while reader.left_bytes > later_bytes and len(part) < PART_FILTERS_MAX:
            part.append(read_filter())
        yield part
