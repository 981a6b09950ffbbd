"""Finds the fields of an encoded protobuf message without parsing their values."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import DecodeError

JOINED_BYTES_MIN = 16 << 10  # From this size on, a value is joined to its `field_head`.


def fields_of(data: memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yields the number of each field, and where it begins, its value begins and it ends.

    Raises DecodeError.
    """
    at = 0
    size = len(data)
    while at < size:
        begin = at
        tag = data[at]
        if tag & 0x87 == 2 and at + 1 < size and data[at + 1] < 0x80:  # the usual record
            value = at + 2
            at = value + data[at + 1]
        else:
            tag, value = _varint(data, at)
            match tag & 7:
                case 0:
                    _, at = _varint(data, value)
                case 1:
                    at = value + 8
                case 2:
                    length, value = _varint(data, value)
                    at = value + length
                case 5:
                    at = value + 4
                case _:
                    raise DecodeError(f"wire type {tag & 7}")
        if at > size:
            raise DecodeError("a field ends beyond the message")
        yield tag >> 3, begin, value, at


def field_head(number: int, size: int) -> bytes:
    """Returns what precedes a value of `size` bytes, for a field number below 16. Joining the two
    copies the value once, while the protobuf library copies it three times."""
    head = bytearray([number << 3 | 2])
    while size >= 0x80:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*head, size])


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
