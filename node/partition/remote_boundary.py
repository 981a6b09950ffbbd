"""Records where the part of a partition ends that is only in the remote store."""

from __future__ import annotations

import struct

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_SEGMENT = b"remote"
_LAYOUT = struct.Struct("<QQ")


class RemoteBoundary:
    """Has the offset after the last offloaded batch and the index of its entry, or else zeros.

    It describes this log, so a restore or a mirror never takes it from another partition's state.
    No command other than Offload may depend on it.
    """

    __slots__ = ("_is_changed", "end_offset", "last_index")

    def __init__(self) -> None:
        self.end_offset = 0
        self.last_index = 0
        self._is_changed = False

    def move(self, end_offset: int, last_index: int) -> None:
        self.end_offset, self.last_index = end_offset, last_index
        self.mark_all_changed()

    def freeze(self) -> list[FrozenSegment]:
        if not self._is_changed:
            return []
        self._is_changed = False
        data = VERSION_BYTE + _LAYOUT.pack(self.end_offset, self.last_index)
        return [(_SEGMENT, lambda: data)]

    def mark_all_changed(self) -> None:
        self._is_changed = self.end_offset > 0

    def restore(self, name: bytes, data: bytes) -> None:
        self.end_offset, self.last_index = SegmentReader(name, data).numbers(_LAYOUT)
