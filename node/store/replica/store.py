"""Applies the committed entries of a partition replica, and stores their effects.

PartitionStore connects Raft to the pure state machine of node/partition:

    entry --decode--> command --PartitionMachine.apply--> reply, for the proposer
                                                          effects, which update the record index

It also tells Raft which log entries still hold records, and saves and restores checkpoints. Readers
(records.py) see new index rows once the host has written the turn's batch. Tasks that are woken
from here run only after that.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from cluster.interfaces import (
    CheckpointMeta,
    CorruptRow,
    Differences,
    EngineReader,
    Entry,
    EntryKind,
    FrozenState,
    Loading,
    LogStore,
    WriteBatch,
)
from node.base.counters import NodeCounters
from node.base.records.ingest import SCHEDULED
from node.partition.accounts.account import Cause
from node.partition.cleanup.due_trims import DueTrims
from node.partition.cleanup.holes import Hole
from node.partition.commands import (
    ADDRESSED,
    Append,
    ChangeGroup,
    Command,
    Configure,
    CorrectTime,
    DropPositions,
    Effect,
    EndRedrive,
    EndTransaction,
    FinishCopy,
    FinishImport,
    Offloaded,
    Promote,
    RecordsAppended,
    RecordsCompacted,
    Redrive,
    SetMachineVersion,
    Settings,
    StageInputs,
    Trim,
    Trimmed,
)
from node.partition.machine import PartitionMachine
from node.store.replica import codec
from node.store.replica.attention import Attention
from node.store.replica.clock import NodeTime, PartitionClock
from node.store.replica.records import PartitionRecords
from node.store.replica.remote_part import RemotePart
from node.store.replica.rows import index_row
from node.store.replica.tiered import Tiered, Tiering
from node.store.storage import keys
from node.store.storage.finished_entries import FinishedEntries
from node.store.storage.reclaim_mark import ReclaimMark
from node.store.storage.record_index import OFFSET_MAX, RecordIndex, RecordRow

_COMMAND = EntryKind.COMMAND

_CHANGES_TIME = frozenset((CorrectTime, FinishImport, FinishCopy, Promote))
# Even without an effect, these commands may reveal or remove records or queues.
_AFFECTS_CONSUMERS = frozenset(
    (
        DropPositions,
        Redrive,
        EndRedrive,
        CorrectTime,
        StageInputs,
        EndTransaction,
        ChangeGroup,
        FinishCopy,
        Promote,
    )
)


@dataclass(slots=True)
class MaintenanceScans:
    """Where the incremental scans of due_commands.py continue."""

    trims: DueTrims | None = None
    producer_buckets: Iterator[int] = field(default_factory=itertools.count)
    subscription_buckets: Iterator[int] = field(default_factory=itertools.count)


class PartitionStore(PartitionRecords):
    """One replica of a partition. It runs on the event loop only.

    Callers may read `machine`, which changes only by applying entries or restoring a checkpoint.

    - `listeners` are called after offsets or leadership have changed. They may only wake tasks.
    - `apply_listeners` are called after any entry or change of leadership, on the same terms.
    - `granters` supply the leases of the next Append to be proposed; see Append.grants.
    - `plain_offsets` are the latest that this leader has appended without a schedule or an address.
    """

    differences: Differences | None = None
    _needs_attention_as_follower = True

    # The dictionary of each store would take 1.3 KB more if a subclass exceeded 30 attributes.
    __slots__ = ("__dict__", "__weakref__", "_attention", "_counters", "group_id", "leader_term")

    def __init__(
        self,
        *,
        group_id: int,
        reader: EngineReader,
        log: LogStore,
        time: NodeTime,
        counters: NodeCounters,
        machine_version: int,
        attention: Attention,
        is_only_partition: bool = False,
        machine: PartitionMachine | None = None,
        index: RecordIndex | None = None,
        finished: FinishedEntries | None = None,
        tiering: Tiering | None = None,
    ) -> None:
        machine = machine or PartitionMachine(machine_version)
        index = index or RecordIndex(reader, group_id)
        super().__init__(machine, index, log, reader)
        self.group_id = group_id
        self.is_only_partition = is_only_partition  # of its topic
        self.listeners: list[Callable[[], None]] = []
        self.apply_listeners: list[Callable[[], None]] = []
        self._first_machine_version = machine_version  # applies to the log's first entry
        self._attention = attention
        self._counters = counters

        # Only a leader uses these.
        self.leader_term = 0  # 0 unless this replica leads
        self.clock = PartitionClock(group_id, time, counters)
        self.stamp = self.clock.stamp
        self.scans = MaintenanceScans()
        self.granters: list[Callable[[Append], Iterable[int]]] = []
        self.plain_offsets = range(0)

        # These decide which log entries can be deleted.
        self.reclaim_mark = ReclaimMark(reader, group_id)
        self._live_index = 1  # No earlier entry holds a local record.
        self._finished = finished or FinishedEntries()
        self._restored_holes: tuple[Hole, ...] = ()  # not yet added to `_finished`
        self._tiering = tiering  # None if the partition cannot offload
        self._tiered: Tiered | None = None  # None until it has offloaded

    @property
    def can_offload(self) -> bool:
        return self._tiering is not None

    @property
    def is_watched(self) -> bool:
        return bool(self.listeners)

    # --- applying entries ------------------------------------------------------------------------

    def apply(self, entries: Sequence[Entry], batch: WriteBatch) -> list[object]:
        """Applies committed entries, adds their index rows to `batch`, and returns their replies.

        The caller must stop the replica on UnknownCommand, and the node on NewerMachineVersion.
        """
        machine = self.machine
        replies = list[object]()
        wakes_readers = False
        for entry in entries:
            if entry.kind != _COMMAND:
                self._skip_raft_entry(entry)
                replies.append(None)
                continue
            command = entry.command or codec.decode(entry.data)
            entry.command = None  # It holds a copy of the batch, and the log keeps the entry.
            reply, effects = machine.apply(entry.index, entry.term, command)
            replies.append(reply)
            kind = type(command)
            if kind is not Append or not effects:
                self._finished.add(entry.index, entry.size)
            if kind in _CHANGES_TIME:
                self._follow_time_change(command)
            if effects or kind in _AFFECTS_CONSUMERS:
                wakes_readers = True
            for effect in effects:
                if type(effect) is RecordsAppended:
                    self.index.put(batch, index_row(effect))
                    if self.leader_term:
                        self._extend_plain_offsets(effect)
                else:
                    self._apply_removal(command, effect, batch)
        if not machine.is_partial and machine.queues.context.unreported:
            self._report_removals()
        self._counters.partition_changes += 1
        self._note_change()
        if wakes_readers and self.listeners:
            self._notify_listeners()
        elif self.apply_listeners:
            self._notify_applied()
        return replies

    def _skip_raft_entry(self, entry: Entry) -> None:
        """Passes over a no-op or a change of the Raft configuration."""
        self.machine.skip(entry.index)
        if is_recovery(entry, self._log.term(entry.index - 1)):
            self.machine.lost_majority()
        self._finished.add(entry.index, entry.size)

    def _extend_plain_offsets(self, appended: RecordsAppended) -> None:
        start = appended.base_offset
        end = start + appended.record_count
        if appended.features & (SCHEDULED | ADDRESSED):
            start = end
        elif start == self.plain_offsets.stop:
            start = self.plain_offsets.start
        self.plain_offsets = range(start, end)

    def _follow_time_change(self, command: Command) -> None:
        if isinstance(command, FinishImport | FinishCopy | Promote):
            self.clock.continue_from(self.machine)  # It has the times of a backup or a source now.
        if isinstance(command, CorrectTime | FinishCopy | Promote):
            self._follow_corrections()

    def _follow_corrections(self) -> None:
        """Discards what was derived from the former append times."""
        corrections = self.machine.time_corrections
        self.index.correct_times(corrections.append_time_ms if corrections else None)
        self.scans.trims = None
        self.clock.correction_applied()

    def _apply_removal(self, command: Command, effect: Effect, batch: WriteBatch) -> None:
        """Handles records that were trimmed, offloaded or compacted."""
        if type(effect) is Trimmed:
            self._apply_trim(effect, batch)
            if self.leader_term and effect.records:
                self._report_trim(command, effect.records)
        elif type(effect) is Offloaded:
            remote = self.remote or self._open_remote(is_restored=False)
            remote.added(effect.segment)
        elif type(effect) is RecordsCompacted and self.leader_term:
            self._counters.compacted_records += effect.records
            self._counters.compacted_bytes += effect.stored_bytes

    def _apply_trim(self, trimmed: Trimmed, batch: WriteBatch) -> None:
        """Deletes index rows at once. Entries stay until a durable checkpoint covers the trim,
        because a restart replays them. An unreadable row leaves rows for a later trim instead of
        failing this one: the result of a command must not depend on a replica's disk."""
        self.index.delete_below(batch, self._first_row_offset(trimmed.first_offset))
        for hole in trimmed.holes:
            self.index.delete(batch, hole.first_offset, hole.next_offset)
            if (entries := self._local_entries(hole)) is not None:
                self._finished.trimmed(*entries, hole.stored_bytes)
        if self._tiered is not None:
            self._tiered.remote.removed(trimmed.holes)
            self._tiered.continue_drops()
        if self.leader_term:
            self._counters.trimmed_records += trimmed.records

    def _first_row_offset(self, first_offset: int) -> int:
        """Returns the base offset of the row that holds `first_offset`, or a lower bound if that
        row is damaged or not yet written."""
        try:
            row = next(self.index.local_rows(first_offset), None)
        except CorruptRow:
            return 0
        if row is not None and row.base_offset <= first_offset:
            return row.base_offset
        is_in_gap = row is not None and self.machine.compacted.bits(first_offset, 1)
        return first_offset if is_in_gap or first_offset == self.machine.next_offset else 0

    # --- notifications and metrics ---------------------------------------------------------------

    def _notify_listeners(self) -> None:
        for listener in itertools.chain(self.listeners, self.apply_listeners):
            listener()

    def _notify_applied(self) -> None:
        for listener in self.apply_listeners:
            listener()

    def _note_change(self) -> None:
        if self.leader_term or self._needs_attention_as_follower:
            self._attention.note(self.group_id, self.machine, is_leader=self.leader_term > 0)

    def _report_removals(self) -> None:
        unreported = self.machine.queues.context.unreported
        if self.leader_term:
            for (subscription_id, cause), records in unreported.items():
                self._attention.on_removal(records, self.group_id, subscription_id, cause)
        unreported.clear()

    def _report_trim(self, command: object, records: int) -> None:
        """Reports records lost to a limit. A purge is reported by the node of its caller."""
        if type(command) is Append:
            self._attention.on_removal(records, self.group_id, "", Cause.LENGTH_LIMIT)
        elif type(command) is Trim and not command.is_purge:
            self._attention.on_removal(records, self.group_id, "", Cause.RETENTION)

    def count_deliveries(self) -> None:
        """Adds the queues' counts to the node's counters if this replica leads, and resets them."""
        for name, count in self.machine.queues.take_counts().items():
            if self.leader_term:
                setattr(self._counters, name, getattr(self._counters, name) + count)

    def count_delivery(self, row: RecordRow) -> None:
        """Records the latency of the first delivery of a row's records."""
        age_ms = self.clock.node_clock.wall_ms() - row.append_time_ms
        self._counters.delivery_seconds.observe(max(0, age_ms) / 1000)

    # --- leading ---------------------------------------------------------------------------------

    def leadership_changed(self, *, term: int, is_leader: bool) -> None:
        if is_leader:
            self._counters.elections_won += 1
        else:
            self._counters.elections_lost += 1
        self.set_leader_term(term if is_leader else 0)

    def set_leader_term(self, term: int) -> None:
        """Begins to lead in a term, or stops with 0."""
        self._counters.partition_changes += 1
        self.count_deliveries()
        if term:
            self.clock.start(self.machine)
        else:
            self.clock.stop()
        self.leader_term = term
        self.plain_offsets = range(0)
        self._note_change()
        self._notify_listeners()

    def confirmed_ms(self) -> int:
        """Returns the wall time by which records may be deleted for their age. Raises NotLeader."""
        return self.clock.confirmed_ms(self.machine)

    def due_machine_version(self, version: int) -> SetMachineVersion | None:
        """Returns a command to raise the machine to `version`, unless it is there already."""
        is_due = version > self.machine.machine_version
        return SetMachineVersion(self.stamp(), version) if is_due else None

    def due_configure(self, settings: Settings) -> Configure | None:
        """Returns a command to apply the topic's settings, if they are newer and differ."""
        return Configure(self.stamp(), settings) if self.lacks_settings(settings) else None

    def lacks_settings(self, settings: Settings) -> bool:
        known = self.machine.settings
        version = settings.version
        return version > known.version and settings != replace(known, version=version)

    def grants(self, append: Append) -> tuple[int, ...]:
        """Returns the leases to add to the next proposed append, for consumers that are waiting."""
        grants: list[int] = []
        for granter in self.granters:
            grants += granter(append)
        return tuple(grants)

    # --- checkpoints (see cluster.interfaces.Machine) --------------------------------------------

    def freeze(self) -> FrozenState:
        frozen = self.machine.freeze()
        frozen.live_index = self.live_index()
        return frozen if self._tiered is None else self._tiered.freeze(frozen)

    def mark_all_changed(self) -> None:
        self.machine.mark_all_changed()

    def row_range(self) -> tuple[bytes, bytes]:
        prefix = keys.group_key(self.group_id, keys.RECORD)
        return prefix, keys.prefix_end(prefix)

    def restore(self, meta: CheckpointMeta | None, segments: Iterable[tuple[bytes, bytes]]) -> None:
        """Loads a checkpoint. Index rows of later entries may already exist. Those entries were
        committed, so applying them writes the same rows again."""
        if meta is None:
            self._adopt(None, PartitionMachine(self._first_machine_version))
        else:
            self._adopt(meta, PartitionMachine.restored(meta.index, segments))

    def load(self, meta: CheckpointMeta, segments: Iterable[tuple[bytes, bytes]]) -> Loading:
        for machine in PartitionMachine.restoring(meta.index, segments):
            yield None if machine is None else partial(self._adopt, meta, machine)

    def _adopt(self, meta: CheckpointMeta | None, machine: PartitionMachine) -> None:
        """Replaces the machine with a restored one, and resets all that was derived from it."""
        self.machine = machine
        if meta is None:
            self._finished = FinishedEntries()
        else:
            self._live_index = meta.live_index
            last = min(meta.index, self._log.last_index)  # A catch-up copies only records.
            self._finished = FinishedEntries(range(self._log.first_index, last + 1))
        former = self.remote
        if former is not None:
            former.close()
            self.remote = None
            self.index.remote = None
            self._tiered = None
        if machine.remote.end_offset:
            remote = self._open_remote(is_restored=True)
            remote.held = former.held if former else {}
        self._restored_holes = tuple(self.machine.holes)
        self._follow_corrections()
        self._note_change()
        self._notify_listeners()

    def _open_remote(self, *, is_restored: bool) -> RemotePart:
        assert self._tiering is not None, f"group {self.group_id} cannot have remote records"
        self._tiered = Tiered(self._tiering, self.machine, self.index, is_restored=is_restored)
        self.remote = self._tiered.remote
        self.index.remote = self.remote
        return self._tiered.remote

    def delete_stale_rows(self, batch: WriteBatch) -> None:
        self.index.note_copied_rows()
        if self._tiered is not None:
            self._tiered.delete_stale_rows(batch)
        for hole in self.machine.holes:
            self.index.delete(batch, hole.first_offset, hole.next_offset)
        self.index.delete(batch, self.machine.next_offset, OFFSET_MAX)

    # --- deleting log entries (see cluster.interfaces.Machine) -----------------------------------

    def live_index(self) -> int:
        """Returns a lower bound for the index of the first entry that holds a local record."""
        machine = self.machine
        if machine.first_offset == machine.next_offset:
            self._live_index = machine.applied_index + 1
            return self._live_index
        # If the row is not yet written or is unreadable, the previous bound is still valid.
        self._live_index = max(self._live_index, machine.remote.last_index + 1)
        with contextlib.suppress(CorruptRow):
            first_offset = machine.live_offset(machine.remote.end_offset)
            row = self.index.find(first_offset)
            if row is not None and row.base_offset <= first_offset:
                self._live_index = row.entry_index
        return self._live_index

    def history(self, reader: EngineReader, above: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields the reader's local rows of untrimmed records whose entry index is above `above`.
        They include those that have been offloaded since the reader's checkpoint."""
        if self._tiered is not None:
            above = max(above, self._tiered.live_index(reader) - 1)
        if (first := self._first_row_above(reader, above)) is None:
            return
        for row in self._surviving_rows(self.index.local_rows, first.base_offset, reader):
            yield row.entry_index, *self.index.stored(row, reader)

    def finished_bytes(self, below: int) -> int:
        self._finish_restored_holes()
        return self._finished.bytes_below(below) + self._compacted_tail_bytes(below)

    def _compacted_tail_bytes(self, below: int) -> int:
        """Estimates what compaction can reclaim once a checkpoint has shortened the Raft tail."""
        mark = self.reclaim_mark
        if not self._log.first_index <= mark.blocked_index < below:
            return 0
        _, removed_bytes = self.machine.compacted.above(mark.offset)
        return min(removed_bytes, self._log.bytes_between(mark.blocked_index, below - 1))

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        self._finish_restored_holes()
        if self._tiered is not None:
            self._tiered.after_checkpoint()
        if unknown := self._finished.unknown:
            with contextlib.suppress(CorruptRow):  # Some entries then stay until they are trimmed.
                rows = self.history(self._reader, unknown.start - 1)
                self._finished.find(entry_index for entry_index, _, _ in rows)
        return self._finished.take(below, count_max)

    def _finish_restored_holes(self) -> None:
        """Schedules the entries of restored holes for deletion. They may still be in the log, if
        the process died before deleting them or the replica was behind."""
        holes = self._restored_holes
        self._restored_holes = ()
        ranges = filter(None, map(self._local_entries, holes))
        self._finished.restored(list(ranges), self._log.bytes_between)

    def _local_entries(self, hole: Hole) -> tuple[int, int] | None:
        """Returns the first and last index of a hole's entries, without the offloaded ones. Those
        lie below `live_index`, and are deleted in any case."""
        first_index = max(hole.first_index, self.machine.remote.last_index + 1)
        is_local = hole.next_offset > self.machine.remote.end_offset
        return (first_index, hole.last_index) if is_local else None


def is_recovery(entry: Entry, previous_term: int) -> bool:
    """Returns whether a forced recovery wrote the entry: it begins a term with a configuration."""
    return entry.kind == EntryKind.CONFIGURATION and entry.term > previous_term
