"""Encodes and decodes the type system of AMQP 1.0 (part 1 of the specification).

A value keeps its AMQP type. None, bool, bytes, str, UUID, list and dict stand for the obvious
types, a plain int is a long, and a plain float is a double. The other types have classes here.

An encoded value begins with a *format code*, whose high four bits give the layout of the rest:

    0x00         a descriptor and the described value follow
    0x4_         nothing follows; the code is the value
    0x5_ - 0x9_  a value of 1, 2, 4, 8 or 16 bytes
    0xA_, 0xB_   a size, then a binary, string or symbol
    0xC_, 0xD_   a size, a count, then the elements of a list or map
    0xE_, 0xF_   a size, a count, one format code, then the items of an array

Sizes and counts have four bytes if the code has the bit 0x10, and otherwise one.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from node.protocols.amqp10.errors import DecodeError, DecoderLimit

DEPTH_MAX = 32
VALUES_MAX = 10_000  # of one `Decoder`
# A sender can choose UUIDs and compound values with equal hashes, which make a dict quadratic.
_VALUES_PER_UNUSUAL_KEY = 50


class UByte(int):
    """Represents an unsigned integer of 8 bits."""


class UShort(int):
    """Represents an unsigned integer of 16 bits."""


class UInt(int):
    """Represents an unsigned integer of 32 bits."""


class ULong(int):
    """Represents an unsigned integer of 64 bits."""


class Byte(int):
    """Represents a signed integer of 8 bits."""


class Short(int):
    """Represents a signed integer of 16 bits."""


class Int(int):
    """Represents a signed integer of 32 bits."""


class Timestamp(int):
    """Counts milliseconds since the Unix epoch."""


class Float(float):
    """Represents a floating-point number of 32 bits."""


class Decimal32(bytes):
    """Holds the 4 bytes of an IEEE 754 decimal."""


class Decimal64(bytes):
    """Holds the 8 bytes of an IEEE 754 decimal."""


class Decimal128(bytes):
    """Holds the 16 bytes of an IEEE 754 decimal."""


class Char(str):
    """Holds one code point."""


class Symbol(str):
    """Represents a name. It equals the string with the same text, also as a key."""


class Encoded(bytes):
    """Holds a value that `encode` copies unchanged."""


class Described(NamedTuple):
    """Gives a value a descriptor, which is normally a Symbol or a ULong."""

    descriptor: Any
    value: Any


class Array(NamedTuple):
    """Holds values of one type, as in `Array(Symbol, ["a"])`. Descriptors apply to each item."""

    kind: type
    items: Sequence[Any]
    descriptors: tuple[Any, ...] = ()


_WIDE_BIT = 0x10
_EMPTY_LIST = 0x45
_FIRST_SIZED = 0xA0
_FIRST_COMPOUND = 0xC0

# Each type has this format code in its widest encoding, which is the one that arrays use.
_WIDE_CODES: dict[type, int] = {
    **{type(None): 0x40, bool: 0x56, UByte: 0x50, UShort: 0x60, UInt: 0x70, ULong: 0x80},
    **{Byte: 0x51, Short: 0x61, Int: 0x71, int: 0x81, Float: 0x72, float: 0x82, Timestamp: 0x83},
    **{Decimal32: 0x74, Decimal64: 0x84, Decimal128: 0x94, Char: 0x73, UUID: 0x98},
    **{bytes: 0xB0, str: 0xB1, Symbol: 0xB3, list: 0xD0, dict: 0xD1, Array: 0xF0},
}
# The type of each format code.
_KINDS: dict[int, type] = {
    **{code: kind for kind, code in _WIDE_CODES.items()},
    **{code - 0x10: kind for kind, code in _WIDE_CODES.items() if code >= 0xB0},
    **{0x41: bool, 0x42: bool, 0x43: UInt, 0x44: ULong, 0x45: list},
    **{0x52: UInt, 0x53: ULong, 0x54: Int, 0x55: int},
}
_CONSTANTS = {0x40: None, 0x41: True, 0x42: False, 0x43: UInt(0), 0x44: ULong(0)}
_LAYOUTS = {
    **{0x50: "B", 0x51: "b", 0x52: "B", 0x53: "B", 0x54: "b", 0x55: "b", 0x56: "B", 0x60: "H"},
    **{0x61: "h", 0x70: "I", 0x71: "i", 0x72: "f", 0x73: "4s", 0x74: "4s", 0x80: "Q", 0x81: "q"},
    **{0x82: "d", 0x83: "q", 0x84: "8s", 0x94: "16s", 0x98: "16s"},
}
_BUILDERS: dict[int, Callable[[Any], Any]] = {
    0x56: (False, True).__getitem__,
    0x73: lambda raw: Char(raw.decode("utf-32-be", "surrogatepass")),
    0x98: lambda raw: UUID(bytes=raw),
}
# For each format code of a fixed width, its layout and the function that builds its value.
_FIXED = {
    code: (struct.Struct(">" + layout), _BUILDERS.get(code, _KINDS[code]))
    for code, layout in _LAYOUTS.items()
}
# The format codes that a size follows. Only the builders of binaries and texts are called.
_SIZED: dict[int, Callable[[bytes], Any]] = {
    **{code: kind for code, kind in _KINDS.items() if code >= 0xA0},
    **dict.fromkeys((0xA1, 0xB1), bytes.decode),
    **dict.fromkeys((0xA3, 0xB3), lambda raw: Symbol(raw, "ascii")),
}
# These integers have an encoding of one byte: its format code, and its lowest value.
_SMALL: dict[type, tuple[int, int]] = {
    UInt: (0x52, 0),
    ULong: (0x53, 0),
    Int: (0x54, -128),
    int: (0x55, -128),
}
_SIZE = struct.Struct(">I")


class _Work:
    """A running measure of CPU work, in decoded values. Other costly steps add estimates to it.

    A few bytes can hold thousands of values, so loops watch its growth to decide when to yield.
    """

    values = 0


WORK = _Work()


class Decoder:
    """Reads values from `at` on. Together they may contain at most `values_max` elements."""

    def __init__(self, data: bytes, at: int = 0, values_max: int = VALUES_MAX) -> None:
        self.at = at
        self.values = 0
        self._data = data
        self._end = len(data)
        self._values_max = values_max

    def read(self) -> Any:
        """Returns the next value. Raises DecodeError."""
        try:
            return self._values(1, 0)[0]
        except IndexError, struct.error:
            raise DecodeError("a value is truncated or out of range") from None
        except UnicodeDecodeError:
            raise DecodeError("a text is not valid Unicode, or a symbol is not ASCII") from None

    def skip(self) -> None:
        """Passes the next value without checking its content. Raises DecodeError."""
        data = self._data
        while data.startswith(b"\x00", self.at):
            self.at += 1
            self.read()
        code = data[self.at] if self.at < len(data) else 0
        if code < _FIRST_SIZED or code not in _KINDS:
            self.read()
            return
        start = self.at + (5 if code & _WIDE_BIT else 2)
        self.at = start + int.from_bytes(data[self.at + 1 : start])
        if self.at > len(data):
            raise DecodeError("a value is truncated")

    def count(self, values: int, depth: int = 0) -> None:
        """Applies the limits. Raises DecodeError."""
        self.values += values
        if self.values > self._values_max:
            raise DecoderLimit(f"more than {self._values_max} values are encoded together")
        WORK.values += values
        if depth > DEPTH_MAX:
            raise DecoderLimit(f"values are nested more than {DEPTH_MAX} levels deep")

    def _values(self, count: int, depth: int, shared_code: int = 0) -> list[Any]:
        """Reads `count` values. `shared_code` is the format code of an array's items.

        Scalars are decoded inline, to save a call for each.
        """
        # Only the items of an array can take no bytes, which the format codes 0x4_ do.
        if count > self._end and shared_code >> 4 != 4:
            raise DecodeError("a value is truncated")
        self.count(count, depth)
        data = self._data
        at = self.at
        values: list[Any] = [None] * count
        for index in range(count):
            code = shared_code
            if not code:
                code = data[at]
                at += 1
            if code in _CONSTANTS:
                values[index] = _CONSTANTS[code]
            elif code in _SIZED:
                if code & _WIDE_BIT:
                    start = at + 4
                    at = start + _SIZE.unpack_from(data, at)[0]
                else:
                    start = at + 1
                    at = start + data[at]
                if at > self._end:
                    raise DecodeError("a value is truncated")
                if code >= _FIRST_COMPOUND:
                    values[index] = self._compound(code, start, at, depth + 1)
                else:
                    values[index] = _SIZED[code](data[start:at])
            elif code in _FIXED:
                layout, build = _FIXED[code]
                values[index] = build(layout.unpack_from(data, at)[0])
                at += layout.size
            elif code == _EMPTY_LIST:
                values[index] = []
            elif not code:
                self.at = at
                values[index] = Described(*self._values(2, depth + 1))
                at = self.at
            else:
                raise DecodeError(f"0x{code:02x} is not a format code")
        self.at = at
        return values

    def _compound(self, code: int, start: int, end: int, depth: int) -> Any:
        if code & _WIDE_BIT:
            (count,) = _SIZE.unpack_from(self._data, start)
            self.at = start + 4
        else:
            count = self._data[start]
            self.at = start + 1
        kind = _KINDS[code]
        value: Any
        if kind is not Array:
            value = self._values(count, depth)
        elif not count and self.at == end:  # Some encoders give an empty array no type.
            value = Array(type(None), [])
        else:
            value = self._array(count, depth)
        if self.at != end:
            raise DecodeError("the size of a list, map or array does not match its content")
        return self._map(value) if kind is dict else value

    def _array(self, count: int, depth: int) -> Array:
        descriptors = []
        while not (code := self._data[self.at]):
            self.at += 1
            descriptors += self._values(1, depth)
        self.at += 1
        if code not in _KINDS:
            raise DecodeError(f"0x{code:02x} is not a format code")
        items = self._values(count, depth, code)
        return Array(_KINDS[code], items, tuple(descriptors))

    def _map(self, items: list[Any]) -> dict[Any, Any]:
        if len(items) % 2:
            raise DecodeError("a map has a key without a value")
        keys = items[::2]
        for key in keys:
            if not isinstance(key, (str, int, bytes)):
                self.count(_VALUES_PER_UNUSUAL_KEY)
        try:
            return dict(zip(keys, items[1::2], strict=True))
        except TypeError:
            raise DecoderLimit("the key of a map is a list, a map or an array") from None


def decode(data: bytes, values_max: int = VALUES_MAX) -> Any:
    """Returns the one value that the bytes hold. Raises DecodeError."""
    decoder = Decoder(data, 0, values_max)
    value = decoder.read()
    if decoder.at != len(data):
        raise DecodeError("bytes follow the value")
    return value


def encode(value: Any) -> bytes:
    """Returns a compact encoding. The value must have exactly one of this module's types."""
    kind = type(value)
    if value is None:
        return b"\x40"
    if kind is bool:
        return b"\x41" if value else b"\x42"
    if kind is Encoded:
        return bytes(value)
    if kind is Described:
        return b"\x00" + encode(value.descriptor) + encode(value.value)
    if kind in _SMALL:
        code, lowest = _SMALL[kind]
        if lowest <= value < lowest + 256:
            return b"%c%c" % (code, value & 0xFF)
    code = _WIDE_CODES[kind]
    if code in _FIXED:
        return b"%c%b" % (code, _wide(kind, value))
    if code < _FIRST_COMPOUND:
        data: bytes = value if kind is bytes else _text_bytes(kind, value)
        if len(data) < 256:
            return b"%c%c%b" % (code - _WIDE_BIT, len(data), data)
        return struct.pack(">BI", code, len(data)) + data
    return compound(kind, *_elements(kind, value))


