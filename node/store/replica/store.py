"""Applies the committed entries of a partition replica, and stores their effects.

PartitionStore connects Raft to the pure state machine of node/partition:

    entry --decode--> command --PartitionMachine.apply--> reply, for the proposer
                                                          effects, which update the record index

It also saves and restores checkpoints. Readers (records.py) see new index rows once the host has
written the turn's batch. Tasks that are woken from here run only after that.

The store passes on what it applies: reclaiming.py decides which log entries can be deleted,
tiered.py follows the offloaded records, and reports.py updates the node's counters.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from cluster import features
from cluster.interfaces import (
    CheckpointMeta,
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
from node.partition.cleanup.due_trims import DueTrims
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
    Redrive,
    SetMachineVersion,
    Settings,
    StageInputs,
    Stamp,
    Trimmed,
)
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.store.replica import codec
from node.store.replica.attention import Attention
from node.store.replica.clock import NodeTime, PartitionClock
from node.store.replica.leader_state import Granters
from node.store.replica.reclaiming import LogReclaimer
from node.store.replica.records import PartitionRecords
from node.store.replica.remote_part import RemotePart
from node.store.replica.reports import LeaderReports
from node.store.replica.rows import index_row
from node.store.replica.stored_segments import StoredSegments, without_failures
from node.store.replica.tiered import Tiered, Tiering
from node.store.storage import keys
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
    - `plain_offsets` are the latest that this leader has appended without a schedule or an address.
    """

    differences: Differences | None = None
    segments: StoredSegments | None = None  # If set before a restore, some state stays on disk.
    _has_own_log = True  # An instance of a shared group has none.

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
        self._reports = LeaderReports(group_id, counters, attention)
        self._must_wake_readers = False  # at the next `_announce`

        # Only a leader uses these.
        self.leader_term = 0  # 0 unless this replica leads
        self.clock = PartitionClock(group_id, time, counters)
        self.stamp = self.clock.stamp
        self.scans = MaintenanceScans()
        self.granters = Granters()
        self.plain_offsets = range(0)

        self._tiering = tiering  # None if the partition cannot offload
        self._tiered: Tiered | None = None  # None until it has offloaded

    @cached_property
    def reclaim_mark(self) -> ReclaimMark:
        return ReclaimMark(self._reader, self.group_id)

    @cached_property
    def _reclaimer(self) -> LogReclaimer:
        """It is created on demand, because the many instances never need one."""
        return LogReclaimer(self._log, self.index, self.reclaim_mark)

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
        replies = list[object]()
        for entry in entries:
            if entry.kind != _COMMAND:
                self._skip_raft_entry(entry)
                replies.append(None)
                continue
            command = entry.command or codec.decode(entry.data)
            entry.command = None  # It holds a copy of the batch, and the log keeps the entry.
            reply, effects = self._apply_command(entry.index, entry.term, command, batch)
            replies.append(reply)
            if type(command) is not Append or not effects:
                self._reclaimer.applied_without_records(entry)
        self._announce()
        return replies

    def _apply_command(
        self, index: int, term: int, command: Command, batch: WriteBatch, stored: object = None
    ) -> tuple[object, Sequence[Effect]]:
        """Returns the machine's reply and effects. `stored` goes to the index with a new row."""
        reply, effects = self.machine.apply(index, term, command)
        kind = type(command)
        if kind in _CHANGES_TIME:
            self._follow_time_change(command)
        if effects or kind in _AFFECTS_CONSUMERS:
            self._must_wake_readers = True
        for effect in effects:
            if type(effect) is not RecordsAppended:
                self._apply_removal(command, effect, batch)
                continue
            self.index.put(batch, index_row(effect), stored)
            if self.leader_term:
                start = effect.base_offset
                end = start + effect.record_count
                if effect.features & (SCHEDULED | ADDRESSED):
                    start = end
                elif start == self.plain_offsets.stop:
                    start = self.plain_offsets.start
                self.plain_offsets = range(start, end)
        return reply, effects

    def _announce(self) -> None:
        """Tells the rest of the node that the replica's state or leadership has changed."""
        machine = self.machine
        is_leader = self.leader_term > 0
        if not machine.is_partial and machine.queues.context.unreported:
            self._reports.take_queue_removals(machine, is_leader=is_leader)
        self._counters.partition_changes += 1
        # The id of an instance that follows may already belong to the moved topic's new replica.
        if is_leader or self._has_own_log:
            self._attention.note(self.group_id, machine, is_leader=is_leader)
        if self._must_wake_readers:
            self._must_wake_readers = False
            for listener in self.listeners:
                listener()
        for listener in self.apply_listeners:
            listener()

    def _skip_raft_entry(self, entry: Entry) -> None:
        """Passes over a no-op or a change of the Raft configuration."""
        self.machine.skip(entry.index)
        if is_recovery(entry, self._log.term(entry.index - 1)):
            self.machine.lost_majority()
        self._reclaimer.applied_without_records(entry)

    def _follow_time_change(self, command: Command) -> None:
        if isinstance(command, FinishImport | FinishCopy | Promote):
            self.clock.continue_from(self.machine)  # It has the times of a backup or a source now.
            self._attach_segments()
        if isinstance(command, CorrectTime | FinishCopy | Promote):
            self._follow_corrections()

    def _attach_segments(self) -> None:
        self.machine.queues.context.segments = self.segments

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
        elif type(effect) is Offloaded:
            remote = self.remote or self._open_remote(is_restored=False)
            remote.added(effect.segment)
        if self.leader_term:
            self._reports.removal(command, effect)

    def _apply_trim(self, trimmed: Trimmed, batch: WriteBatch) -> None:
        """Deletes index rows at once. Entries stay until a durable checkpoint covers the trim,
        because a restart replays them. An unreadable row leaves rows for a later trim instead of
        failing this one: the result of a command must not depend on a replica's disk."""
        self.index.delete_below(batch, self._first_row_offset(trimmed.first_offset))
        for hole in trimmed.holes:
            self.index.delete(batch, hole.first_offset, hole.next_offset)
        if self._has_own_log:
            self._reclaimer.trimmed(self.machine, trimmed.holes)
        if self._tiered is not None:
            self._tiered.trimmed(trimmed.holes)

    def count_deliveries(self) -> None:
        """Adds the queues' counts to the node's counters if this replica leads, and resets them."""
        self._reports.take_queue_counts(self.machine, is_leader=self.leader_term > 0)

    def count_delivery(self, row: RecordRow) -> None:
        """Records the latency of the first delivery of a row's records."""
        age_ms = self.clock.node_clock.wall_ms() - row.append_time_ms
        self._counters.delivery_seconds.observe(max(0, age_ms) / 1000)

    def due_upgrade(self) -> bytes | None:
        """Returns the command that raises an old partition to SERVED_VERSION_MIN. A mirror's copy
        keeps its version, because it must apply each command as its source did."""
        machine = self.machine
        version = features.SERVED_VERSION_MIN
        if machine.machine_version >= version or machine.mirror.role == Role.COPY:
            return None
        # The leader's clock is not running yet, so the command leaves the times as they are.
        stamp = Stamp(machine.log_time_ms, machine.wall_time_ms)
        return codec.encode(SetMachineVersion(stamp, version))

    def leadership_changed(self, *, term: int, is_leader: bool) -> None:
        if is_leader:
            self._counters.elections_won += 1
        else:
            self._counters.elections_lost += 1
        self.set_leader_term(term if is_leader else 0)

    def set_leader_term(self, term: int) -> None:
        """Begins to lead in a term, or stops with 0."""
        self.count_deliveries()
        if term:
            self.clock.start(self.machine)
        else:
            self.clock.stop()
        self.leader_term = term
        self.plain_offsets = range(0)
        self._must_wake_readers = True
        self._announce()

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
            self._adopt(meta, PartitionMachine.restored(meta.index, self._to_restore(segments)))

    def load(self, meta: CheckpointMeta, segments: Iterable[tuple[bytes, bytes]]) -> Loading:
        for machine in PartitionMachine.restoring(meta.index, self._to_restore(segments)):
            yield None if machine is None else partial(self._adopt, meta, machine)

    def _to_restore(self, segments: Iterable[tuple[bytes, bytes]]) -> Iterable[tuple[bytes, bytes]]:
        return segments if self.segments is None else without_failures(segments)

    def _adopt(self, meta: CheckpointMeta | None, machine: PartitionMachine) -> None:
        """Replaces the machine with a restored one, and resets all that was derived from it."""
        self.machine = machine
        self._attach_segments()
        self._reclaimer.restore(meta, machine)
        former = self.remote
        if former is not None:
            former.close()
            self.remote = None
            self.index.remote = None
            self._tiered = None
        if machine.remote.end_offset:
            self._open_remote(is_restored=True).inherit_holds(former)
        self._follow_corrections()
        self._must_wake_readers = True
        self._announce()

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
        return self._reclaimer.live_index(self.machine)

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
        return self._reclaimer.finished_bytes(self.machine, below)

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        if self._tiered is not None:
            self._tiered.after_checkpoint()
        history_above = partial(self.history, self._reader)
        return self._reclaimer.take_finished(self.machine, history_above, below, count_max)


def is_recovery(entry: Entry, previous_term: int) -> bool:
    """Returns whether a forced recovery wrote the entry: it begins a term with a configuration."""
    return entry.kind == EntryKind.CONFIGURATION and entry.term > previous_term
