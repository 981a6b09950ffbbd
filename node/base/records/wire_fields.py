"""Finds the fields of an encoded protobuf message without parsing their values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from google.protobuf.message import DecodeError

JOINED_BYTES_MIN = 16 << 10  # From this size on, a value is joined to its `field_head`.
WIRE_TYPE_MASK = 0b111  # A tag is `field_number << 3 | wire_type`.
LENGTH_DELIMITED = 2
_KNOWN_HEADS_MAX = 4_096


def fields_of(data: memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yields (field number, offset of the tag, offset of the value, end offset) for each field.

    Raises DecodeError.
    """
    at = 0
    size = len(data)
    while at < size:
        begin = at
        tag = data[at]
        # The fast path is for a length-delimited field whose tag and length take one byte each.
        if tag & 0x87 == LENGTH_DELIMITED and at + 1 < size and data[at + 1] < 0x80:
            value_at = at + 2
            at = value_at + data[at + 1]
        else:
            tag, value_at = _varint(data, at)
            match tag & WIRE_TYPE_MASK:
                case 0:  # varint
                    _, at = _varint(data, value_at)
                case 1:  # 64 bits
                    at = value_at + 8
                case 2:  # length-delimited
                    length, value_at = _varint(data, value_at)
                    at = value_at + length
                case 5:  # 32 bits
                    at = value_at + 4
                case _:
                    raise DecodeError(f"wire type {tag & WIRE_TYPE_MASK}")
        if at > size:
            raise DecodeError("a field ends beyond the message")
        yield tag >> 3, begin, value_at, at


def field_head(number: int, size: int) -> bytes:
    """Returns the tag and length that precede a value, for a field number below 16. Joining them
    copies the value once, while the protobuf library copies it three times."""
    head = bytearray([number << 3 | LENGTH_DELIMITED])
    while size >= 0x80:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*head, size])


class FieldHeads(dict[int, bytes]):
    """Maps the size of a value to its `field_head`, and remembers those of small values."""

    def __init__(self, number: int) -> None:
        self._number = number

    def __missing__(self, size: int) -> bytes:
        head = field_head(self._number, size)
        if size < _KNOWN_HEADS_MAX:
            self[size] = head
        return head


def split_field(data: memoryview, number: int) -> tuple[memoryview, memoryview]:
    """Returns the value of the first field, and what follows it. Unless that field is complete and
    has the `field_head` of this number, the value is empty and all of `data` follows."""
    with suppress(DecodeError):
        size, value_at = _varint(data, 1)
        end = value_at + size
        if end <= len(data) and data[:value_at] == field_head(number, size):
            return data[value_at:end], data[end:]
    return data[:0], data


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Returns the varint at a position, and the position after it."""
    number = 0
    shift = 0
    while at < len(data) and shift < 64:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
    raise DecodeError("a number without end")
