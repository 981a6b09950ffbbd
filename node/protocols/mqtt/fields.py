"""Reads and writes the fields of which packets consist, including the properties of MQTT 5.0."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from enum import IntEnum
from typing import Any

from node.api.mqtt.model import USER_PROPERTIES_MAX
from node.protocols.mqtt.reasons import MqttError, Reason, malformed, protocol_error


class Property(IntEnum):
    PAYLOAD_FORMAT = 0x01
    MESSAGE_EXPIRY = 0x02
    CONTENT_TYPE = 0x03
    RESPONSE_TOPIC = 0x08
    CORRELATION_DATA = 0x09
    SUBSCRIPTION_ID = 0x0B
    SESSION_EXPIRY = 0x11
    ASSIGNED_CLIENT_ID = 0x12
    SERVER_KEEP_ALIVE = 0x13
    AUTHENTICATION_METHOD = 0x15
    AUTHENTICATION_DATA = 0x16
    REQUEST_PROBLEM_INFORMATION = 0x17
    WILL_DELAY = 0x18
    REQUEST_RESPONSE_INFORMATION = 0x19
    SERVER_REFERENCE = 0x1C
    REASON_STRING = 0x1F
    RECEIVE_MAXIMUM = 0x21
    TOPIC_ALIAS_MAXIMUM = 0x22
    TOPIC_ALIAS = 0x23
    USER_PROPERTY = 0x26
    MAXIMUM_PACKET_SIZE = 0x27


# USER_PROPERTY has a list of pairs, and any other property has a single value.
Properties = dict[int, Any]


class Reader:
    """Takes the fields of one packet in order. Every method raises MqttError."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def has_more(self) -> bool:
        return self._at < len(self._data)

    @property
    def left_bytes(self) -> int:
        return len(self._data) - self._at

    def take(self, size: int) -> bytes:
        start = self._at
        self._at += size
        if self._at > len(self._data):
            raise malformed("the packet ends within a field")
        return self._data[start : self._at]

    def rest(self) -> bytes:
        start = self._at
        self._at = len(self._data)
        return self._data[start:]

    def end(self) -> None:
        if self.has_more:
            raise malformed("the packet continues after its last field")

    def byte(self) -> int:
        return self.take(1)[0]

    def short(self) -> int:
        return int.from_bytes(self.take(2))

    def long(self) -> int:
        return int.from_bytes(self.take(4))

    def varint(self) -> int:
        value = 0
        for shift in (0, 7, 14, 21):
            byte = self.byte()
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if shift and not byte:
                    raise malformed("a variable byte integer is not in its shortest form")
                return value
        raise malformed("a variable byte integer has more than four bytes")

    def binary(self) -> bytes:
        return self.take(self.short())

    def string(self) -> str:
        try:
            text = self.binary().decode()
        except UnicodeDecodeError:
            raise malformed("a string is not valid UTF-8") from None
        if "\0" in text:
            raise malformed("a string contains U+0000")
        return text

    def packet_id(self) -> int:
        if not (packet_id := self.short()):
            raise protocol_error("the packet identifier is 0")
        return packet_id

    def properties(self, allowed: Container[int]) -> Properties:
        """Reads a property list that may have the `allowed` properties and user properties."""
        values: Properties = {}
        if not (size := self.varint()):
            return values
        reader = Reader(self.take(size))
        while reader.has_more:
            key = reader.byte()
            if key == Property.USER_PROPERTY:
                pairs = values.setdefault(key, [])
                if len(pairs) == USER_PROPERTIES_MAX:
                    text = f"a packet can have at most {USER_PROPERTIES_MAX} user properties"
                    raise MqttError(Reason.QUOTA_EXCEEDED, text)
                pairs.append((reader.string(), reader.string()))
            elif key not in allowed:
                raise malformed(f"the property 0x{key:02X} is not allowed in this packet")
            elif key in values:
                raise protocol_error(f"the property {Property(key).name} is repeated")
            else:
                read_value, _ = _FORMATS[key]
                value = values[key] = read_value(reader)
                if (key in _ZERO_OR_ONE and value > 1) or (key in _POSITIVE and not value):
                    raise protocol_error(f"the property {Property(key).name} cannot be {value}")
        return values


def varint(value: int) -> bytes:
    if value < 0x80:
        return value.to_bytes()
    return (value & 0x7F | 0x80).to_bytes() + varint(value >> 7)


def binary(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data


def string(text: str) -> bytes:
    return binary(text.encode())


def properties(values: Iterable[tuple[int, Any]]) -> bytes:
    """Encodes a list of properties with its length. A property whose value is None is omitted."""
    data = b"".join(
        key.to_bytes() + _FORMATS[key][1](value) for key, value in values if value is not None
    )
    return varint(len(data)) + data


# The functions that read and write the value of a property.
_Format = tuple[Callable[[Reader], Any], Callable[[Any], bytes]]
_BYTE: _Format = Reader.byte, int.to_bytes
_SHORT: _Format = Reader.short, lambda value: value.to_bytes(2)
_LONG: _Format = Reader.long, lambda value: value.to_bytes(4)
_STRING: _Format = Reader.string, string
_BINARY: _Format = Reader.binary, binary
_FORMATS: dict[int, _Format] = {
    Property.PAYLOAD_FORMAT: _BYTE,
    Property.MESSAGE_EXPIRY: _LONG,
    Property.CONTENT_TYPE: _STRING,
    Property.RESPONSE_TOPIC: _STRING,
    Property.CORRELATION_DATA: _BINARY,
    Property.SUBSCRIPTION_ID: (Reader.varint, varint),
    Property.SESSION_EXPIRY: _LONG,
    Property.ASSIGNED_CLIENT_ID: _STRING,
    Property.SERVER_KEEP_ALIVE: _SHORT,
    Property.AUTHENTICATION_METHOD: _STRING,
    Property.AUTHENTICATION_DATA: _BINARY,
    Property.REQUEST_PROBLEM_INFORMATION: _BYTE,
    Property.WILL_DELAY: _LONG,
    Property.REQUEST_RESPONSE_INFORMATION: _BYTE,
    Property.SERVER_REFERENCE: _STRING,
    Property.REASON_STRING: _STRING,
    Property.RECEIVE_MAXIMUM: _SHORT,
    Property.TOPIC_ALIAS_MAXIMUM: _SHORT,
    Property.TOPIC_ALIAS: _SHORT,
    # `Reader.properties` reads the pairs itself, so this reader is never called.
    Property.USER_PROPERTY: (Reader.rest, lambda pair: string(pair[0]) + string(pair[1])),
    Property.MAXIMUM_PACKET_SIZE: _LONG,
}
_ZERO_OR_ONE = (
    Property.PAYLOAD_FORMAT,
    Property.REQUEST_PROBLEM_INFORMATION,
    Property.REQUEST_RESPONSE_INFORMATION,
)
_POSITIVE = (Property.SUBSCRIPTION_ID, Property.RECEIVE_MAXIMUM, Property.MAXIMUM_PACKET_SIZE)
