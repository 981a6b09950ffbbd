"""Tracks the position and the owner of each stream subscription in a partition.

A position is the next offset to read. It may lie below the first stored record, but never beyond
the next offset. It may move back, except by an owner's commit. A subscription's consumers divide
the partitions, and each partition belongs to one session at a time. The generation increases
whenever the owner changes, and a commit with an older generation is refused.

The commits of a consumer group carry a *mark* instead: the coordinator's epoch and a sequence,
which order them. The mark stays with the position. Sequence 0 only creates a missing position.

A transaction stages a position under the same rules, except that a superseded one is refused. It
takes effect when the transaction commits, unless a later commit or a seek has overtaken it. Until
then no session gains the partition, because it would not know where to begin.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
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
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_PREFIX = b"positions/"
_OWNERS = b"positions/owners"  # sorts after all buckets
_HEAD = struct.Struct("<HHQQQ")  # lengths of id and metadata, position, generation, log time
_HAS_MARK = 1 << 15  # set in the length of the metadata if a mark follows it
_HAS_LEADER_EPOCH = 1 << 14  # also set if the mark has its second format
_MARK_FLAGS = (0, _HAS_MARK, _HAS_MARK | _HAS_LEADER_EPOCH)  # by the format; see _MARKS
_OWNER = struct.Struct("<HHQQ")  # lengths of ids of subscription and session, timeout, stream
_SUPERSEDED = CommandRefused(
    Reason.STALE_GENERATION, "another commit has already reached this position"
)

_STAGED_SEGMENT = b"positions/staged"  # sorts after all buckets
# Transaction, lengths of id and metadata, position, generation or -1, format of the mark.
_STAGED_HEAD = struct.Struct("<QHHQqB")
# Epoch, sequence and offset. The second format adds the leader epoch, and 0 stands for no mark.
_MARKS = {1: struct.Struct("<QQq"), 2: struct.Struct("<QQqi")}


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

    @property
    def leader_epoch(self) -> int:
        return NO_LEADER_EPOCH if self.mark is None else self.mark.leader_epoch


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
        self._staged = StagedPositions()

    def is_staged(self, subscription_id: str) -> bool:
        """Returns whether an open transaction may still change the position."""
        return subscription_id in self._staged

    def staged_by(self, subscription_id: str) -> list[int]:
        """Returns the transactions that have staged a position of the subscription."""
        return sorted(self._staged.of(subscription_id))

    def staged_in(self, transaction: int) -> list[str]:
        """Returns the subscriptions whose positions the transaction has staged."""
        return [commit.subscription_id for commit in self._staged.of_transaction(transaction)]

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
        """Sets a position outside a transaction, unless a later commit has superseded it."""
        current = self.get(commit.subscription_id)
        generation = current.generation if current is not None else 0
        if commit.mark is not None:
            if current is not None:
                answer = self._answer_if_superseded(commit, commit.mark, current)
                if answer:
                    return answer
            at = min(commit.position, next_offset)
            marked = Position(at, generation, log_time_ms, commit.metadata, commit.mark)
            self._discard_overtaken(commit)
            return self._put(commit.subscription_id, marked, count_max) or PositionCommitted(at)
        if refused := _refusal_of_unmarked(commit, generation, next_offset):
            return refused
        if (
            current is not None
            and commit.position < current.position
            and self._is_from_owner(commit)
        ):
            return PositionCommitted(current.position)  # A later commit has overtaken this one.
        # The mark stays, so that a late commit of a group cannot undo this one.
        mark = (
            GroupMark(*_order(current.mark), commit.position) if current and current.mark else None
        )
        position = Position(commit.position, generation, log_time_ms, commit.metadata, mark)
        self._discard_overtaken(commit)
        refused = self._put(commit.subscription_id, position, count_max)
        return refused or PositionCommitted(commit.position)

    def move_back(self, subscription_id: str, former: Position) -> bool:
        """Restores what consumers read from an earlier position. Returns whether it was earlier."""
        current = self.get(subscription_id)
        if current is None or current.position <= former.position:
            return False
        mark = current.mark and GroupMark(
            *_order(current.mark), former.group_offset, former.leader_epoch
        )
        moved = current._replace(position=former.position, metadata=former.metadata, mark=mark)
        self._put(subscription_id, moved, POSITIONS_MAX)
        return True

    def advance(self, subscription_id: str, position: int) -> None:
        """Moves a position past records that are skipped, and keeps its metadata."""
        current = self.get(subscription_id)
        assert current is not None, f"{subscription_id} has skipped records and no position"
        mark = current.mark and replace(current.mark, offset=position)
        self._put(subscription_id, current._replace(position=position, mark=mark), POSITIONS_MAX)

    def _is_from_owner(self, commit: PositionCommit) -> bool:
        """Returns whether the commit claims to come from the session that owns the partition."""
        return commit.generation is not None and commit.subscription_id in self.owners

    def _was_made_after(self, commit: PositionCommit, other: PositionCommit) -> bool:
        """Returns whether `commit`, which is applied after `other`, was also made after it."""
        if commit.mark is not None:
            return other.mark is None or _order(commit.mark) > _order(other.mark)
        return not self._is_from_owner(commit) or commit.position > other.position

    def _discard_overtaken(self, commit: PositionCommit) -> None:
        """Drops the subscription's staged positions that were made before `commit`."""
        for transaction, staged in self._staged.of(commit.subscription_id).copy().items():
            if self._was_made_after(commit, staged):
                self._staged.remove(transaction, commit.subscription_id)

    def _answer_if_superseded(
        self, commit: PositionCommit, mark: GroupMark, current: Position
    ) -> PositionCommitted | CommandRefused | None:
        """Returns the answer to a group's commit that must not replace the known position."""
        last = current.mark or GroupMark(0, 0, 0)
        if mark.sequence and mark.epoch < last.epoch:
            text = f"a coordinator of epoch {last.epoch} has committed since epoch {mark.epoch}"
            return CommandRefused(Reason.STALE_GENERATION, text)
        only_creates = not mark.sequence
        if only_creates or (mark.epoch == last.epoch and mark.sequence <= last.sequence):
            return PositionCommitted(current.position)
        if commit.subscription_id in self.owners:
            return CommandRefused(Reason.OPERATION_CONFLICT, "a consumer session has the partition")
        return None

    # --- transactions ----------------------------------------------------------------------------

    def check_staging(
        self, transaction: int, commits: Sequence[PositionCommit], *, next_offset: int
    ) -> CommandRefused | None:
        """Returns why the transaction may not stage these positions. A repeat is accepted."""
        missing = sum(self.get(commit.subscription_id) is None for commit in commits)
        new = sum(transaction not in self._staged.of(one.subscription_id) for one in commits)
        if max(self.count + missing, self._staged.count + new) > POSITIONS_MAX:
            return CommandRefused.partition_full("positions", POSITIONS_MAX)
        refusals = (self._staging_refusal(transaction, one, next_offset) for one in commits)
        return next(filter(None, refusals), None)

    def _staging_refusal(
        self, transaction: int, commit: PositionCommit, next_offset: int
    ) -> CommandRefused | None:
        current = self.get(commit.subscription_id) or Position(0, 0, 0, "")
        if commit.mark is not None:
            answer = self._answer_if_superseded(commit, commit.mark, current)
            return _SUPERSEDED if isinstance(answer, PositionCommitted) else answer
        if refused := _refusal_of_unmarked(commit, current.generation, next_offset):
            return refused
        if not self._is_from_owner(commit):
            return None
        # Its records would be processed twice if another commit also covered them.
        staged = self._staged.of(commit.subscription_id).items()
        others = [other.position for number, other in staged if number != transaction]
        return _SUPERSEDED if commit.position <= max([current.position, *others]) else None

    def stage(
        self, transaction: int, commit: PositionCommit, *, first_offset: int, log_time_ms: int
    ) -> None:
        """Stages a position that `check_staging` has accepted."""
        subscription_id = commit.subscription_id
        mark = commit.mark
        current = self.get(subscription_id)
        if current is None:  # The entry is made now, so that the commit cannot fail.
            current = Position(first_offset, 0, log_time_ms, "", mark and GroupMark(0, 0, -1))
        if mark is not None and (current.mark is None or current.mark.epoch < mark.epoch):
            # The new epoch fences older coordinators at once, while the offset stays.
            raised = GroupMark(mark.epoch, 0, current.group_offset, current.leader_epoch)
            current = current._replace(mark=raised)
        self._put(subscription_id, current._replace(log_time_ms=log_time_ms), POSITIONS_MAX)
        former = self._staged.of(subscription_id).get(transaction)
        if former is None or self._was_made_after(commit, former):
            self._staged.put(transaction, commit)

    def end_transaction(
        self, transaction: int, *, is_committed: bool, next_offset: int, log_time_ms: int
    ) -> None:
        """Applies or discards the positions that the transaction has staged."""
        for commit in self._staged.of_transaction(transaction):
            if is_committed:
                self._discard_earlier(transaction, commit)
                self._apply_staged(commit, min(commit.position, next_offset), log_time_ms)
            self._staged.remove(transaction, commit.subscription_id)

    def _discard_earlier(self, transaction: int, commit: PositionCommit) -> None:
        """Drops the positions that other transactions staged before `commit`, since those
        transactions may commit later."""
        is_earlier = True
        for number, other in self._staged.of(commit.subscription_id).copy().items():
            if number == transaction:
                is_earlier = False
                continue
            is_overtaken = (
                self._was_made_after(commit, other) if commit.mark and other.mark else is_earlier
            )
            if is_overtaken:
                self._staged.remove(number, commit.subscription_id)

    def _apply_staged(self, commit: PositionCommit, at: int, log_time_ms: int) -> None:
        current = self.get(commit.subscription_id)
        assert current is not None, f"{commit.subscription_id} is staged and has no position"
        mark = current.mark
        if commit.mark is not None:  # A newer coordinator may have raised the epoch since.
            latest = max(commit.mark, mark or commit.mark, key=_order)
            mark = replace(commit.mark, epoch=latest.epoch, sequence=latest.sequence)
        elif mark is not None:
            mark = GroupMark(*_order(mark), at)
        position = Position(at, current.generation, log_time_ms, commit.metadata, mark)
        self._put(commit.subscription_id, position, POSITIONS_MAX)

    # --- owners ----------------------------------------------------------------------------------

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
        subscription_id = command.subscription_id
        session_id = command.session_id
        current = self.get(subscription_id) or Position(first_offset, 0, log_time_ms, "")
        owner = self.owners.get(subscription_id)
        stream = owner.stream if owner is not None else 0
        if (command.generation, command.stream) != (current.generation, stream):
            return CommandRefused(
                Reason.STALE_GENERATION,
                f"generation {current.generation}, stream {stream} hold now, not"
                f" {command.generation}, {command.stream}",
            )
        if owner is None or owner.session_id != session_id:
            if session_id and self.is_staged(subscription_id):
                text = "an open transaction may still change the position"
                return CommandRefused(Reason.STALE_GENERATION, text)
            current = current._replace(generation=current.generation + 1)
            stream = 0
            if refused := self._put(subscription_id, current, count_max):
                return refused
        if session_id:
            stream += 1
            self.owners[subscription_id] = Owner(session_id, command.timeout_ms, stream)
        else:
            self.owners.pop(subscription_id, None)
        self._owners_changed = True
        return PartitionAssigned(current.generation, stream, current.position)

    def _put(
        self, subscription_id: str, position: Position, count_max: int
    ) -> CommandRefused | None:
        bucket = subscription_bucket(subscription_id)
        if subscription_id not in self._rows(bucket) and self.count >= count_max:
            return CommandRefused.partition_full("positions", count_max)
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
            for transaction in self.staged_by(subscription_id):
                self._staged.remove(transaction, subscription_id)
        return dropped

    def skip_generations(self, count: int) -> None:
        """Advances every generation by `count`, and removes all owners."""
        for subscription_id in self.ids():
            rows = self._change(subscription_bucket(subscription_id))
            current = rows[subscription_id]
            rows[subscription_id] = current._replace(generation=current.generation + count)
        self.owners = {}
        self._owners_changed = True

    def ids(self) -> list[str]:
        """Returns the ids of all subscriptions that have a position."""
        return [subscription_id for bucket in self._buckets.values() for subscription_id in bucket]

    def ids_in(self, bucket: int) -> list[str]:
        """Returns the sorted subscription ids in one of the `bucket_count` buckets."""
        return sorted(self._rows(bucket))

    def mark_all_changed(self) -> None:
        super().mark_all_changed()
        self._staged.mark_all_changed()
        self._owners_changed = True

    def freeze(self) -> list[FrozenSegment]:
        frozen = super().freeze() + self._staged.freeze()
        if self._owners_changed:
            self._owners_changed = False
            owners = self.owners.copy()
            frozen.append((_OWNERS, partial(_encode_owners, owners) if owners else None))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        if name == _OWNERS:
            self.owners = _decode_owners(name, data)
        elif name == _STAGED_SEGMENT:
            self._staged.restore(name, data)
        else:
            super().restore(name, data)


