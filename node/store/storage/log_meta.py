"""Encodes the metadata rows of a log, each with its own CRC: the start of the log, the generations
that store its entries, the hard state and the last index."""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass

from cluster.interfaces import Configuration, HardState

_VERSION = 1
_CRC = struct.Struct("<I")
_META = struct.Struct("<BQQQH")  # version, first index, base term, configuration index, segments
_SEGMENT = struct.Struct("<IQ")
_HARD_STATE = struct.Struct("<BQQQ")
_LAST_INDEX = struct.Struct("<BQ")


@dataclass(frozen=True, slots=True)
class Segment:
    """Assigns the entries from `first_index` up to the next segment to `generation`."""

    generation: int
    first_index: int


@dataclass(frozen=True, slots=True)
class LogMeta:
    """Describes where a log begins and under which generations its entries are stored.

    `base_term` is the term of entry `first_index - 1`. `base` is the configuration in force there,
    with the index of its entry, or 0 for the founding configuration. `segments` ascend in
    generation and in index. The first segment begins at 1, and the last contains the whole tail.
    """

    first_index: int = 1
    base_term: int = 0
    base: tuple[int, Configuration] = (0, Configuration())
    segments: tuple[Segment, ...] = (Segment(0, 1),)

    @property
    def generation(self) -> int:
        """The generation of the tail and of new entries. The next one is used for staging."""
        return self.segments[-1].generation

    def generation_of(self, index: int) -> int:
        for segment in reversed(self.segments):
            if index >= segment.first_index:
                return segment.generation
        return self.segments[0].generation

    def encode(self) -> bytes:
        index, configuration = self.base
        count = len(self.segments)
        header = _META.pack(_VERSION, self.first_index, self.base_term, index, count)
        segments = [_SEGMENT.pack(s.generation, s.first_index) for s in self.segments]
        return seal(header + b"".join(segments) + configuration.encode())

    @classmethod
    def decode(cls, data: bytes) -> LogMeta:
        """Raises ValueError if the row is corrupt or has an unknown version."""
        data = unseal(data)
        try:
            version, first_index, base_term, index, count = _META.unpack_from(data)
            _check_version(version)
            at = _META.size + count * _SEGMENT.size
            segments = tuple(Segment(*s) for s in _SEGMENT.iter_unpack(data[_META.size : at]))
        except struct.error as error:
            raise ValueError(f"not the meta row of a log: {error}") from error
        return cls(first_index, base_term, (index, Configuration.decode(data[at:])), segments)


def encode_hard_state(hard_state: HardState) -> bytes:
    return seal(_HARD_STATE.pack(_VERSION, *hard_state))


def decode_hard_state(data: bytes) -> HardState:
    """Raises ValueError if the row is corrupt or has an unknown version."""
    return HardState(*_unpack(_HARD_STATE, data, "a hard state"))


def encode_last_index(index: int) -> bytes:
    data = _LAST_INDEX.pack(_VERSION, index)
    return _CRC.pack(zlib.crc32(data)) + data  # `seal` is inlined, as this runs for every append.


def decode_last_index(data: bytes) -> int:
    """Raises ValueError if the row is corrupt or has an unknown version."""
    return _unpack(_LAST_INDEX, data, "a last index")[0]


def _unpack(layout: struct.Struct, data: bytes, what: str) -> list[int]:
    """Returns the numbers that follow the version in a sealed row."""
    try:
        version, *numbers = layout.unpack(unseal(data))
    except struct.error as error:
        raise ValueError(f"not {what}: {error}") from error
    _check_version(version)
    return numbers


def seal(data: bytes | memoryview) -> bytes:
    """Prefixes `data` with its CRC-32."""
    return _CRC.pack(zlib.crc32(data)) + data


def unseal(data: bytes) -> bytes:
    """Reverses `seal`. Raises ValueError if the CRC does not match."""
    content = data[_CRC.size :]
    if len(data) < _CRC.size or _CRC.unpack_from(data)[0] != zlib.crc32(content):
        raise ValueError("the CRC is wrong")
    return content


def _check_version(version: int) -> None:
    if version != _VERSION:
        raise ValueError(f"version {version} is not known here")