def compound(kind: type, count: int, elements: bytes) -> bytes:
    """Returns a list, dict or Array whose `count` elements are encoded already."""
    code = _WIDE_CODES[kind]
    if kind is list and not count:
        return b"\x45"
    if len(elements) < 255 and count < 256:
        return b"%c%c%c%b" % (code - _WIDE_BIT, len(elements) + 1, count, elements)
    return struct.pack(">BII", code, len(elements) + 4, count) + elements


def _text_bytes(kind: type, text: str) -> bytes:
    """Names from other protocols become symbols, which clients can decode only as ASCII."""
    if kind is Symbol:
        return text.encode("ascii", "backslashreplace")
    return text.encode(errors="replace")


def _elements(kind: type, value: Any) -> tuple[int, bytes]:
    if kind is list:
        return len(value), b"".join(map(encode, value))
    if kind is dict:
        return 2 * len(value), b"".join([encode(key) + encode(one) for key, one in value.items()])
    parts = [b"\x00" + encode(descriptor) for descriptor in value.descriptors]
    parts.append(bytes([_WIDE_CODES[value.kind]]))
    parts += [_wide(value.kind, item) for item in value.items]
    return len(value.items), b"".join(parts)


def _wide(kind: type, value: Any) -> bytes:
    """Returns the widest encoding of a value, without the format code."""
    code = _WIDE_CODES[kind]
    if value is None:
        return b""
    if kind is UUID:
        value = value.bytes
    elif kind is Char:
        value = value.encode("utf-32-be", "surrogatepass")
    if code in _FIXED:
        return _FIXED[code][0].pack(value)
    if code < _FIRST_COMPOUND:
        data: bytes = value if kind is bytes else _text_bytes(kind, value)
        return _SIZE.pack(len(data)) + data
    count, elements = _elements(kind, value)
    return struct.pack(">II", len(elements) + 4, count) + elements
