"""Records how many consumers each shared session of a queue stands for."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import NamedTuple

from node.partition.state import FORMAT_VERSION, SegmentReader

_ROW = struct.Struct("<QI?")  # session number, consumers, whether they are exclusive


class SessionPresence(NamedTuple):
    """Describes a session that a protocol adapter shares among any number of its consumers."""

    consumers: int
    is_exclusive: bool


def encode_presence(had_consumer: bool, presence: Mapping[int, SessionPresence]) -> bytes:
    rows = (_ROW.pack(number, *presence[number]) for number in sorted(presence))
    return bytes((FORMAT_VERSION, had_consumer)) + b"".join(rows)


def decode_presence(name: bytes, data: bytes) -> tuple[bool, dict[int, SessionPresence]]:
    """Reverses `encode_presence`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    had_consumer = bool(reader.take(1)[0])
    return had_consumer, {
        number: SessionPresence(consumers, bool(is_exclusive))
        for number, consumers, is_exclusive in reader.rows(_ROW)
    }
