"""Tracks the position and the owner of each stream subscription in a partition.

A position is the next offset to read. It may lie below the first stored record, but never beyond
the next offset. It may move back, except by an owner's commit. A subscription's consumers divide
the partitions, and each partition belongs to one session at a time. The generation increases
whenever the owner changes, and a commit with an older generation is refused.

The commits of a consumer group carry a mark instead, which orders them and stays with the position.
"""

from __future__ import annotations

import struct
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from node.partition.buckets import SUBSCRIPTION_BUCKETS, BucketTable, subscription_bucket
from node.partition.commands import (
    POSITIONS_MAX,
    AssignPartition,
    CommandRefused,
    GroupMark,
    PartitionAssigned,
    PositionCommit,
    PositionCommitted,
    Reason,
)
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_PREFIX = b"positions/"
_OWNERS = b"positions/owners"  # sorts after all buckets
_HEAD = struct.Struct("<HHQQQ")  # lengths of id and metadata, position, generation, log time
_HAS_MARK = 1 << 15  # set in the length of the metadata if a mark follows it
_MARK = struct.Struct("<QQq")  # epoch, sequence, offset
_OWNER = struct.Struct("<HHQQ")  # lengths of ids of subscription and session, timeout, stream


class Position(NamedTuple):
    """Holds a position that was committed at `log_time_ms`."""

    position: int
    generation: int
    log_time_ms: int
    metadata: str
    mark: GroupMark | None = None

    @property
    def group_offset(self) -> int:
        """Returns the offset that a consumer group reads back, or -1 if it has none."""
        return self.position if self.mark is None else self.mark.offset


class Owner(NamedTuple):
    """Names the session that owns the partition until it is silent for `timeout_ms`. `stream`
    counts the streams on which its consumer has claimed the partition."""

    session_id: str
    timeout_ms: int
    stream: int


