"""Encodes and decodes AMQP field tables, with the field types of RabbitMQ's errata.

A table is a sequence of fields. Each has a name with a one-byte length, a letter for its type, and
its value. Strings, tables and arrays begin with a four-byte length.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal

NESTING_MAX = 32
# Decoding blocks the event loop for about a microsecond per value.
VALUES_MAX = 20_000


class MalformedTable(ValueError):
    """Reports a table or a property list that is truncated, has an unknown type or is too large."""


class EpochSeconds(int):
    """Marks an integer as a value of the timestamp type."""

    __slots__ = ()


# A long string is `str` if it is valid UTF-8, and `bytes` otherwise. A byte array is `bytes`.
type FieldValue = (
    "bool | int | float | Decimal | str | bytes | Sequence[FieldValue] | FieldTable | None"
)
type FieldTable = Mapping[str, FieldValue]

_LENGTH = struct.Struct(">I")
_LONG = struct.Struct(">q")
_TIMESTAMP = struct.Struct(">Q")
_DOUBLE = struct.Struct(">d")
_DECIMAL = struct.Struct(">Bi")
# A field's *kind* is the byte value of its type letter.
_NUMBERS = {
    ord("t"): struct.Struct(">?"),
    ord("b"): struct.Struct(">b"),
    ord("B"): struct.Struct(">B"),
    ord("s"): struct.Struct(">h"),
    ord("u"): struct.Struct(">H"),
    ord("I"): struct.Struct(">i"),
    ord("i"): struct.Struct(">I"),
    ord("l"): struct.Struct(">q"),
    ord("L"): struct.Struct(">q"),
    ord("f"): struct.Struct(">f"),
    ord("d"): struct.Struct(">d"),
}
_TEXT = ord("S")
_BYTES = ord("x")
_TABLE = ord("F")
_ARRAY = ord("A")
_VOID = ord("V")
_TIMESTAMP_KIND = ord("T")
_DECIMAL_KIND = ord("D")
_FIXED_BYTES = {kind: layout.size for kind, layout in _NUMBERS.items()}
_FIXED_BYTES |= {_VOID: 0, _TIMESTAMP_KIND: _TIMESTAMP.size, _DECIMAL_KIND: _DECIMAL.size}


class _TableReader:
    """Decodes one table, and limits its values, including those of nested tables and arrays."""

    __slots__ = ("_data", "_values_left", "_values_max")

    def __init__(self, data: bytes, values_max: int = VALUES_MAX) -> None:
        self._data = data
        self._values_left = self._values_max = values_max

    def table(self, at: int, end: int, depth: int) -> dict[str, FieldValue]:
        table: dict[str, FieldValue] = {}
        data = self._data
        while at < end:
            name_end = at + 1 + data[at]
            name = data[at + 1 : name_end].decode(errors="surrogateescape")
            value, at = self.value(name_end, end, depth)
            if name not in table:
                table[name] = value
        return table

    def value(self, at: int, end: int, depth: int) -> tuple[FieldValue, int]:
        """Returns the value whose type letter is at `at`, and the offset after it."""
        self._values_left -= 1
        if self._values_left < 0:
            raise MalformedTable(f"a table has more than {self._values_max} values")
        data = self._data
        kind = data[at]
        at += 1
        value: FieldValue
        if kind in (_TEXT, _BYTES, _TABLE, _ARRAY):
            after = at + 4 + _LENGTH.unpack_from(data, at)[0]
            # A value that overruns its table is not decoded, and is refused below.
            value = (
                self._variable_length_value(kind, at + 4, after, depth) if after <= end else None
            )
        elif (layout := _NUMBERS.get(kind)) is not None:
            value = layout.unpack_from(data, at)[0]
            after = at + layout.size
        elif kind == _VOID:
            value = None
            after = at
        elif kind == _TIMESTAMP_KIND:
            value = EpochSeconds(_TIMESTAMP.unpack_from(data, at)[0])
            after = at + 8
        elif kind == _DECIMAL_KIND:
            scale, digits = _DECIMAL.unpack_from(data, at)
            value = Decimal(digits).scaleb(-scale)
            after = at + _DECIMAL.size
        else:
            raise MalformedTable(f"a table has the unknown field type 0x{kind:02x}")
        if after > end:
            raise MalformedTable("a field is longer than its table")
        return value, after

    def _variable_length_value(self, kind: int, at: int, end: int, depth: int) -> FieldValue:
        if kind == _TEXT:
            try:
                return self._data[at:end].decode()
            except UnicodeDecodeError:
                return self._data[at:end]
        if kind == _BYTES:
            return self._data[at:end]
        if depth >= NESTING_MAX:
            raise MalformedTable(f"tables and arrays are nested more than {NESTING_MAX} deep")
        if kind == _TABLE:
            return self.table(at, end, depth + 1)
        values = []
        while at < end:
            value, at = self.value(at, end, depth + 1)
            values.append(value)
        return values


def decode_table(content: bytes, values_max: int = VALUES_MAX) -> dict[str, FieldValue]:
    """Decodes a table without its length prefix. Raises MalformedTable.

    The first of several fields with one name counts. Names that are not UTF-8 get surrogates.
    """
    try:
        return _TableReader(content, values_max).table(0, len(content), 1)
    except (IndexError, struct.error) as error:
        raise MalformedTable("a table is truncated") from error


def raw_fields(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the name and the unchanged encoding of each field of a valid table."""
    at = 0
    while at < len(content):
        name_end = at + 1 + content[at]
        after = _value_end(content, name_end)
        yield content[at + 1 : name_end], content[at:after]
        at = after


def raw_items(content: bytes) -> Iterator[bytes]:
    """Yields the unchanged encoding of each value of a valid array."""
    at = 0
    while at < len(content):
        after = _value_end(content, at)
        yield content[at:after]
        at = after


def _value_end(content: bytes, at: int) -> int:
    if (size := _FIXED_BYTES.get(content[at])) is None:
        size = 4 + int.from_bytes(content[at + 1 : at + 5])
    return at + 1 + size


def encode_table(table: FieldTable) -> bytes:
    """Encodes a table with its length prefix. All integers become signed 64-bit values."""
    return _prefixed(encode_fields(table))


def encode_fields(table: FieldTable) -> bytes:
    """Encodes a table without its length prefix."""
    parts = []
    for name, value in table.items():
        encoded = name.encode(errors="surrogateescape")
        parts += [bytes([len(encoded)]), encoded, _encode_value(value)]
    return b"".join(parts)


def _encode_value(value: FieldValue) -> bytes:
    match value:
        case None:
            return b"V"
        case bool():
            return b"t\x01" if value else b"t\x00"
        case EpochSeconds():
            return b"T" + _TIMESTAMP.pack(value)
        case int():
            return b"l" + _LONG.pack(value)
        case float():
            return b"d" + _DOUBLE.pack(value)
        case Decimal():
            scale = max(0, -int(value.as_tuple().exponent))
            return b"D" + _DECIMAL.pack(scale, int(value.scaleb(scale)))
        case str():
            return b"S" + _prefixed(value.encode(errors="surrogateescape"))
        case bytes():
            return b"x" + _prefixed(value)
        case Mapping():
            return b"F" + encode_table(value)
        case _:
            return b"A" + _prefixed(b"".join(map(_encode_value, value)))


def _prefixed(content: bytes) -> bytes:
    return _LENGTH.pack(len(content)) + content
