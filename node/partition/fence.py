"""Records the offset from which a partition refuses batches routed by an older slot map."""

from __future__ import annotations

import struct

from node.partition.commands import CommandRefused, Reason, SlotMapFenced
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_SEGMENT = b"fence"
_LAYOUT = struct.Struct("<QQ")  # the partition epoch and the boundary offset


class SlotMapFence:
    """Holds the latest fence. `epoch` is 0 until partitions are added to the topic."""

    def __init__(self) -> None:
        self.epoch = 0
        self._boundary_offset = 0
        self._is_changed = False

    def advance(self, epoch: int, next_offset: int) -> SlotMapFenced:
        """Returns the fence that holds now. A repeated or late command does not move it."""
        if epoch > self.epoch:
            self.epoch, self._boundary_offset, self._is_changed = epoch, next_offset, True
        return SlotMapFenced(self.epoch, self._boundary_offset)

    def check(self, routed_by: int) -> CommandRefused | None:
        """Refuses a batch that an older epoch routed. Epoch 0 is not checked."""
        if not 0 < routed_by < self.epoch:
            return None
        return CommandRefused(
            Reason.STALE_PARTITIONS,
            f"the partition was chosen by epoch {routed_by} of the topic's slot map, which has"
            f" epoch {self.epoch} now: ask for its metadata again",
        )

    def freeze(self) -> list[FrozenSegment]:
        if not self._is_changed:
            return []
        self._is_changed = False
        data = VERSION_BYTE + _LAYOUT.pack(self.epoch, self._boundary_offset)
        return [(_SEGMENT, lambda: data)]

    def mark_all_changed(self) -> None:
        self._is_changed = self.epoch > 0

    def restore(self, name: bytes, data: bytes) -> None:
        self.epoch, self._boundary_offset = SegmentReader(name, data).numbers(_LAYOUT)
