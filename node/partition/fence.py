"""Records the offset from which a partition refuses batches routed by an older slot map.

A slot map assigns keys to partitions, and gets a new epoch when partitions are added. The fence
keeps the records of a moved key in order: none is stored here after the boundary offset.
"""

from __future__ import annotations

import struct

from node.partition.commands import CommandRefused, Reason, SlotMapFenced
from node.partition.state import SegmentReader, SingleSegmentTable

_LAYOUT = struct.Struct("<QQ")  # the partition epoch and the boundary offset


class SlotMapFence(SingleSegmentTable):
    """Holds the latest fence. `epoch` is 0 until partitions are added to the topic."""

    SEGMENT = b"fence"

    def __init__(self) -> None:
        super().__init__()
        self.epoch = 0
        self._boundary_offset = 0

    def advance(self, epoch: int, next_offset: int) -> SlotMapFenced:
        """Returns the fence that holds now. A repeated or late command does not move it."""
        if epoch > self.epoch:
            self.epoch = epoch
            self._boundary_offset = next_offset
            self._has_changed = True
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

    def _encode(self) -> bytes:
        return _LAYOUT.pack(self.epoch, self._boundary_offset)

    def _decode(self, reader: SegmentReader) -> None:
        self.epoch, self._boundary_offset = reader.numbers(_LAYOUT)
