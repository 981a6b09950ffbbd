"""Encodes the packets that the node sends, within what one client has said that it accepts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from node.api.mqtt.model import Delivery, MqttMessage
from node.protocols.mqtt.fields import Properties, Property, properties, string, varint
from node.protocols.mqtt.packets import Kind
from node.protocols.mqtt.reasons import MqttError, Reason

TOPIC_ALIASES_MAX = 64  # in each direction
PINGRESP = b"\xd0\x00"
# The first bytes of packets, without flags.
_CONNACK = Kind.CONNACK << 4
_PUBLISH = Kind.PUBLISH << 4
_DISCONNECT = Kind.DISCONNECT << 4
_AUTH = Kind.AUTH << 4
_NO_PROPERTIES = b"\x00"
_LENGTH_MAX = 268_435_455
_SERVER_UNAVAILABLE = 3
# A table for `bytes.translate`: before MQTT 5.0, SUBACK reports every failure as 0x80.
_OLD_SUBACK_CODES = bytes(min(code, 0x80) for code in range(256))
# If CONNACK is too large for the client, these properties are dropped in this order.
_DISPENSABLE = Property.TOPIC_ALIAS_MAXIMUM, Property.RECEIVE_MAXIMUM, Property.MAXIMUM_PACKET_SIZE
# MQTT 3.1.1 has return codes for these refusals. It closes without CONNACK after a violation.
_RETURN_CODES = {
    Reason.UNSUPPORTED_PROTOCOL_VERSION: 1,
    Reason.CLIENT_IDENTIFIER_NOT_VALID: 2,
    Reason.SERVER_UNAVAILABLE: _SERVER_UNAVAILABLE,
    Reason.SERVER_BUSY: _SERVER_UNAVAILABLE,
    Reason.QUOTA_EXCEEDED: _SERVER_UNAVAILABLE,
    Reason.IMPLEMENTATION_SPECIFIC_ERROR: _SERVER_UNAVAILABLE,
    Reason.BAD_USER_NAME_OR_PASSWORD: 4,
    Reason.NOT_AUTHORIZED: 5,
}
_ONLY_IN_DISCONNECT = (
    Reason.SERVER_SHUTTING_DOWN,
    Reason.SESSION_TAKEN_OVER,
    Reason.ADMINISTRATIVE_ACTION,
)
# DISCONNECT cannot carry these reasons, so it uses substitutes.
_IN_DISCONNECT = {
    Reason.BAD_USER_NAME_OR_PASSWORD: Reason.NOT_AUTHORIZED,
    Reason.SERVER_UNAVAILABLE: Reason.SERVER_BUSY,
}


def _packet(first_byte: int, body: bytes) -> bytes:
    return first_byte.to_bytes() + varint(len(body)) + body


class Encoder:
    """Encodes for one client, within the limits in the properties of its CONNECT.

    A method returns empty bytes if the client's version of MQTT has no such packet.
    """

    __slots__ = ("_aliases", "_aliases_max", "_bytes_max", "_wants_problems", "is_v5")

    def __init__(self, is_v5: bool, of_connect: Properties) -> None:
        self.is_v5 = is_v5
        self._bytes_max: int = of_connect.get(Property.MAXIMUM_PACKET_SIZE, _LENGTH_MAX)
        self._wants_problems = bool(of_connect.get(Property.REQUEST_PROBLEM_INFORMATION, 1))
        self._aliases_max = min(of_connect.get(Property.TOPIC_ALIAS_MAXIMUM, 0), TOPIC_ALIASES_MAX)
        self._aliases: dict[str, int] = {}

    def fits(self, packet: bytes) -> bool:
        return len(packet) <= self._bytes_max

    def fit_connack(self, values: Properties) -> Properties:
        """Returns the properties for which CONNACK has room. Raises MqttError."""
        for key in _DISPENSABLE:
            if self.fits(self.connack(False, values)):
                return values
            values = values | {key: None}
        self._require_fit(self.connack(False, values))
        return values

    def connack(self, is_present: bool, values: Properties) -> bytes:
        rest = properties(values.items()) if self.is_v5 else b""
        return _packet(_CONNACK, bytes((is_present, 0)) + rest)

    def refusal(self, error: MqttError) -> bytes:
        """Returns the CONNACK that refuses a connection."""
        reason = Reason.SERVER_UNAVAILABLE if error.reason in _ONLY_IN_DISCONNECT else error.reason
        if self.is_v5:
            packet = self._with_reason_string(_CONNACK, bytes((0, reason)), str(error))
            return packet if self.fits(packet) else b""
        if reason in _RETURN_CODES:
            return _packet(_CONNACK, bytes((0, _RETURN_CODES[reason])))
        return b""

    def disconnect(self, error: MqttError) -> bytes:
        reason = _IN_DISCONNECT.get(error.reason, error.reason)
        return (
            self._with_reason_string(_DISCONNECT, reason.to_bytes(), str(error))
            if self.is_v5
            else b""
        )

    def auth(self, reason: Reason, method: str, data: bytes) -> bytes:
        values = (Property.AUTHENTICATION_METHOD, method), (Property.AUTHENTICATION_DATA, data)
        return self._require_fit(_packet(_AUTH, reason.to_bytes() + properties(values)))

    def acknowledgement(self, kind: Kind, packet_id: int, error: MqttError | None = None) -> bytes:
        first_byte = kind << 4 | (2 if kind is Kind.PUBREL else 0)  # MQTT prescribes that flag.
        if error is None or not self.is_v5:
            # The first byte, a remaining length of 2, and the packet id.
            return (first_byte << 24 | 2 << 16 | packet_id).to_bytes(4)
        text = str(error) if self._wants_problems else ""
        head = packet_id.to_bytes(2) + error.reason.to_bytes()
        packet = self._with_reason_string(first_byte, head, text)
        return packet if self.fits(packet) else _packet(first_byte, head)

    def outcomes(self, kind: Kind, packet_id: int, codes: bytes, problem: str) -> bytes:
        """Returns SUBACK or UNSUBACK with these reason codes. Raises MqttError."""
        head = packet_id.to_bytes(2)
        if not self.is_v5:
            codes = codes.translate(_OLD_SUBACK_CODES) if kind is Kind.SUBACK else b""
            return _packet(kind << 4, head + codes)
        text = problem if self._wants_problems else ""
        return self._require_fit(self._with_reason_string(kind << 4, head, text, codes))

    def publish(self, delivery: Delivery, now_ms: int) -> bytes:
        """Returns a PUBLISH, or empty bytes if it is too large for the client.

        In MQTT 5.0, the first topics get *aliases*. A topic is sent once with its alias, and
        afterwards the alias alone. If the alias makes the packet too large, the packet is tried
        without it.
        """
        message, packet_id, is_duplicate = delivery
        assert message is not None
        first_byte = _PUBLISH | is_duplicate << 3 | message.qos << 1 | message.retain
        topic = message.topic
        encoded_id = packet_id.to_bytes(2) if message.qos else b""
        if not self.is_v5:
            return _packet(first_byte, string(topic) + encoded_id + message.payload)
        values = list(_message_properties(message, now_ms))
        existing_alias = self._aliases.get(topic)
        if existing_alias or len(self._aliases) < self._aliases_max:
            alias = existing_alias or len(self._aliases) + 1
            head = string("" if existing_alias else topic) + encoded_id
            aliased = properties([*values, (Property.TOPIC_ALIAS, alias)])
            packet = _packet(first_byte, head + aliased + message.payload)
            if self.fits(packet):
                self._aliases[topic] = alias
                return packet
        unaliased = properties(values) if values else _NO_PROPERTIES
        packet = _packet(first_byte, string(topic) + encoded_id + unaliased + message.payload)
        return packet if self.fits(packet) else b""

    def _require_fit(self, packet: bytes) -> bytes:
        """Returns a packet that the client waits for. Raises MqttError if it is too large."""
        if not self.fits(packet):
            text = f"{Kind(packet[0] >> 4).name} exceeds the client's Maximum Packet Size"
            raise MqttError(Reason.PACKET_TOO_LARGE, text)
        return packet

    def _with_reason_string(
        self, first_byte: int, head: bytes, text: str, tail: bytes = b""
    ) -> bytes:
        """Builds a packet with `text` as its reason string, which is omitted if it does not fit."""
        if text:
            printable = "".join(char if char.isprintable() else " " for char in text)
            explanation = properties([(Property.REASON_STRING, printable)])
            packet = _packet(first_byte, head + explanation + tail)
            if self.fits(packet):
                return packet
        return _packet(first_byte, head + _NO_PROPERTIES + tail)


def _message_properties(message: MqttMessage, now_ms: int) -> Iterator[tuple[int, Any]]:
    if message.payload_format is not None:
        yield Property.PAYLOAD_FORMAT, message.payload_format
    if message.expires_at_ms:
        # Some clients take 0 for a message that never expires.
        left_s = round((message.expires_at_ms - now_ms) / 1000)
        yield Property.MESSAGE_EXPIRY, min(max(left_s, 1), 0xFFFF_FFFF)
    if message.content_type is not None:
        yield Property.CONTENT_TYPE, message.content_type
    if message.response_topic is not None:
        yield Property.RESPONSE_TOPIC, message.response_topic
    if message.correlation_data is not None:
        yield Property.CORRELATION_DATA, message.correlation_data
    for identifier in message.subscription_ids:
        yield Property.SUBSCRIPTION_ID, identifier
    for pair in message.user_properties:
        yield Property.USER_PROPERTY, pair
