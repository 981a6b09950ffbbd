"""Mutates protobuf messages field by field.

The protobuf parser is native code, so it gives the fuzzer no coverage feedback, and changing a byte
usually invalidates the lengths around it. These mutations keep a message well-formed. They need no
schema, so they also produce the repeated, unknown and mistyped fields that no encoder writes.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

VARINT, FIXED64, DELIMITED, GROUP_START, GROUP_END, FIXED32 = range(6)
_FIXED_BYTES = {FIXED64: 8, GROUP_START: 0, GROUP_END: 0, FIXED32: 4}
_BOUNDARIES = (0, 1, 2, 9, 10, 255, 2**31, 2**32 - 1, 2**32, 2**53, 2**63, 2**64 - 1)

Field = tuple[int, int, bytes]  # the number, the wire type, and the value without its length


def varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*encoded, number))


def encode_field(number: int, wire_type: int, value: bytes) -> bytes:
    length = varint(len(value)) if wire_type == DELIMITED else b""
    return varint(number << 3 | wire_type) + length + value


def mutate(data: bytes, random: Random, mutate_bytes: Callable[[bytes], bytes]) -> bytes:
    """Changes one field at any depth. `mutate_bytes` changes what is not a message."""
    try:
        fields = _decode(data)
    except IndexError, KeyError:
        return mutate_bytes(data)
    boundary = varint(random.choice(_BOUNDARIES))
    if not fields:
        return encode_field(random.randint(1, 15), VARINT, boundary)
    place = random.randrange(len(fields))
    number, wire_type, value = field = fields[place]
    other = random.randint(1, 15)
    replacements: list[list[Field]] = [
        [],
        [field, field],
        [field, random.choice(fields)],
        [(other, wire_type, value)],
        [(number, VARINT, boundary)],
        [(number, DELIMITED, value * random.randint(0, 3))],
        [field, (other, VARINT, boundary)],
        [(other, GROUP_START, b""), field, (other, GROUP_END, b"")],
    ]
    if wire_type == DELIMITED and random.random() < 0.75:
        replacements = [[(number, DELIMITED, mutate(value, random, mutate_bytes))]]
    fields[place : place + 1] = random.choice(replacements)
    return b"".join(encode_field(*field) for field in fields)


def _decode(data: bytes) -> list[Field]:
    """Raises IndexError or KeyError unless the data is a sequence of fields."""
    fields, at = [], 0
    while at < len(data):
        tag, at = _read_varint(data, at)
        if tag & 7 == VARINT:
            size = _read_varint(data, at)[1] - at
        elif tag & 7 == DELIMITED:
            size, at = _read_varint(data, at)
        else:
            size = _FIXED_BYTES[tag & 7]
        if at + size > len(data):
            raise IndexError(at + size)
        fields.append((tag >> 3, tag & 7, data[at : at + size]))
        at += size
    return fields


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while data[at] & 0x80:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift, at + 1
