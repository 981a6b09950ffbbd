"""Reads and writes the scalar values of OpenWire's loose encoding.

Numbers are big-endian. A string, a byte array and a nested structure begin with a byte that says
whether the value is present.
"""

from __future__ import annotations

from struct import Struct
from typing import Any

from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.java_text import decode_java, encode_java

BOOL = Struct(">?")
BYTE = Struct(">b")
SHORT = Struct(">h")
USHORT = Struct(">H")
INT = Struct(">i")
LONG = Struct(">q")
NULL = b"\0"
UTF_BYTES_MAX = 0xFFFF
# These bound the work for one frame. The first counts the strings that are not standard UTF-8.
JAVA_BYTES_MAX = 64 << 10
STRUCTURES_MAX = 1_000
_PRESENT_TEXT = Struct(">?H")
_PRESENT_BYTES = Struct(">?i")


class WireReader:
    """Takes values from `data`, beginning at `at`. Every method raises MalformedFrame."""

    __slots__ = ("at", "data", "java_bytes_left", "structures_left")

    def __init__(self, data: bytes, at: int = 0) -> None:
        self.data = data
        self.at = at
        self.java_bytes_left = JAVA_BYTES_MAX
        self.structures_left = STRUCTURES_MAX

    def take(self, size: int) -> bytes:
        start = self.at
        end = self.at + size
        if size < 0 or end > len(self.data):
            raise MalformedFrame("a value extends beyond its frame")
        self.at = end
        return self.data[start:end]

    def number(self, layout: Struct) -> Any:
        return layout.unpack(self.take(layout.size))[0]

    def flag(self) -> bool:
        return self.take(1) != NULL

    def utf(self, length: Struct = USHORT) -> str:
        data = self.take(self.number(length))
        try:
            return data.decode()
        except UnicodeDecodeError:
            self.java_bytes_left -= len(data)
        if self.java_bytes_left < 0:
            raise MalformedFrame(f"strings with surrogates or NUL exceed {JAVA_BYTES_MAX} bytes")
        try:
            return decode_java(data)
        except ValueError:
            raise MalformedFrame("a string is not in Java's UTF-8") from None

    def text(self) -> str | None:
        return self.utf() if self.flag() else None

    def byte_array(self) -> bytes | None:
        return self.take(self.number(INT)) if self.flag() else None


def utf_bytes(text: str) -> bytes:
    """Cuts a string that Java could not read, such as a long header from another protocol."""
    data = encode_java(text[: UTF_BYTES_MAX + 1])
    return data if len(data) <= UTF_BYTES_MAX else encode_java(text[: UTF_BYTES_MAX // 6])


def write_text(text: str | None) -> bytes:
    if text is None:
        return NULL
    data = utf_bytes(text)
    return _PRESENT_TEXT.pack(True, len(data)) + data


def write_byte_array(data: bytes | None) -> bytes:
    return NULL if data is None else _PRESENT_BYTES.pack(True, len(data)) + data
