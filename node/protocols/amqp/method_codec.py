"""Encodes and decodes methods according to the types of their fields.

A `str` is a short string, `bytes` is a long string, and adjacent `bool` fields share an octet.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, dataclass_transform

from node.protocols.amqp.errors import frame_error
from node.protocols.amqp.frames import METHOD_FRAME, frame
from node.protocols.amqp.tables import decode_table, encode_table

type Octet = int
type Short = int
type Long = int
type LongLong = int
type Table = dict[str, Any]

_INTEGER_BYTES = {"Octet": 1, "Short": 2, "Long": 4, "LongLong": 8}
_IDS = struct.Struct(">HH")
METHODS: dict[tuple[int, int], type[AmqpMethod]] = {}


@dataclass_transform(kw_only_default=True, field_specifiers=(field,))
class AmqpMethod:
    """Makes each subclass a dataclass, and registers it under its class id and method id."""

    NAME: ClassVar[str]
    IDS: ClassVar[tuple[int, int]]
    FIELDS: ClassVar[tuple[tuple[str, str], ...]]  # name and type

    def __init_subclass__(cls, *, name: str, ids: tuple[int, int]) -> None:
        made: Any = dataclass(kw_only=True)(cls)
        cls.NAME = name
        cls.IDS = ids
        cls.FIELDS = tuple((one.name, str(one.type)) for one in fields(made))
        METHODS[ids] = cls


def method_frame(channel: int, method: AmqpMethod) -> bytes:
    return frame(METHOD_FRAME, channel, encode_method(method))


def encode_method(method: AmqpMethod) -> bytes:
    """Returns the payload of a method frame."""
    data = bytearray(_IDS.pack(*method.IDS))
    bit = 0  # the position of the next `bool` in its octet
    for name, kind in method.FIELDS:
        value = getattr(method, name)
        if kind == "bool":
            if not bit:
                data.append(0)
            data[-1] |= bool(value) << bit
        elif kind == "str":
            text = value.encode()
            data += bytes([len(text)]) + text
        elif kind in _INTEGER_BYTES:
            data += value.to_bytes(_INTEGER_BYTES[kind])
        elif kind == "Table":
            data += encode_table(value)
        else:
            data += len(value).to_bytes(4) + value
        bit = bit + 1 if kind == "bool" else 0
    return bytes(data)


def method_ids(payload: bytes) -> tuple[int, int]:
    """Returns the class id and the method id, or zeros if the payload is too short."""
    return _IDS.unpack_from(payload) if len(payload) >= _IDS.size else (0, 0)


def decode_method(payload: bytes) -> AmqpMethod:
    """Decodes the payload of a method frame. Raises AmqpError."""
    ids = method_ids(payload)
    if (method := METHODS.get(ids)) is None:
        raise frame_error(f"unknown method {ids[1]} of class {ids[0]}")
    try:
        return method(**_decode_fields(method, payload))
    except UnicodeDecodeError:
        raise frame_error("Malformed UTF-8 in shortstr") from None
    except (ValueError, IndexError) as error:
        raise frame_error(f"cannot decode {method.NAME}: {error}") from None


def _decode_fields(method: type[AmqpMethod], payload: bytes) -> dict[str, Any]:
    values: dict[str, Any] = {}
    at = _IDS.size
    bit = 0
    for name, kind in method.FIELDS:
        if kind == "bool":
            if bit == 0:
                at += 1
            values[name] = bool(payload[at - 1] >> bit & 1)
            bit += 1
            continue
        start = at
        bit = 0
        # Every other field begins with an integer, which is its value or the length of its value.
        at += _INTEGER_BYTES.get(kind) or (1 if kind == "str" else 4)
        values[name] = number = int.from_bytes(payload[start:at])
        if kind not in _INTEGER_BYTES:
            start = at
            at += number
        if at > len(payload):
            raise ValueError(f"the frame ends within {name}")
        if kind == "str":
            values[name] = payload[start:at].decode()
        elif kind == "bytes":
            values[name] = payload[start:at]
        elif kind == "Table":
            values[name] = decode_table(payload[start:at])
    if at != len(payload):
        raise ValueError("bytes follow the last field")
    return values
