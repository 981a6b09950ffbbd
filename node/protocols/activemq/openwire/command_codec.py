"""Encodes and decodes every structure of `commands` from its annotations.

A frame is the size of the rest, a type byte, and the fields. The type byte alone selects a class;
class names in a frame are never resolved. A nullable field begins with a byte that is 0 for null.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import cache
from struct import Struct
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.encoding import (
    BOOL,
    BYTE,
    INT,
    LONG,
    NULL,
    SHORT,
    STRUCTURES_MAX,
    WireReader,
    write_byte_array,
    write_text,
)
from node.protocols.activemq.openwire.errors import MalformedFrame

STRUCTURE_DEPTH_MAX = 6
ARRAY_LENGTH_MAX = 16  # Only networks of brokers fill arrays.
STRUCTURES: dict[int, type[c.Structure]] = {
    kind.TYPE: kind
    for kind in vars(c).values()
    if isinstance(kind, type) and issubclass(kind, c.Structure) and "TYPE" in vars(kind)
}
# The size, the type, the command id, `wants_response` and the correlation id.
_RESPONSE = Struct(">ibi?i")


class _FieldCodec(NamedTuple):
    read: Callable[[WireReader, int], Any]  # The second argument is the depth.
    write: Callable[[Any], bytes]


def decode_frame(payload: bytes) -> c.Structure:
    """Decodes a frame without its size. Raises MalformedFrame."""
    reader = WireReader(payload)
    structure: c.Structure = _read_structure(reader, (c.Structure,), 0)
    if reader.at != len(payload):
        raise MalformedFrame(f"{type(structure).__name__} is followed by further bytes")
    return structure


def read_nested[S: c.Structure](reader: WireReader, expected: type[S]) -> S | None:
    """Raises MalformedFrame."""
    return _read_structure(reader, (expected,), 1) if reader.flag() else None


def encode_frame(structure: c.Structure) -> bytes:
    payload = _structure_bytes(structure)
    return INT.pack(len(payload)) + payload


def write_nested(structure: c.Structure | None) -> bytes:
    return NULL if structure is None else b"\x01" + _structure_bytes(structure)


def response_frame(command_id: int) -> bytes:
    return _RESPONSE.pack(_RESPONSE.size - INT.size, c.Response.TYPE, 0, False, command_id)


def _read_structure(reader: WireReader, expected: tuple[type, ...], depth: int) -> Any:
    number = reader.take(1)[0]
    if (kind := STRUCTURES.get(number)) is None:
        raise MalformedFrame(f"the type {number} is unknown")
    if not issubclass(kind, expected):
        raise MalformedFrame(f"{kind.__name__} stands in the place of {expected[0].__name__}")
    if depth > STRUCTURE_DEPTH_MAX:
        raise MalformedFrame(f"structures are nested more than {STRUCTURE_DEPTH_MAX} deep")
    reader.structures_left -= 1
    if reader.structures_left < 0:
        raise MalformedFrame(f"a frame has more than {STRUCTURES_MAX} structures")
    return kind(**{name: codec.read(reader, depth + 1) for name, codec in _layout(number)})


def _structure_bytes(structure: c.Structure) -> bytes:
    values = [codec.write(getattr(structure, name)) for name, codec in _layout(structure.TYPE)]
    return bytes([structure.TYPE]) + b"".join(values)


@cache
def _layout(number: int) -> list[tuple[str, _FieldCodec]]:
    """Returns the name and codec of each field of the structure with this type byte."""
    kind = STRUCTURES[number]
    hints = get_type_hints(kind, include_extras=True)
    return [(field.name, _codec_of(hints[field.name])) for field in fields(kind)]


def _codec_of(hint: Any) -> _FieldCodec:
    """Returns the codec for a scalar, for `tuple[X, ...] | None` or for `X | Y | None`."""
    if (scalar := _SCALARS.get(hint)) is not None:
        return scalar
    kinds = get_args(hint)[:-1]  # The last alternative is None.
    if get_origin(kinds[0]) is tuple:
        element_type, _ = get_args(kinds[0])
        return _array_codec(_codec_of(element_type | None))
    return _FieldCodec(
        lambda reader, depth: _read_structure(reader, kinds, depth) if reader.flag() else None,
        write_nested,
    )


def _array_codec(element: _FieldCodec) -> _FieldCodec:
    def read(reader: WireReader, depth: int) -> tuple[Any, ...] | None:
        if not reader.flag():
            return None
        length = reader.number(SHORT)
        if not 0 <= length <= ARRAY_LENGTH_MAX:
            raise MalformedFrame(f"an array has {length} elements")
        return tuple(element.read(reader, depth) for _ in range(length))

    def write(values: tuple[Any, ...] | None) -> bytes:
        if values is None:
            return NULL
        return b"\x01" + SHORT.pack(len(values)) + b"".join(map(element.write, values))

    return _FieldCodec(read, write)


def _number_codec(layout: Struct) -> _FieldCodec:
    return _FieldCodec(lambda reader, _: reader.number(layout), layout.pack)


def _write_throwable(error: c.Throwable | None) -> bytes:
    if error is None:
        return NULL
    return b"\x01" + write_text(error.class_name) + write_text(error.message)


def read_throwable(reader: WireReader) -> c.Throwable | None:
    return c.Throwable(reader.text(), reader.text()) if reader.flag() else None


_SCALARS: dict[Any, _FieldCodec] = {
    bool: _number_codec(BOOL),
    int: _number_codec(INT),
    c.Byte: _number_codec(BYTE),
    c.Long: _number_codec(LONG),
    c.Magic: _FieldCodec(lambda reader, _: reader.take(len(c.MAGIC)), bytes),
    str | None: _FieldCodec(lambda reader, _: reader.text(), write_text),
    bytes | None: _FieldCodec(lambda reader, _: reader.byte_array(), write_byte_array),
    c.Throwable | None: _FieldCodec(lambda reader, _: read_throwable(reader), _write_throwable),
}