def _order(mark: GroupMark) -> tuple[int, int]:
    return mark.epoch, mark.sequence


def _refusal_of_unmarked(
    commit: PositionCommit, generation: int, next_offset: int
) -> CommandRefused | None:
    if commit.generation is not None and commit.generation != generation:
        text = f"generation {commit.generation} is not the present one, {generation}"
        return CommandRefused(Reason.STALE_GENERATION, text)
    if commit.position > next_offset:
        text = f"position {commit.position} is beyond the next offset, {next_offset}"
        return CommandRefused(Reason.OFFSET_OUT_OF_RANGE, text, latest_offset=next_offset)
    return None


def _encode(bucket: dict[str, Position]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(bucket):
        current = bucket[subscription_id]
        name = subscription_id.encode()
        metadata = current.metadata.encode()
        form, mark = _pack_mark(current.mark)
        flagged = len(metadata) | _MARK_FLAGS[form]
        parts.append(
            _HEAD.pack(
                len(name), flagged, current.position, current.generation, current.log_time_ms
            )
        )
        parts += (name, metadata, mark)
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[str, Position]:
    reader = SegmentReader(name, data)
    bucket: dict[str, Position] = {}
    for id_bytes, flagged, position, generation, log_time_ms in reader.rows(_HEAD):
        flags = flagged & _MARK_FLAGS[-1]
        subscription_id = reader.text(id_bytes)
        metadata = reader.text(flagged - flags)
        mark = _read_mark(reader, flags.bit_count())
        bucket[subscription_id] = Position(position, generation, log_time_ms, metadata, mark)
    return bucket


def _encode_owners(owners: dict[str, Owner]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(owners):
        owner = owners[subscription_id]
        name = subscription_id.encode()
        session = owner.session_id.encode()
        parts.append(_OWNER.pack(len(name), len(session), owner.timeout_ms, owner.stream))
        parts += (name, session)
    return b"".join(parts)


def _decode_owners(name: bytes, data: bytes) -> dict[str, Owner]:
    reader = SegmentReader(name, data)
    owners: dict[str, Owner] = {}
    for id_bytes, session_bytes, timeout_ms, stream in reader.rows(_OWNER):
        subscription_id = reader.text(id_bytes)
        session_id = reader.text(session_bytes)
        owners[subscription_id] = Owner(session_id, timeout_ms, stream)
    return owners


class StagedPositions:
    """Holds the positions of open transactions, by subscription and by transaction. Neither index
    has empty entries."""

    def __init__(self) -> None:
        self.count = 0
        self._by_subscription: dict[str, dict[int, PositionCommit]] = {}
        self._by_transaction: dict[int, dict[str, PositionCommit]] = {}
        self._has_changed = False
        self._is_stored = False

    def __contains__(self, subscription_id: str) -> bool:
        return subscription_id in self._by_subscription

    def of(self, subscription_id: str) -> dict[int, PositionCommit]:
        """Returns a subscription's positions by transaction, in the order in which they were first
        staged. Callers must not modify them."""
        return self._by_subscription.get(subscription_id, {})

    def put(self, transaction: int, commit: PositionCommit) -> None:
        if transaction not in self.of(commit.subscription_id):
            self.count += 1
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
        return [(_STAGED_SEGMENT, partial(_encode_staged, rows) if rows else None)]

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        for transaction, id_bytes, text_bytes, position, generation, form in reader.rows(
            _STAGED_HEAD
        ):
            subscription_id = reader.text(id_bytes)
            metadata = reader.text(text_bytes)
            mark = _read_mark(reader, form)
            checked = None if generation < 0 else generation
            self.put(
                transaction, PositionCommit(subscription_id, position, checked, metadata, mark)
            )
        self._has_changed = False
        self._is_stored = True


def _pack_mark(mark: GroupMark | None) -> tuple[int, bytes]:
    """Returns the format and the bytes. Older versions can read a mark without a leader epoch."""
    if mark is None:
        return 0, b""
    if mark.leader_epoch == NO_LEADER_EPOCH:
        return 1, _MARKS[1].pack(mark.epoch, mark.sequence, mark.offset)
    return 2, _MARKS[2].pack(mark.epoch, mark.sequence, mark.offset, mark.leader_epoch)


def _read_mark(reader: SegmentReader, form: int) -> GroupMark | None:
    return GroupMark(*reader.numbers(_MARKS[min(form, 2)])) if form else None


def _encode_staged(rows: list[tuple[int, PositionCommit]]) -> bytes:
    parts = [VERSION_BYTE]
    for transaction, commit in rows:
        name = commit.subscription_id.encode()
        metadata = commit.metadata.encode()
        mark = commit.mark
        generation = -1 if commit.generation is None or mark else commit.generation
        sizes = len(name), len(metadata)
        form, packed = _pack_mark(mark)
        parts.append(_STAGED_HEAD.pack(transaction, *sizes, commit.position, generation, form))
        parts += (name, metadata, packed)
    return b"".join(parts)
