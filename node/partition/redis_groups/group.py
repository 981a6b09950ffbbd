"""Holds what a queue needs in addition to serve as a Redis consumer group."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter

from node.partition.offset_bits import SettledOffsets
from node.partition.redis_groups.chunk import TICK_BITS, by_chunk
from node.partition.redis_groups.consumers import ConsumerTable
from node.partition.redis_groups.ids import id_message, id_of
from node.partition.redis_groups.repeats import RecentSteps
from node.partition.redis_groups.table import PendingTable
from node.partition.state import (
    VERSION_BYTE,
    FrozenSegment,
    SegmentReader,
    UnknownFormat,
)
from node.v1 import pending_pb2 as pb

# Transactions and listings name all pending entries by this lease id, which no row reaches.
PENDING_LEASE_ID = (1 << 53) - 1
PENDING_MAX = 5_000_000

_TICK_MASK = (1 << TICK_BITS) - 1
_TIME_MS_MAX = (1 << 63 - TICK_BITS) - 1


class StreamGroup:
    """Belongs to a queue from its first step on.

    `last_id` is the highest id that was delivered or set, and None if only the cursor is known.
    `entries_read` is None if it is unknown. The group `is_shared` once anything else has taken,
    removed or reordered records; only the queue's backlog then gives its lag.
    """

    def __init__(self, settled: SettledOffsets) -> None:
        self.pending = PendingTable(settled)
        self.consumers = ConsumerTable()
        self.recent = RecentSteps()
        self.last_id: int | None = None
        self.entries_read: int | None = None
        self.is_created = False  # by XGROUP CREATE
        self.is_shared = True
        self._ticks = 0

    def stamp(self, at_ms: int) -> int:
        """Returns the stamp of a delivery at this wall time."""
        self._ticks += 1
        return min(at_ms, _TIME_MS_MAX) << TICK_BITS | self._ticks & _TICK_MASK

    def release_stamp(self) -> int:
        """Returns the stamp of an entry that loses its consumer now."""
        self._ticks += 1
        return self._ticks - (1 << 62)

    def overtaken(self, first: int, end: int) -> None:
        """Notes that the queue's leader has taken these offsets from the group. Any that were
        pending, after a move back, now belong to others."""
        self.is_shared, self.entries_read = True, None
        self.pending.remove_range(first, end)

    def reset(self) -> None:
        """Forgets the position and the pending entries, because an operator moves the queue."""
        self.overtaken(0, 1 << 62)
        self.last_id = None

    def correct_time(self, now_ms: int) -> None:
        """Moves times in the future to the present, or their entries could not be claimed."""
        self.pending.limit_stamps(idle_stamp_max(now_ms, 0))
        self.consumers.limit_times(now_ms)

    def mark_all_changed(self) -> None:
        self.pending.mark_all_changed()
        self.consumers.mark_all_changed()

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        head = pb.GroupCheckpoint(
            last_id=None if self.last_id is None else id_message(self.last_id),
            entries_read=self.entries_read,
            is_created=self.is_created,
            is_shared=self.is_shared,
            next_consumer=self.consumers.next_number,
            ticks=self._ticks,
            callers=self.recent.messages(),
        )
        for acks in self.pending.staged.values():
            head.MergeFrom(acks.stored)
        return [
            (prefix + b"head", lambda: VERSION_BYTE + head.SerializeToString()),
            *self.consumers.freeze(prefix + b"consumers/"),
            *self.pending.freeze(prefix + b"pending/"),
        ]

    def restore(self, name: bytes, part: bytes, data: bytes) -> None:
        """Loads the segment whose name ends with `part`, after the prefix."""
        kind, _, block = part.partition(b"/")
        if kind == b"pending":
            self.pending.restore(name, int(block, 16), data)
        elif kind == b"consumers":
            self.consumers.restore(name, data)
        elif kind == b"head":
            self._restore_head(name, data)
        else:
            raise UnknownFormat(f"unknown segment {name!r}")

    def _restore_head(self, name: bytes, data: bytes) -> None:
        head = SegmentReader(name, data).message(pb.GroupCheckpoint)
        self.last_id = id_of(head.last_id) if head.HasField("last_id") else None
        self.entries_read = head.entries_read if head.HasField("entries_read") else None
        self.is_created, self.is_shared = head.is_created, head.is_shared
        self.consumers.next_number, self._ticks = head.next_consumer, head.ticks
        self.recent.restore(head.callers)
        staged = zip(head.staged_transactions, head.staged_offsets, strict=True)
        for transaction, own in groupby(staged, itemgetter(0)):
            for key, bits in by_chunk((offset, 1) for _, offset in own):
                self.pending.stage(transaction, key, bits)


def idle_stamp_max(now_ms: int, min_idle_ms: int) -> int:
    """Returns the highest stamp of entries that have been idle this long, or have no consumer."""
    return max(-1, (min(now_ms, _TIME_MS_MAX) - min_idle_ms) << TICK_BITS | _TICK_MASK)
