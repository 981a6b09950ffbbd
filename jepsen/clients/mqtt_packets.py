"""Encodes and decodes the packets of an MQTT 3.1.1 or 5.0 client, independently of the broker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE = range(1, 9)
SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT, AUTH = range(9, 16)
FAILURE = 0x80  # the lowest reason code of a refusal

# Each has its identifier, and its width in bytes or its type.
_PROPERTIES: dict[str, tuple[int, int | str]] = {
    "payload_format": (0x01, 1),
    "message_expiry": (0x02, 4),
    "content_type": (0x03, "text"),
    "response_topic": (0x08, "text"),
    "correlation_data": (0x09, "binary"),
    "subscription_ids": (0x0B, "varint"),
    "session_expiry": (0x11, 4),
    "assigned_client_id": (0x12, "text"),
    "server_keep_alive": (0x13, 2),
    "auth_method": (0x15, "text"),
    "auth_data": (0x16, "binary"),
    "request_problem_info": (0x17, 1),
    "will_delay": (0x18, 4),
    "request_response_info": (0x19, 1),
    "response_info": (0x1A, "text"),
    "server_reference": (0x1C, "text"),
    "reason_string": (0x1F, "text"),
    "receive_max": (0x21, 2),
    "topic_alias_max": (0x22, 2),
    "topic_alias": (0x23, 2),
    "qos_max": (0x24, 1),
    "retain_available": (0x25, 1),
    "user_properties": (0x26, "pair"),
    "packet_size_max": (0x27, 4),
    "wildcards_available": (0x28, 1),
    "subscription_ids_available": (0x29, 1),
    "shared_available": (0x2A, 1),
}
_NAMES = {identifier: name for name, (identifier, _) in _PROPERTIES.items()}
_LISTS = ("subscription_ids", "user_properties")


@dataclass
class Packet:
    """Describes any packet but CONNECT. The payload of a SUBACK or UNSUBACK has its codes."""

    kind: int
    packet_id: int = 0
    reason: int = 0
    topic: str = ""
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    dup: bool = False
    session_present: bool = False
    properties: dict[str, Any] = field(default_factory=dict)


def message(
    topic: str, payload: bytes = b"", qos: int = 0, retain: bool = False, **properties: Any
) -> Packet:
    """Returns a PUBLISH without a packet id, which can also be a will."""
    return Packet(
        PUBLISH, topic=topic, payload=payload, qos=qos, retain=retain, properties=properties
    )


def encode_connect(
    client_id: str,
    *,
    version: int = 5,
    clean_start: bool = True,
    keep_alive_s: int = 0,
    will: Packet | None = None,
    user: str | None = None,
    password: str | None = None,
    is_bridge: bool = False,
    **properties: Any,
) -> bytes:
    """`version` is 3 for MQTT 3.1 and 4 for 3.1.1, which have no properties."""
    flags, payload = clean_start << 1, _binary(client_id)
    if will is not None:
        flags |= 4 | will.qos << 3 | will.retain << 5
        payload += _properties(will.properties, version)
        payload += _binary(will.topic) + _binary(will.payload)
    for flag, text in (0x80, user), (0x40, password):
        if text is not None:
            flags, payload = flags | flag, payload + _binary(text)
    name = _binary("MQIsdp" if version == 3 else "MQTT")
    head = name + bytes([version | is_bridge << 7, flags]) + keep_alive_s.to_bytes(2)
    return _frame(CONNECT << 4, head + _properties(properties, version) + payload)


def encode_filters(kind: int, packet_id: int, filters: list[str], version: int) -> bytes:
    """Returns a SUBSCRIBE at QoS 1, or an UNSUBSCRIBE."""
    options = b"\x01" if kind == SUBSCRIBE else b""
    entries = b"".join(_binary(one) + options for one in filters)
    return _frame(kind << 4 | 2, packet_id.to_bytes(2) + _properties({}, version) + entries)


def encode(packet: Packet, version: int) -> bytes:
    """A SUBSCRIBE has one filter as its topic, and its byte of options as its payload."""
    kind, properties = packet.kind, _properties(packet.properties, version)
    packet_id = packet.packet_id.to_bytes(2) if packet.packet_id else b""
    flags = 2 if kind in (PUBREL, SUBSCRIBE, UNSUBSCRIBE) else 0
    if kind == PUBLISH:
        flags = packet.dup << 3 | packet.qos << 1 | packet.retain
        body = _binary(packet.topic) + packet_id + properties + packet.payload
    elif kind in (SUBSCRIBE, UNSUBSCRIBE):
        body = packet_id + properties + _binary(packet.topic) + packet.payload
    elif version == 5 and (packet.reason or packet.properties):
        body = packet_id + bytes([packet.reason]) + properties
    else:
        body = packet_id
    return _frame(kind << 4 | flags, body)


def take_packet(buffer: bytearray, version: int) -> Packet | None:
    """Removes the first packet from the buffer, if it is complete."""
    head = _Fields(bytes(buffer[:5]), version)
    try:
        first, length = head.number(1), head.varint()
    except EOFError:
        return None
    if len(buffer) < head.at + length:
        return None
    fields = _Fields(bytes(buffer[head.at : head.at + length]), version)
    del buffer[: head.at + length]
    packet = Packet(first >> 4)
    if packet.kind == CONNACK:
        packet.session_present = bool(fields.number(1))
    elif packet.kind == PUBLISH:
        packet.dup, packet.qos, packet.retain = bool(first & 8), first >> 1 & 3, bool(first & 1)
        packet.topic = fields.binary().decode()
    if packet.qos or PUBACK <= packet.kind <= UNSUBACK:
        packet.packet_id = fields.number(2)
    if packet.kind not in (PUBLISH, SUBACK, UNSUBACK) and fields.at < length:
        packet.reason = fields.number(1)
    if fields.at < length:
        packet.properties = fields.properties()
    packet.payload = fields.take(length - fields.at)
    return packet


def _frame(first: int, body: bytes) -> bytes:
    return bytes([first]) + _varint(len(body)) + body


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _binary(value: str | bytes) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return len(data).to_bytes(2) + data


def _properties(properties: Mapping[str, Any], version: int) -> bytes:
    data = b""
    for name, given in properties.items():
        identifier, form = _PROPERTIES[name]
        for value in given if name in _LISTS else [given]:
            data += bytes([identifier])
            if isinstance(form, int):
                data += value.to_bytes(form)
            elif form == "varint":
                data += _varint(value)
            else:
                data += b"".join(map(_binary, value if form == "pair" else [value]))
    return _varint(len(data)) + data if version == 5 else b""


class _Fields:
    def __init__(self, data: bytes, version: int) -> None:
        self.at = 0
        self._data = data
        self._version = version

    def take(self, size: int) -> bytes:
        self.at += size
        if self.at > len(self._data):
            raise EOFError("a field exceeds its packet")
        return self._data[self.at - size : self.at]

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size))

    def varint(self) -> int:
        low = self.number(1)
        return low if low < 128 else low - 128 + (self.varint() << 7)

    def binary(self) -> bytes:
        return self.take(self.number(2))

    def properties(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        end = (self.varint() if self._version == 5 else 0) + self.at
        while self.at < end:
            name = _NAMES[self.number(1)]
            if name in _LISTS:
                found.setdefault(name, []).append(self._value(_PROPERTIES[name][1]))
            else:
                found[name] = self._value(_PROPERTIES[name][1])
        return found

    def _value(self, form: int | str) -> object:
        if isinstance(form, int):
            return self.number(form)
        if form == "varint":
            return self.varint()
        if form == "pair":
            return self.binary().decode(), self.binary().decode()
        return self.binary().decode() if form == "text" else self.binary()
