"""Applies the surviving entries of a partition to its machine, so that records keep their offsets.

An entry does not say which offsets its batch got. An ordinary replay derives them by counting, so
after a *gap* of lost entries it would give every later record a wrong offset. Index rows do have
the offsets, so this replay reads the rows beside the entries. With batches of two records:

    entry   index row   what the replay does
    5       10, 11      applies it as usual
    lost    lost        skips entry 6, and no longer knows the next offset
    7       lost        stores the batch at the next free offsets, 12 and 13, and writes its row
    8       16, 17      stores the batch where its row says

The batch of entry 7 does not fill the space between the two surviving rows, so it may have been at
14 instead. The offsets from 12 to 15 are reported as *guessed*. Had the row of entry 6 survived,
entry 7 would have filled the space from 14 to 15, and its offsets would be certain.

After a gap, the machine may also refuse a batch that it once accepted, or the reverse, because it
has missed changes to its producers. The rows then decide which batches are stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from cluster.interfaces import CheckpointMeta, Entry
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.redis_streams.changes import concerns_only_expiry, repeat_expiry_rules
from node.partition.redis_streams.removal import Range
from node.store.replica import codec
from node.store.replica.rows import index_row, row_bytes, row_start_bytes
from node.store.salvage.mirrors import apply_after_gap
from node.store.salvage.partition_remains import (
    StoredPartition,
    command_of,
    remote_of,
)
from node.store.storage.record_index import RecordIndex, RecordRow

# These refer to leases or generations by numbers that a lost entry may have used up. Applying them
# could settle the wrong records; omitting them only causes redeliveries.
_NEED_EVERY_ENTRY = (
    *(c.Deliver, c.ChangeGroup, c.AssignPartition, c.Redrive, c.EndRedrive),
    c.ChangeStreamFailures,
)
# These would remove or pass the wrong records while the offsets are in doubt.
_NEED_OFFSETS = (
    *(c.Trim, c.Compact, c.EndCompaction, c.ChangeEntries),
    *(c.SeekQueue, c.PurgeQueue, c.CancelRecords, c.CommitPositions, c.OpenQueue),
    c.ChangeMqttSession,
)


class _Knowledge(Enum):
    """Says how far the machine can be trusted.

    COMPLETE ──lost entry──► OFFSET_UNKNOWN ──surviving row──► OFFSET_KNOWN
                                   ▲───────────lost entry───────────┘
    """

    COMPLETE = auto()  # No entry was lost.
    OFFSET_UNKNOWN = auto()  # An entry since the last surviving row may have used up offsets.
    OFFSET_KNOWN = auto()  # The next offset is right, but leases and producers may be outdated.


class _SurvivingEntry(NamedTuple):
    entry: Entry
    row: RecordRow | None  # its own index row
    end_offset: int | None  # Without a row, its batch must end by this offset, if one is known.


@dataclass(slots=True)
class _BatchesWithoutRows:
    """Describes the batches since the last surviving row, whose offsets the next one will check."""

    first_offset: int | None = None  # None until one is stored
    has_omitted: bool = False  # One of them did not fit before the next row.


class Replay:
    """Changes `machine`, writes the missing rows to the index, and counts what is lost."""

    def __init__(
        self, stored: StoredPartition, machine: PartitionMachine, index: RecordIndex
    ) -> None:
        self.machine = machine
        self.lost_entries = 0
        self.guessed_offsets: list[Range] = []
        self.has_guessed_outcomes = False  # Records of aborted transactions may have reappeared.
        self._stored = stored
        self._index = index
        self._knowledge = _Knowledge.COMPLETE
        self._unconfirmed = _BatchesWithoutRows()
        # Returns the next offset that has not been removed, as far as a checkpoint shows that.
        self._live_offset: Callable[[int], int] = lambda offset: offset
        checkpoint = stored.checkpoint
        self._term = checkpoint.term if checkpoint and machine.applied_index else 0
        self._remote = remote_of(stored)
        last = self._last_remote = self._remote.last_block() if self._remote else None
        if last is not None and last.next_offset > machine.remote.end_offset:
            machine.remote.move(last.next_offset, last.last_index)  # Its checkpoint is lost.

    @property
    def has_gap(self) -> bool:
        return self._knowledge is not _Knowledge.COMPLETE

    def run_to_checkpoint(self, checkpoint: CheckpointMeta, saved: PartitionMachine) -> None:
        """Replays onto an empty machine the entries that led to `saved`, the checkpoint's machine.

        It begins at the first local record, and skips the offsets that `saved` has removed.
        """
        self.machine.first_offset = saved.first_offset
        self._live_offset = saved.live_offset
        self.machine.remote.move(saved.remote.end_offset, saved.remote.last_index)
        self._skip_to(checkpoint.live_index - 1, saved.local_offset)
        self._replay(checkpoint.index, saved.next_offset)
        self._confirm_offset(saved.next_offset)
        self._skip_entries(checkpoint.index)

    def run_to_end(self) -> None:
        """Replays all entries that the machine has not applied."""
        self._replay(last_index=2**64, end_offset=None)
        self._reach_remote_end()

    def _replay(self, last_index: int, end_offset: int | None) -> None:
        rows = self._index.rows(self.machine.next_offset)
        entries = self._stored.entries(self.machine.applied_index + 1)
        for survivor in _in_log_order(
            (entry for entry in entries if entry.index <= last_index),
            (row for row in rows if row.entry_index <= last_index),
            end_offset,
        ):
            if isinstance(survivor, _SurvivingEntry):
                self._replay_entry(survivor)
            else:  # a row whose entry is lost
                self._confirm_offset(survivor.base_offset)
                self._skip_to(survivor.entry_index, survivor.next_offset)

    def _replay_entry(self, survivor: _SurvivingEntry) -> None:
        entry = survivor.entry
        self._skip_entries(entry.index - 1)
        for _ in range(self._stored.recoveries(entry, self._term)):
            self.machine.lost_majority()
        command = command_of(entry)
        self._term = entry.term
        if not isinstance(command, c.Append):
            self._apply(entry, command)
        elif self.has_gap:
            self._append_after_gap(survivor, command)
        else:
            _, effects = self.machine.apply(entry.index, entry.term, command)
            self._put_rows(entry, effects)
        if survivor.row is not None:
            self._unconfirmed = _BatchesWithoutRows()

    def _apply(self, entry: Entry, command: c.Command | None) -> None:
        """Applies a command other than an append, unless lost entries could change its meaning."""
        if self.has_gap and isinstance(command, c.StageInputs):
            command = replace(command, acks=())
        lacks_entries = self.has_gap and isinstance(command, _NEED_EVERY_ENTRY)
        is_offset_unknown = self._knowledge is _Knowledge.OFFSET_UNKNOWN
        lacks_offsets = is_offset_unknown and isinstance(command, _NEED_OFFSETS)
        is_omitted = lacks_entries or lacks_offsets
        if isinstance(command, c.ChangeEntries) and concerns_only_expiry(command.data):
            is_omitted = False
        if command is None or is_omitted:
            self.machine.skip(entry.index)
            return
        apply = apply_after_gap if self.has_gap else PartitionMachine.apply
        _, effects = apply(self.machine, entry.index, entry.term, command)
        if self._remote is not None:
            self._remote.keep(effects)

    # --- batches after a gap ---------------------------------------------------------------------

    def _append_after_gap(self, survivor: _SurvivingEntry, append: c.Append) -> None:
        entry = survivor.entry
        # The ends of old transactions were deleted, as were the batches of aborted ones.
        if entry.index < self._stored.first_index:
            if append.transaction and not append.commits:
                self.has_guessed_outcomes = True
            append = replace(append, transaction=None, commits=False, producer=None)
        without_leases = replace(append, grants=())
        if survivor.row is not None:
            self._append_at_row(entry, without_leases, survivor.row)
        else:
            self._append_without_row(entry, without_leases, survivor.end_offset)
        repeat_expiry_rules(self.machine, append)

    def _append_at_row(self, entry: Entry, append: c.Append, row: RecordRow) -> None:
        self._confirm_offset(row.base_offset)
        if append.record_count != row.record_count:  # Some of its records were repeats.
            append = replace(append, record_count=row.record_count, dedup_ids=(), entries=b"")
        self._force(entry, append)
        self._skip_offsets(row.next_offset)

    def _append_without_row(self, entry: Entry, append: c.Append, end_offset: int | None) -> None:
        """Stores a batch at the next offset, unless it is a duplicate or passes `end_offset`."""
        machine = self.machine
        now_ms = max(machine.log_time_ms, append.stamp.log_time_ms)
        if append.dedup_id and machine.dedup.find(append.dedup_id, machine.settings, now_ms):
            machine.skip(entry.index)
            return
        if end_offset is not None:
            if machine.next_offset + append.record_count > end_offset:
                self._unconfirmed.has_omitted = True
                machine.skip(entry.index)
                return
            live_offset = self._live_offset(machine.next_offset)
            if live_offset + append.record_count <= end_offset:
                self._skip_offsets(live_offset)
        if self._unconfirmed.first_offset is None:
            self._unconfirmed.first_offset = machine.next_offset
        self._put_rows(entry, self._force(entry, append))

    def _force(self, entry: Entry, append: c.Append) -> tuple[c.Effect, ...]:
        """Stores the batch even if its producer's state is outdated, by applying the same entry
        with fewer and fewer checks until the machine accepts it."""
        machine = self.machine
        for attempt in (append, _unchecked(append, entry.index), _standalone(append)):
            machine.applied_index = entry.index - 1  # A refused attempt also counts as applied.
            reply, effects = apply_after_gap(machine, entry.index, entry.term, attempt)
            if effects or (isinstance(reply, c.Appended) and reply.duplicate):
                break
        return effects

    def _put_rows(self, entry: Entry, effects: Iterable[c.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, c.RecordsAppended):
                self._index.put(self._stored.engine.open_batch(), index_row(effect), entry.data)

    # --- moving over what is lost ----------------------------------------------------------------

    def _confirm_offset(self, offset: int) -> None:
        """Moves to the offset at which a surviving row begins. The batches since the previous one
        are certainly at their old offsets if they fill the space between the two."""
        batches = self._unconfirmed
        reached = self.machine.next_offset
        is_filled = reached <= offset <= self._live_offset(reached)
        if batches.first_offset is not None and (batches.has_omitted or not is_filled):
            self.guessed_offsets.append((batches.first_offset, offset))
        self._unconfirmed = _BatchesWithoutRows()
        self._skip_to(self.machine.applied_index, offset)

    def _skip_to(self, index: int, offset: int) -> None:
        """Moves to the entry `index`, after which the next offset is known to be `offset`."""
        self._skip_entries(index)
        self._skip_offsets(offset)
        if self.has_gap:
            self._knowledge = _Knowledge.OFFSET_KNOWN

    def _skip_entries(self, last_index: int) -> None:
        """Counts the entries up to `last_index` as lost, if the machine has not applied them."""
        if last_index > self.machine.applied_index:
            self.lost_entries += last_index - self.machine.applied_index
            self._knowledge = _Knowledge.OFFSET_UNKNOWN
            self.machine.skip(last_index)

    def _skip_offsets(self, offset: int) -> None:
        machine = self.machine
        if offset > machine.next_offset:
            machine.next_offset = offset
            machine.stable_offset = machine.transactions.stable_offset(offset)

    def _reach_remote_end(self) -> None:
        """Makes the offsets and sizes include the remote records, whose entries are deleted."""
        machine = self.machine
        block = self._last_remote
        if block is None:
            return
        if machine.next_offset < block.next_offset:
            self._skip_to(block.last_index, block.next_offset)
        row = self._index.last()
        end_bytes = row_start_bytes(row) + row_bytes(row) if row else 0
        machine.stored_bytes_ever = max(machine.stored_bytes_ever, block.end_bytes, end_bytes)


def _in_log_order(
    entries: Iterable[Entry], rows: Iterator[RecordRow], end_offset: int | None
) -> Iterator[_SurvivingEntry | RecordRow]:
    """Yields each entry with its row, and alone each row whose entry is lost. `end_offset` is the
    offset after the last entry, if that is known."""
    row = next(rows, None)
    for entry in entries:
        while row is not None and row.entry_index < entry.index:
            yield row
            row = next(rows, None)
        if row is not None and row.entry_index == entry.index:
            yield _SurvivingEntry(entry, row, None)
            row = next(rows, None)
        else:
            yield _SurvivingEntry(entry, None, end_offset if row is None else row.base_offset)
    if row is not None:
        yield row
        yield from rows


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
