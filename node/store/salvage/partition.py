"""Makes a partition's replica usable with the records that have survived.

A replica whose log is complete up to some entry is left as it is. Any other is replayed into a new
checkpoint. Records keep their offsets, which the index rows still show after a gap in the log, and
the offsets of lost records are removed as if by compaction. Remote records survive with their
descriptors.

The *machine* is the partition's state machine, and an index *row* maps the offsets of one batch to
the log entry that appended it. A *gap* is a range of lost entries. Offsets are *guessed* where rows
are lost too, and the surviving batches do not exactly fill the space between two rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, takewhile
from typing import Protocol

from cluster.interfaces import CheckpointMeta, Engine, Entry, EntryKind, FrozenState
from node.base.records.sparse import is_dense, offset_deltas_of
from node.partition import commands as c
from node.partition.accounts.account import Cause
from node.partition.accounts.balance import start_missing_accounts
from node.partition.cleanup.compacted import CHUNK_OFFSETS, CompactedOffsets
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.partition.offset_bits import bits_at, inclusive_ranges, range_bits, ranges_of
from node.partition.redis_streams.changes import concerns_only_expiry, repeat_expiry_rules
from node.partition.redis_streams.expiry import Expiry
from node.partition.redis_streams.removal import Range, removable_ranges, remove_ranges
from node.partition.transaction_steps import end_transaction
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Subscription
from node.store.replica import codec
from node.store.replica.rows import index_row, row_bytes, row_start_bytes
from node.store.salvage.mirrors import SALVAGED_LINEAGE, apply_after_gap
from node.store.salvage.replica import StoredReplica, StoredSegments
from node.store.storage.record_index import RecordIndex, RecordRow

# These refer to leases or generations by numbers that a lost entry may have used up. Applying them
# could settle the wrong records; omitting them only causes redeliveries.
_NEED_EVERY_ENTRY = (c.Deliver, c.ChangeGroup, c.AssignPartition, c.Redrive, c.EndRedrive)
# These would remove or pass the wrong records while the offsets are in doubt.
_NEED_OFFSETS = (
    *(c.Trim, c.Compact, c.EndCompaction, c.ChangeEntries),
    *(c.SeekQueue, c.PurgeQueue, c.CancelRecords, c.CommitPositions, c.OpenQueue),
    c.ChangeMqttSession,
)


class StoredPartition(Protocol):
    """The remains of a partition: a StoredReplica, which documents the members, or a
    StoredInstance."""

    engine: Engine
    checkpoint: CheckpointMeta | None
    segments: list[tuple[bytes, bytes]]

    @property
    def first_index(self) -> int: ...
    def new_index(self) -> RecordIndex: ...
    def entry_of(self, row: RecordRow) -> Entry | None: ...
    def entries(self, first: int = 1) -> Iterator[Entry]: ...
    def recoveries(self, entry: Entry, previous_term: int) -> int:
        """Returns how many forced recoveries take effect before the entry is applied."""

    def surviving_segments(self, name_prefix: bytes) -> Iterator[tuple[bytes, bytes]]: ...
    def rewrite(self, state: FrozenState, live_index: int, replica_id: int) -> None: ...


@dataclass(slots=True)
class PartitionLoss:
    """What a rebuilt replica has lost. `lost_entries` ranks it against other salvaged replicas."""

    is_empty: bool = False
    lost_entries: int = 0
    lost_offsets: list[Range] = field(default_factory=list)
    repeats_deliveries: bool = False  # Its log had a gap, so acknowledgements may be lost.
    guessed_offsets: list[Range] = field(default_factory=list)
    has_guessed_outcomes: bool = False  # Records of aborted transactions may have reappeared.
    may_lack_end: bool = False  # Entries may have followed the last surviving one.
    open_transactions: int = 0


def is_whole(stored: StoredReplica, machine_version: int) -> bool:
    """Returns whether every record of the checkpoint is readable, and no later one is known."""
    if not (stored.log and stored.log.last_index):
        return False
    index = stored.new_index()
    machine = restored(stored, machine_version)
    if (last := index.last()) is not None and last.entry_index > stored.log.last_index:
        return False
    return not any(missing_records(stored, machine, index))


def missing_records(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex
) -> Iterator[Range]:
    """Yields the offsets that lack their remote descriptor, their index row or their log entry."""
    remote = _remote(stored)
    undescribed = remote.missing(machine) if remote else ()
    return chain(undescribed, _unindexed(machine, index), _unreadable(stored, machine, index))


def _remote(stored: StoredPartition) -> StoredSegments | None:
    return stored.remote if isinstance(stored, StoredReplica) else None


def row_of(scratch: PartitionMachine, data: bytes | memoryview, offset: int) -> RecordRow | None:
    """Derives the row of a stored append, by applying it at its offset to a spare machine."""
    append = codec.decode(data)
    assert isinstance(append, c.Append)
    scratch.first_offset = scratch.next_offset = scratch.stable_offset = offset
    stamp = c.Stamp(append.stamp.log_time_ms, append.stamp.date_ms)  # It may be a mirror's.
    plain = replace(_standalone(append), stamp=stamp)
    for attempt in (replace(plain, entries=append.entries), plain):
        _, effects = scratch.apply(scratch.applied_index + 1, 0, replace(attempt, grants=()))
        for effect in effects:
            if isinstance(effect, c.RecordsAppended):
                return index_row(effect)
    return None


def salvage_partition(
    stored: StoredPartition,
    *,
    replica_id: int,
    machine_version: int,
    queues: Iterable[Subscription],
) -> PartitionLoss:
    """Rebuilds a replica that is not whole. `queues` has its queue subscriptions."""
    index = stored.new_index()
    loss = PartitionLoss()
    checkpoint = stored.checkpoint
    machine = restored(stored, machine_version)
    replay = _Replay(stored, machine, index, loss)
    if checkpoint is not None and any(_unindexed(machine, index)):
        # The checkpoint has records without index rows, which only their entries can restore.
        history = _Replay(stored, PartitionMachine(machine_version), index, loss)
        history.follow(machine, checkpoint.live_index)
        history.run(until=checkpoint.index, next_offset=machine.next_offset)
        if loss.guessed_offsets:  # The checkpoint's acknowledgements would not match them.
            # Start a new expiry with the checkpoint's deadline, whose renewals have left the log.
            expiry = Expiry()
            expiry.change(machine.entries.expiry.committed_ms, 0)
            history.machine.entries.expiry = expiry
            replay = history
            machine = history.machine
        else:
            loss = PartitionLoss()
            replay = _Replay(stored, machine, index, loss)
    replay.run()
    replay.reach_remote_end()
    if loss.repeats_deliveries:
        _repeat_removals(stored, machine, loss.guessed_offsets)
    for queue in queues:
        machine.queues.open(id_in(machine, queue), machine.live_offset(0), None, index=0)
    start_missing_accounts(machine)
    _remove_lost_records(stored, machine, index, loss)
    if machine.mirror.role == Role.COPY and (loss.repeats_deliveries or loss.lost_offsets):
        machine.mirror.lineage = SALVAGED_LINEAGE
    if isinstance(stored, StoredReplica):  # A shared group reports this for all its instances.
        loss.may_lack_end = not 0 < stored.recorded_last_index <= machine.applied_index
    if loss.repeats_deliveries or loss.may_lack_end:
        loss.open_transactions = len(machine.transactions.open)
    if not machine.applied_index:
        loss.is_empty = True
        loss.lost_entries = 1
        machine.skip(1)
    first = index.find(machine.live_offset(machine.local_offset))
    machine.mark_all_changed()
    live_index = machine.applied_index + 1 if first is None else first.entry_index
    stored.rewrite(machine.freeze(), live_index, replica_id)
    return loss


def surviving_end(stored: StoredReplica) -> tuple[int, int] | None:
    """Returns the time of a partition's last batch and the offset after it, if it has records.

    Batches that have no index row yet are counted as if none of them were a repeat.
    """
    row = stored.new_index().last()
    end = None if row is None else (row.append_time_ms, row.next_offset)
    applied_index = stored.checkpoint.index if stored.checkpoint else 0
    for entry in stored.entries(max(applied_index, row.entry_index if row else 0) + 1):
        append = _command(entry)
        if isinstance(append, c.Append) and (end or not applied_index):
            _, next_offset = end or (0, 0)
            end = append.stamp.date_ms, next_offset + append.record_count
    return end


def has_appends(stored: StoredReplica) -> bool:
    return any(isinstance(_command(entry), c.Append) for entry in stored.entries())


def restored(stored: StoredPartition, machine_version: int) -> PartitionMachine:
    if stored.checkpoint is None:
        return PartitionMachine(machine_version)
    return PartitionMachine.restored(stored.checkpoint.index, stored.segments)


def _unindexed(machine: PartitionMachine, index: RecordIndex) -> Iterator[Range]:
    """Yields the ranges that contain local records and have no index row."""
    indexed_end = machine.local_offset
    for row in _rows(machine, index):
        if machine.live_offset(indexed_end) < row.base_offset:
            yield indexed_end, row.base_offset
        indexed_end = row.next_offset
    if machine.live_offset(indexed_end) < machine.next_offset:
        yield indexed_end, machine.next_offset


def _unreadable(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex
) -> Iterator[Range]:
    """Yields the ranges of records that have an index row, but are not in any entry."""
    for row in _rows(machine, index):
        if not (missing := machine.stored_bits(row.base_offset, row.record_count)):
            continue
        entry = stored.entry_of(row)
        append = None if entry is None else _command(entry)
        if isinstance(append, c.Append):
            batch = bytes(append.batch)
            if is_dense(batch, append.record_count):
                continue
            missing &= ~bits_at(offset_deltas_of(batch), append.record_count)  # after compaction
        yield from ((first, last + 1) for first, last in inclusive_ranges(row.base_offset, missing))


def _rows(machine: PartitionMachine, index: RecordIndex) -> Iterator[RecordRow]:
    rows = index.rows(machine.local_offset)
    return takewhile(lambda row: row.base_offset < machine.next_offset, rows)


def _repeat_removals(
    stored: StoredPartition, machine: PartitionMachine, spared: list[Range]
) -> None:
    """Removes again what the remains of a checkpoint list as aborted, compacted or deleted, except
    for the offsets in `spared`."""
    for name, data in stored.surviving_segments(b"compacted/"):
        removed = CompactedOffsets()
        removed.restore(name, data)
        for first, end in removed.changed_ranges(0, 0):
            for base in range(first, min(end, machine.stable_offset), CHUNK_OFFSETS):
                bits = removed.bits(base, min(CHUNK_OFFSETS, machine.stable_offset - base))
                bits = _without_ranges(bits, base, spared)
                remove_ranges(machine, list(ranges_of(base, bits)), Cause.COMPACTION)


def _without_ranges(bits: int, base: int, ranges: list[Range]) -> int:
    """Clears ranges of offsets in the bitmap of the chunk that begins at the offset `base`."""
    for low, high in ranges:
        low = max(low, base)
        if low < min(high, base + CHUNK_OFFSETS):
            bits &= ~range_bits(low - base, high - low)
    return bits


def _remove_lost_records(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex, loss: PartitionLoss
) -> None:
    """Removes the unreadable records from the machine and the index, and notes them in `loss`."""
    ranges = sorted(missing_records(stored, machine, index))
    aborted = _abort_transactions_below(machine, ranges[-1][1]) if ranges else []
    for first, end in sorted([*removable_ranges(machine, ranges), *aborted]):
        if loss.lost_offsets and loss.lost_offsets[-1][1] == first:
            first, _ = loss.lost_offsets.pop()
        loss.lost_offsets.append((first, end))
    loss.lost_entries = max(loss.lost_entries, len(ranges))
    remove_ranges(machine, ranges, Cause.DAMAGE)
    batch = stored.engine.new_batch()
    for row in index.rows(0):
        is_remote = row.base_offset < machine.remote.end_offset
        if is_remote or not machine.stored_bits(row.base_offset, row.record_count):
            index.delete_rows(batch, [row])
    stored.engine.write(batch)


def _abort_transactions_below(machine: PartitionMachine, offset: int) -> list[Range]:
    """Makes the records below the offset stable, since only those can be removed. Returns the
    aborted records, which count as lost because their coordinator may have decided to commit."""
    aborted = list[Range]()
    while machine.stable_offset < offset and (blocking := machine.transactions.blocking()):
        aborted += ((first, end) for first, end, _ in blocking.ranges())
        end_transaction(machine, blocking.ref, is_committed=False)
    return aborted


def _command(entry: Entry) -> c.Command | None:
    return codec.decode(entry.data) if entry.kind is EntryKind.COMMAND else None


@dataclass(eq=False, repr=False)
class _Replay:
    """Applies the surviving entries to a machine, and restores their missing index rows.

    Up to the first gap, this is an ordinary replay. After it, the machine may refuse a batch that
    it once accepted, or the reverse, so the surviving rows decide which batches are stored.
    """

    _stored: StoredPartition
    machine: PartitionMachine
    _index: RecordIndex
    _loss: PartitionLoss

    def __post_init__(self) -> None:
        # Returns the next offset that has not been removed, as far as `follow` has shown that.
        self._live_offset: Callable[[int], int] = lambda offset: offset
        checkpoint = self._stored.checkpoint
        self._term = checkpoint.term if checkpoint and self.machine.applied_index else 0
        self._has_gap = False
        self._knows_offset = True  # No lost entry lies between the last row and this point.
        # Since the last surviving row: the batches that got new rows, and those that did not fit.
        self._restored_rows = 0
        self._rejected_batches = 0
        self._restored_from = 0  # the offset of the first new row
        self._remote = _remote(self._stored)
        last = self._remote.last_block() if self._remote else None
        self._last_remote = last
        if last is not None and last.next_offset > self.machine.remote.end_offset:
            self.machine.remote.move(last.next_offset, last.last_index)  # Its checkpoint is lost.

    def follow(self, checkpoint: PartitionMachine, live_index: int) -> None:
        """Prepares to replay the history of a checkpoint: begins at its first local record, and
        skips the offsets that it has removed."""
        self.machine.first_offset = checkpoint.first_offset
        self._live_offset = checkpoint.live_offset
        self.machine.remote.move(checkpoint.remote.end_offset, checkpoint.remote.last_index)
        self._skip_lost(live_index - 1, checkpoint.local_offset)
        self._knows_offset = True

    def run(self, until: int = 2**64, next_offset: int = 0) -> None:
        """Applies the entries up to the index `until`, which end at `next_offset` if given."""
        machine = self.machine
        rows = (row for row in self._index.rows(machine.next_offset) if row.entry_index <= until)
        row = next(rows, None)
        entries = self._stored.entries(machine.applied_index + 1)
        for entry in entries:
            if entry.index > until:
                continue
            while row is not None and row.entry_index < entry.index:
                self._skip_row(row)
                row = next(rows, None)
            self._skip_lost(entry.index - 1, machine.next_offset)
            for _ in range(self._stored.recoveries(entry, self._term)):
                machine.lost_majority()
            command = _command(entry)
            self._term = entry.term
            if not isinstance(command, c.Append):
                self._apply(entry, command)
            elif not self._has_gap:
                _, effects = machine.apply(entry.index, entry.term, command)
                self._put_rows(entry, effects)
            else:
                end = next_offset if row is None else row.base_offset
                self._replay_append_after_gap(entry, command, row, end)
            if row is not None and row.entry_index == entry.index:
                self._restored_rows = 0
                self._rejected_batches = 0
                row = next(rows, None)
        while row is not None:
            self._skip_row(row)
            row = next(rows, None)
        if next_offset:
            self._align(next_offset)
            self._skip_lost(until, next_offset)

    def _replay_append_after_gap(
        self, entry: Entry, append: c.Append, row: RecordRow | None, end: int
    ) -> None:
        # The ends of old transactions were deleted, as were the batches of aborted ones.
        if entry.index < self._stored.first_index:
            if append.transaction and not append.commits:
                self._loss.has_guessed_outcomes = True
            append = replace(append, transaction=None, commits=False, producer=None)
        self._append(entry, append, row, end)
        repeat_expiry_rules(self.machine, append)

    def reach_remote_end(self) -> None:
        """Makes the offsets and sizes include the remote records, whose entries are deleted."""
        machine = self.machine
        block = self._last_remote
        if block is None:
            return
        if machine.next_offset < block.next_offset:
            self._skip_lost(block.last_index, block.next_offset)
        row = self._index.last()
        end_bytes = row_start_bytes(row) + row_bytes(row) if row else 0
        machine.stored_bytes_ever = max(machine.stored_bytes_ever, block.end_bytes, end_bytes)

    def _skip_lost(self, index: int, offset: int) -> None:
        """Moves over lost entries up to `index`, and over the offsets below `offset`."""
        machine = self.machine
        if index > machine.applied_index:
            self._loss.lost_entries += index - machine.applied_index
            self._loss.repeats_deliveries = True
            self._has_gap = True
            self._knows_offset = False
            machine.skip(index)
        self._skip_offsets(offset)

    def _skip_offsets(self, offset: int) -> None:
        machine = self.machine
        if offset > machine.next_offset:
            machine.next_offset = offset
            machine.stable_offset = machine.transactions.stable_offset(offset)

    def _skip_row(self, row: RecordRow) -> None:
        """Moves past a surviving index row whose entry is lost."""
        self._align(row.base_offset)
        self._skip_lost(row.entry_index, row.next_offset)
        self._knows_offset = True

    def _align(self, offset: int) -> None:
        """Moves to the offset of a surviving row. The rows that were restored since the previous
        one are certainly right if they fill the space between the two."""
        reached = self.machine.next_offset
        is_filled = reached <= offset <= self._live_offset(reached)
        if self._restored_rows and (self._rejected_batches or not is_filled):
            self._loss.guessed_offsets.append((self._restored_from, offset))
        self._restored_rows = 0
        self._rejected_batches = 0
        self._skip_offsets(offset)
        self._knows_offset = True

    def _apply(self, entry: Entry, command: c.Command | None) -> None:
        """Applies a command other than an append, unless lost entries could change its meaning."""
        if self._has_gap and isinstance(command, c.StageInputs):
            command = replace(command, acks=())
        lacks_entries = self._has_gap and isinstance(command, _NEED_EVERY_ENTRY)
        lacks_offsets = not self._knows_offset and isinstance(command, _NEED_OFFSETS)
        is_omitted = lacks_entries or lacks_offsets
        if isinstance(command, c.ChangeEntries) and concerns_only_expiry(command.data):
            is_omitted = False
        if command is None or is_omitted:
            self.machine.skip(entry.index)
            return
        apply = apply_after_gap if self._has_gap else PartitionMachine.apply
        _, effects = apply(self.machine, entry.index, entry.term, command)
        if self._remote is not None:
            self._remote.keep(effects)

    def _append(self, entry: Entry, append: c.Append, row: RecordRow | None, end: int) -> None:
        """Stores a batch after a gap, unless it is a duplicate or does not fit below the offset
        `end`. `row` is its own index row if that has survived, and otherwise the next one."""
        machine = self.machine
        append = replace(append, grants=())
        is_end_known = row is not None or end != 0
        if row is not None and row.entry_index == entry.index:
            self._align(row.base_offset)
            if append.record_count != row.record_count:  # Some of its records were repeats.
                append = replace(append, record_count=row.record_count, dedup_ids=(), entries=b"")
            self._force(entry, append)
            self._skip_offsets(row.next_offset)
        elif append.dedup_id and machine.dedup.find(append.dedup_id, machine.settings, 0):
            machine.skip(entry.index)
        elif is_end_known and machine.next_offset + append.record_count > end:
            self._rejected_batches += 1
            machine.skip(entry.index)
        else:
            if self._live_offset(machine.next_offset) + append.record_count <= end:
                self._skip_offsets(self._live_offset(machine.next_offset))
            if not self._restored_rows:
                self._restored_from = machine.next_offset
            self._restored_rows += 1
            self._put_rows(entry, self._force(entry, append))

    def _force(self, entry: Entry, append: c.Append) -> tuple[c.Effect, ...]:
        """Stores the batch even if its producer's state is outdated, by applying the same entry
        with fewer and fewer checks until the machine accepts it."""
        machine = self.machine
        for attempt in (append, _unchecked(append, entry.index), _standalone(append)):
            machine.applied_index = entry.index - 1
            reply, effects = apply_after_gap(machine, entry.index, entry.term, attempt)
            if effects or (isinstance(reply, c.Appended) and reply.duplicate):
                break
        return effects

    def _put_rows(self, entry: Entry, effects: Iterable[c.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, c.RecordsAppended):
                self._index.put(self._stored.engine.open_batch(), index_row(effect), entry.data)


def _standalone(append: c.Append) -> c.Append:
    """Returns an append that no state of the machine can refuse."""
    return replace(
        _unchecked(append, 0), producer=None, transaction=None, commits=False, entries=b""
    )


def _unchecked(append: c.Append, number: int) -> c.Append:
    """Returns an append that keeps its transaction, but is not checked for repeats."""
    producer = append.producer if append.transaction else None
    if producer:
        producer = replace(producer, base_sequence=number, rules=c.SequenceRules.BATCH_NUMBERS)
    repeatable = replace(append, producer=producer, dedup_id=b"", dedup_ids=(), origin=None)
    return replace(repeatable, expected_next_offset=None, partition_epoch=0)
