"""Splits a client's bytes into packets, without I/O.

A packet is one byte of type and flags, a length, and the body. The length has one to four bytes of
seven bits each, in which 0x80 means that another follows.

A long SUBSCRIBE or UNSUBSCRIBE is returned in several *parts*, so that no call takes long. While
the connection cannot execute packets, `take_ping` lets it still answer the client's keep-alive.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.protocols.mqtt.fields import Reader
from node.protocols.mqtt.packets import (
    V5,
    V31,
    Packet,
    Subscribe,
    Unsubscribe,
    decode,
    decode_connect,
    decode_subscribe,
    decode_unsubscribe,
    protocol_level,
    without_unused_flags,
)
from node.protocols.mqtt.reasons import MqttError, Reason, malformed

CONNECT_BYTES_MAX = 128 << 10  # This also bounds each AUTH packet of the login.
_PINGREQ = b"\xc0\x00"
_PASSED_PACKETS_MAX = 1_024  # in one search for a ping
# The first bytes of packets.
_CONNECT = 0x10
_SUBSCRIBE = 0x82
_UNSUBSCRIBE = 0xA2


class PacketParser:
    """Implements `Parser`. It learns the protocol version from CONNECT, which must come first."""

    def __init__(self) -> None:
        self.level = 0  # the protocol version, or 0 until CONNECT has given a supported one
        self.bytes_max = CONNECT_BYTES_MAX
        # These describe the packet that is incomplete, or else the one that was returned last.
        self.first_byte = 0
        self.packet_bytes = 0
        self._is_bridge = False
        self._parts: Iterator[Subscribe | Unsubscribe] | None = None  # the rest of that packet
        self._buffer = bytearray()
        self._ping_search_at = 0  # The packet boundary at which `take_ping` continues its search.

    @property
    def size(self) -> int:
        return len(self._buffer)

    @property
    def is_within_packet(self) -> bool:
        """Returns whether `next_packet` continues the packet that it has returned last."""
        return self._parts is not None

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def clear(self) -> None:
        self._buffer = bytearray()
        self._ping_search_at = 0
        self._parts = None

    def next_packet(self) -> Packet | None:
        """Returns None if the next packet is incomplete. Raises MqttError."""
        if self._parts is not None:
            return self._next_part(self._parts)
        buffer = self._buffer
        self.packet_bytes = 0
        if len(buffer) < 2:
            return None
        self.first_byte = first_byte = buffer[0]
        if not self.level and first_byte != _CONNECT:
            raise malformed("the first packet is not CONNECT")
        # The fixed header has two bytes, unless the length's continuation bit is set.
        header_size, length = (2, buffer[1]) if buffer[1] < 0x80 else self._long_length(0)
        if not header_size:
            return None
        self.packet_bytes = end = header_size + length
        if end > self.bytes_max:
            text = f"the packet has {end} bytes, and the limit is {self.bytes_max}"
            raise MqttError(Reason.PACKET_TOO_LARGE, text)
        if len(buffer) < end:
            return None
        reader = Reader(bytes(buffer[header_size:end]))
        del buffer[:end]
        self._ping_search_at = 0
        if not self.level:
            self.level, self._is_bridge = protocol_level(reader)
            return decode_connect(reader, self.level)
        if self.level == V31:
            first_byte = without_unused_flags(first_byte)
        if first_byte == _SUBSCRIBE:
            return self._next_part(decode_subscribe(reader, self.level == V5, self._is_bridge))
        if first_byte == _UNSUBSCRIBE:
            return self._next_part(decode_unsubscribe(reader, self.level == V5))
        return decode(first_byte, reader, self.level == V5)

    def next_subscribe(self, bytes_max: int) -> Subscribe | None:
        """Returns the next packet only if it is a complete SUBSCRIBE of at most this size."""
        is_next = self._parts is None and self._buffer.startswith(_SUBSCRIBE.to_bytes())
        if not (is_next and 0 < self._size_at(0) <= min(bytes_max, self.size)):
            return None
        packet = self.next_packet()
        assert isinstance(packet, Subscribe)
        return packet

    def _next_part(self, parts: Iterator[Subscribe | Unsubscribe]) -> Packet:
        part = next(parts)
        self._parts = None if part.is_last else parts
        return part

    @property
    def is_searched(self) -> bool:
        """Returns whether `take_ping` can find nothing without further input."""
        return not self._size_at(self._ping_search_at)

    def take_ping(self) -> bool:
        """Removes a PINGREQ from behind other packets. Each call searches a little further."""
        for _ in range(_PASSED_PACKETS_MAX):
            at = self._ping_search_at
            if self._buffer.startswith(_PINGREQ, at):
                del self._buffer[at : at + len(_PINGREQ)]
                return True
            if not (size := self._size_at(at)):
                break
            self._ping_search_at += size
        return False

    def _size_at(self, at: int) -> int:
        """Returns the size of the packet at `at`, or 0 if its header is incomplete or malformed."""
        if len(self._buffer) < at + 2:
            return 0
        if (length := self._buffer[at + 1]) < 0x80:
            return 2 + length
        try:
            return sum(self._long_length(at))
        except MqttError:
            return 0

    def _long_length(self, at: int) -> tuple[int, int]:
        """Returns the sizes of the fixed header and the body, or zeros for an incomplete header."""
        length = 0
        for index, byte in enumerate(self._buffer[at + 1 : at + 5]):
            length |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                if not byte and self.level == V5:  # MQTT 3.1.1 tolerates padding.
                    raise malformed("the remaining length is not in its shortest form")
                return index + 2, length
        if len(self._buffer) >= at + 5:
            raise malformed("the remaining length has more than four bytes")
        return 0, 0