class Positions(BucketTable[str, Position]):
    """Maps subscription ids to positions, and refuses more than `count_max` with QUOTA. `owners`
    lists the subscriptions whose partition is assigned; callers must not modify it."""

    def __init__(self) -> None:
        super().__init__(_PREFIX, SUBSCRIPTION_BUCKETS, encode=_encode, decode=_decode)
        self.owners: dict[str, Owner] = {}
        self._owners_changed = False

    def get(self, subscription_id: str) -> Position | None:
        return self._rows(subscription_bucket(subscription_id)).get(subscription_id)

    def commit(
        self,
        commit: PositionCommit,
        *,
        next_offset: int,
        log_time_ms: int,
        count_max: int = POSITIONS_MAX,
    ) -> PositionCommitted | CommandRefused:
        known = self.get(commit.subscription_id)
        generation = known.generation if known is not None else 0
        if commit.mark is not None:
            if known is not None and (
                answer := self._answer_if_superseded(commit, commit.mark, known)
            ):
                return answer
            at = min(commit.position, next_offset)
            marked = Position(at, generation, log_time_ms, commit.metadata, commit.mark)
            return self._put(commit.subscription_id, marked, count_max) or PositionCommitted(at)
        if commit.generation is not None and commit.generation != generation:
            return CommandRefused(
                Reason.STALE_GENERATION,
                f"generation {commit.generation} is not the present one, {generation}",
            )
        if commit.position > next_offset:
            return CommandRefused(
                Reason.OFFSET_OUT_OF_RANGE,
                f"position {commit.position} is beyond the next offset, {next_offset}",
                latest_offset=next_offset,
            )
        if (
            known is not None
            and commit.position < known.position
            and commit.generation is not None
            and commit.subscription_id in self.owners
        ):
            return PositionCommitted(known.position)  # A later commit has overtaken this one.
        # The mark stays, so that a late commit of a group cannot undo this one.
        mark = replace(known.mark, offset=commit.position) if known and known.mark else None
        position = Position(commit.position, generation, log_time_ms, commit.metadata, mark)
        refused = self._put(commit.subscription_id, position, count_max)
        return refused or PositionCommitted(commit.position)

    def _answer_if_superseded(
        self, commit: PositionCommit, mark: GroupMark, known: Position
    ) -> PositionCommitted | CommandRefused | None:
        """Returns the answer to a group's commit that must not replace the known position."""
        last = known.mark or GroupMark(0, 0, 0)
        if mark.sequence and mark.epoch < last.epoch:
            text = f"a coordinator of epoch {last.epoch} has committed since epoch {mark.epoch}"
            return CommandRefused(Reason.STALE_GENERATION, text)
        if not mark.sequence or (mark.epoch == last.epoch and mark.sequence <= last.sequence):
            return PositionCommitted(known.position)
        if commit.subscription_id in self.owners:
            return CommandRefused(Reason.OPERATION_CONFLICT, "a consumer session has the partition")
        return None

    def assign(
        self,
        command: AssignPartition,
        *,
        first_offset: int,
        log_time_ms: int,
        count_max: int = POSITIONS_MAX,
    ) -> PartitionAssigned | CommandRefused:
        """Applies AssignPartition. The current owner keeps its generation if it claims the
        partition again, because no other session has had it meanwhile."""
        subscription_id, session_id = command.subscription_id, command.session_id
        known = self.get(subscription_id) or Position(first_offset, 0, log_time_ms, "")
        owner = self.owners.get(subscription_id)
        stream = owner.stream if owner is not None else 0
        if (command.generation, command.stream) != (known.generation, stream):
            return CommandRefused(
                Reason.STALE_GENERATION,
                f"generation {known.generation}, stream {stream} hold now, not"
                f" {command.generation}, {command.stream}",
            )
        if owner is None or owner.session_id != session_id:
            known, stream = known._replace(generation=known.generation + 1), 0
            if refused := self._put(subscription_id, known, count_max):
                return refused
        if session_id:
            stream += 1
            self.owners[subscription_id] = Owner(session_id, command.timeout_ms, stream)
        else:
            self.owners.pop(subscription_id, None)
        self._owners_changed = True
        return PartitionAssigned(known.generation, stream, known.position)

    def _put(
        self, subscription_id: str, position: Position, count_max: int
    ) -> CommandRefused | None:
        bucket = subscription_bucket(subscription_id)
        if subscription_id not in self._rows(bucket) and self.count >= count_max:
            return CommandRefused(
                Reason.QUOTA,
                f"the partition has {count_max} positions, the maximum",
                limit=("positions_per_partition", count_max),
            )
        self._change(bucket)[subscription_id] = position
        return None

    def drop(self, subscription_ids: tuple[str, ...]) -> int:
        """Removes the subscriptions. Returns how many of them had a position."""
        dropped = 0
        for subscription_id in subscription_ids:
            bucket = subscription_bucket(subscription_id)
            if subscription_id in self._rows(bucket):
                del self._change(bucket)[subscription_id]
                dropped += 1
            if self.owners.pop(subscription_id, None) is not None:
                self._owners_changed = True
        return dropped

    def skip_generations(self, count: int) -> None:
        """Advances every generation by `count`, and removes all owners."""
        for subscription_id in self.ids():
            rows = self._change(subscription_bucket(subscription_id))
            known = rows[subscription_id]
            rows[subscription_id] = known._replace(generation=known.generation + count)
        self.owners, self._owners_changed = {}, True

    def ids(self) -> list[str]:
        """Returns the ids of all subscriptions that have a position."""
        return [subscription_id for bucket in self._buckets.values() for subscription_id in bucket]

    def ids_in(self, bucket: int) -> list[str]:
        """Returns the sorted subscription ids in one of the `bucket_count` buckets."""
        return sorted(self._rows(bucket))

    def mark_all_changed(self) -> None:
        super().mark_all_changed()
        self._owners_changed = True

    def freeze(self) -> list[FrozenSegment]:
        frozen = super().freeze()
        if self._owners_changed:
            self._owners_changed = False
            owners = self.owners.copy()
            frozen.append((_OWNERS, partial(_encode_owners, owners) if owners else None))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        if name == _OWNERS:
            self.owners = _decode_owners(name, data)
        else:
            super().restore(name, data)


def _encode(bucket: dict[str, Position]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(bucket):
        known = bucket[subscription_id]
        name, metadata = subscription_id.encode(), known.metadata.encode()
        flagged = len(metadata) | (_HAS_MARK if known.mark else 0)
        parts.append(
            _HEAD.pack(len(name), flagged, known.position, known.generation, known.log_time_ms)
        )
        parts += (name, metadata)
        if known.mark:
            parts.append(_MARK.pack(known.mark.epoch, known.mark.sequence, known.mark.offset))
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[str, Position]:
    reader = SegmentReader(name, data)
    bucket: dict[str, Position] = {}
    for id_bytes, flagged, position, generation, log_time_ms in reader.rows(_HEAD):
        subscription_id, metadata = reader.text(id_bytes), reader.text(flagged & ~_HAS_MARK)
        mark = GroupMark(*reader.numbers(_MARK)) if flagged & _HAS_MARK else None
        bucket[subscription_id] = Position(position, generation, log_time_ms, metadata, mark)
    return bucket


def _encode_owners(owners: dict[str, Owner]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(owners):
        owner = owners[subscription_id]
        name, session = subscription_id.encode(), owner.session_id.encode()
        parts.append(_OWNER.pack(len(name), len(session), owner.timeout_ms, owner.stream))
        parts += (name, session)
    return b"".join(parts)


def _decode_owners(name: bytes, data: bytes) -> dict[str, Owner]:
    reader = SegmentReader(name, data)
    owners: dict[str, Owner] = {}
    for id_bytes, session_bytes, timeout_ms, stream in reader.rows(_OWNER):
        subscription_id, session_id = reader.text(id_bytes), reader.text(session_bytes)
        owners[subscription_id] = Owner(session_id, timeout_ms, stream)
    return owners
