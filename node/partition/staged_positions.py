"""Holds the stream positions of open transactions. positions.py has the rules for them."""

from __future__ import annotations

import struct
from functools import partial

from node.partition.commands import GroupMark, PositionCommit
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

STAGED_SEGMENT = b"positions/staged"  # sorts after all buckets
# Transaction, lengths of id and metadata, position, generation or -1, format of the mark.
_HEAD = struct.Struct("<QHHQqB")
# Epoch, sequence and offset. The second format adds the leader epoch, and 0 stands for no mark.
_MARKS = {1: struct.Struct("<QQq"), 2: struct.Struct("<QQqi")}


class StagedPositions:
    """Indexes the positions by subscription and by transaction. Neither index has empty entries."""

    def __init__(self) -> None:
        self.count = 0
        self._by_subscription: dict[str, dict[int, PositionCommit]] = {}
        self._by_transaction: dict[int, dict[str, PositionCommit]] = {}
        self._has_changed = self._is_stored = False

    def __contains__(self, subscription_id: str) -> bool:
        return subscription_id in self._by_subscription

    def of(self, subscription_id: str) -> dict[int, PositionCommit]:
        """Returns a subscription's positions by transaction, in the order in which they were first
        staged. Callers must not modify them."""
        return self._by_subscription.get(subscription_id, {})

    def put(self, transaction: int, commit: PositionCommit) -> None:
        self.count += transaction not in self.of(commit.subscription_id)
        self._by_subscription.setdefault(commit.subscription_id, {})[transaction] = commit
        self._by_transaction.setdefault(transaction, {})[commit.subscription_id] = commit
        self._has_changed = True

    def remove(self, transaction: int, subscription_id: str) -> None:
        del self._by_subscription[subscription_id][transaction]
        del self._by_transaction[transaction][subscription_id]
        if not self._by_subscription[subscription_id]:
            del self._by_subscription[subscription_id]
        if not self._by_transaction[transaction]:
            del self._by_transaction[transaction]
        self.count -= 1
        self._has_changed = True

    def of_transaction(self, transaction: int) -> list[PositionCommit]:
        staged = self._by_transaction.get(transaction, {})
        return list(staged.values())

    def mark_all_changed(self) -> None:
        self._has_changed = True

    def freeze(self) -> list[FrozenSegment]:
        has_changed, self._has_changed = self._has_changed, False
        if not (has_changed and (self.count or self._is_stored)):
            return []
        self._is_stored = self.count > 0
        rows = [row for name in sorted(self._by_subscription) for row in self.of(name).items()]
        return [(STAGED_SEGMENT, partial(_encode, rows) if rows else None)]

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        for transaction, id_bytes, text_bytes, position, generation, form in reader.rows(_HEAD):
            subscription_id, metadata = reader.text(id_bytes), reader.text(text_bytes)
            mark = read_mark(reader, form)
            checked = None if generation < 0 else generation
            self.put(
                transaction, PositionCommit(subscription_id, position, checked, metadata, mark)
            )
        self._has_changed, self._is_stored = False, True


def pack_mark(mark: GroupMark | None) -> tuple[int, bytes]:
    """Returns the format and the bytes. Older versions can read a mark without a leader epoch."""
    if mark is None:
        return 0, b""
    if mark.leader_epoch == NO_LEADER_EPOCH:
        return 1, _MARKS[1].pack(mark.epoch, mark.sequence, mark.offset)
    return 2, _MARKS[2].pack(mark.epoch, mark.sequence, mark.offset, mark.leader_epoch)


def read_mark(reader: SegmentReader, form: int) -> GroupMark | None:
    return GroupMark(*reader.numbers(_MARKS[min(form, 2)])) if form else None


def _encode(rows: list[tuple[int, PositionCommit]]) -> bytes:
    parts = [VERSION_BYTE]
    for transaction, commit in rows:
        name, metadata = commit.subscription_id.encode(), commit.metadata.encode()
        mark = commit.mark
        generation = -1 if commit.generation is None or mark else commit.generation
        sizes = len(name), len(metadata)
        form, packed = pack_mark(mark)
        parts.append(_HEAD.pack(transaction, *sizes, commit.position, generation, form))
        parts += (name, metadata, packed)
    return b"".join(parts)
