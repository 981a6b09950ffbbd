"""Records where the part of a partition ends that is only in the remote store."""

from __future__ import annotations

import struct

from node.partition.state import SegmentReader, SingleSegmentTable

_LAYOUT = struct.Struct("<QQ")


class RemoteBoundary(SingleSegmentTable):
    """Has the offset after the last offloaded batch and the index of its entry, or else zeros.

    It describes this log, so a restore or a mirror never takes it from another partition's state.
    No command other than Offload may depend on it.
    """

    __slots__ = ("end_offset", "last_index")

    SEGMENT = b"remote"

    def __init__(self) -> None:
        super().__init__()
        self.end_offset = 0
        self.last_index = 0

    def move(self, end_offset: int, last_index: int) -> None:
        self.end_offset = end_offset
        self.last_index = last_index
        self._has_changed = True

    def _encode(self) -> bytes:
        return _LAYOUT.pack(self.end_offset, self.last_index) if self.end_offset else b""

    def _decode(self, reader: SegmentReader) -> None:
        self.end_offset, self.last_index = reader.numbers(_LAYOUT)
