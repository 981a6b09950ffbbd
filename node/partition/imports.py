"""Stages the state that a restore or a mirror imports into a partition.

The records arrive as appends, with `SkipOffsets` wherever the original had none. The state follows
in parts, and `FinishImport` or `FinishCopy` makes it the partition's own. The parts are replicated
state, so a replica may restart or catch up at any point.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from functools import partial

from node.partition.commands import CommandRefused, Reason, StageState
from node.partition.state import VERSION_BYTE, FrozenSegment, UnknownFormat, check_version

# A queue's number is the index of the entry that opened it. No log reaches this index.
RESTORED_QUEUE_NUMBER_MIN = 1 << 48

_COMPLETE = b"import/complete"
_PART = b"import/part/%08x"
_SEGMENT_HEAD = struct.Struct("<HI")  # the lengths of a segment's name and data

Segments = list[tuple[bytes, bytes]]


def pack_segments(segments: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Returns checkpoint segments as one string. Such strings can be concatenated."""
    return b"".join(
        _SEGMENT_HEAD.pack(len(name), len(data)) + name + data for name, data in segments
    )


def unpack_segments(packed: bytes) -> Segments:
    """Reverses `pack_segments`. Raises UnknownFormat."""
    segments: Segments = []
    end = 0
    while end + _SEGMENT_HEAD.size <= len(packed):
        name_bytes, data_bytes = _SEGMENT_HEAD.unpack_from(packed, end)
        name_at = end + _SEGMENT_HEAD.size
        data_at = name_at + name_bytes
        end = data_at + data_bytes
        segments.append((packed[name_at:data_at], packed[data_at:end]))
    if end != len(packed):
        raise UnknownFormat("the state is truncated")
    return segments


class StateImport:
    """Holds the parts of the state that have arrived, and remembers that the import has ended."""

    def __init__(self) -> None:
        self.is_complete = False
        self._parts: list[bytes] = []
        self._stored_parts = 0  # in the checkpoint
        self._unchanged_parts = 0  # the leading parts that the next checkpoint need not write
        self._completion_changed = False

    def stage(self, command: StageState) -> CommandRefused | None:
        """Keeps a part. If it replaces a different one, the parts after it are discarded."""
        number = command.number
        if number > len(self._parts):
            text = f"part {number} of the state follows {len(self._parts)} parts"
            return CommandRefused(Reason.OPERATION_CONFLICT, text)
        if self._parts[number : number + 1] != [command.data]:
            self._parts[number:] = [command.data]
            self._unchanged_parts = min(self._unchanged_parts, number)
        return None

    def segments(self, sha256: str) -> Segments:
        """Returns the staged state. Raises UnknownFormat unless it has this digest."""
        packed = b"".join(self._parts)
        if hashlib.sha256(packed).hexdigest() != sha256:
            raise UnknownFormat("the staged state has another checksum")
        return unpack_segments(packed)

    def complete(self) -> None:
        self.is_complete = True
        self._completion_changed = True
        self._parts = []
        self._unchanged_parts = 0

    def mark_all_changed(self) -> None:
        self._unchanged_parts = 0
        self._completion_changed = self.is_complete

    def freeze(self) -> list[FrozenSegment]:
        count = len(self._parts)
        frozen: list[FrozenSegment] = [(_PART % n, None) for n in range(count, self._stored_parts)]
        for number in range(self._unchanged_parts, count):
            frozen.append((_PART % number, partial(VERSION_BYTE.__add__, self._parts[number])))
        if self._completion_changed:
            frozen.append((_COMPLETE, lambda: VERSION_BYTE))
        self._stored_parts = self._unchanged_parts = count
        self._completion_changed = False
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        check_version(name, data)
        if name == _COMPLETE:
            self.is_complete = True
        else:
            self._parts.append(data[1:])
            self._stored_parts = self._unchanged_parts = len(self._parts)
