"""Decides which log entries of a partition replica can be deleted.

All entries below the *live index* can. Above it, the *finished* ones can: those that hold no live
record (storage/finished_entries.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from cluster.interfaces import CheckpointMeta, CorruptRow, Entry, LogStore
from node.partition.cleanup.holes import Hole
from node.partition.machine import PartitionMachine
from node.store.storage.finished_entries import FinishedEntries
from node.store.storage.reclaim_mark import ReclaimMark
from node.store.storage.record_index import RecordIndex

History = Iterable[tuple[int, bytes, bytes]]  # see cluster.interfaces.Machine.history


class LogReclaimer:
    """Tracks the live index and the finished entries. `machine` is the replica's current one."""

    def __init__(self, log: LogStore, index: RecordIndex, mark: ReclaimMark) -> None:
        self._log = log
        self._index = index
        self._mark = mark
        self._live_index = 1  # No earlier entry holds a local record.
        self._finished = FinishedEntries()
        self._restored_holes: tuple[Hole, ...] = ()  # not yet added to `_finished`

    def restore(self, meta: CheckpointMeta | None, machine: PartitionMachine) -> None:
        """Starts again from a checkpoint, or from the initial state."""
        self._restored_holes = tuple(machine.holes)
        if meta is None:
            self.forget_finished()
        else:
            self._live_index = meta.live_index
            last = min(meta.index, self._log.last_index)  # A catch-up copies only records.
            self._finished = FinishedEntries(range(self._log.first_index, last + 1))

    def forget_finished(self) -> None:
        self._finished = FinishedEntries()

    def applied_without_records(self, entry: Entry) -> None:
        self._finished.add(entry.index, entry.size)

    def trimmed(self, machine: PartitionMachine, holes: Iterable[Hole]) -> None:
        for hole in holes:
            if (entries := _local_entries(machine, hole)) is not None:
                self._finished.trimmed(*entries, hole.stored_bytes)

    def live_index(self, machine: PartitionMachine) -> int:
        """Returns a lower bound for the index of the first entry that holds a local record."""
        if machine.first_offset == machine.next_offset:
            self._live_index = machine.applied_index + 1
            return self._live_index
        # If the row is not yet written or is unreadable, the previous bound is still valid.
        self._live_index = max(self._live_index, machine.remote.last_index + 1)
        with suppress(CorruptRow):
            first_offset = machine.live_offset(machine.remote.end_offset)
            row = self._index.find(first_offset)
            if row is not None and row.base_offset <= first_offset:
                self._live_index = row.entry_index
        return self._live_index

    def finished_bytes(self, machine: PartitionMachine, below: int) -> int:
        self._finish_restored_holes(machine)
        return self._finished.bytes_below(below) + self._compacted_tail_bytes(machine, below)

    def take_finished(
        self,
        machine: PartitionMachine,
        history_above: Callable[[int], History],
        below: int,
        count_max: int,
    ) -> list[tuple[int, int, int]]:
        """Returns ranges to delete. `history_above` finds those from before a restart."""
        self._finish_restored_holes(machine)
        if unknown := self._finished.unknown:
            with suppress(CorruptRow):  # Some entries then stay until they are trimmed.
                rows = history_above(unknown.start - 1)
                self._finished.find(entry_index for entry_index, _, _ in rows)
        return self._finished.take(below, count_max)

    def _compacted_tail_bytes(self, machine: PartitionMachine, below: int) -> int:
        """Estimates what compaction can reclaim once a checkpoint has shortened the Raft tail."""
        mark = self._mark
        if not self._log.first_index <= mark.blocked_index < below:
            return 0
        _, removed_bytes = machine.compacted.above(mark.offset)
        return min(removed_bytes, self._log.bytes_between(mark.blocked_index, below - 1))

    def _finish_restored_holes(self, machine: PartitionMachine) -> None:
        """Schedules the entries of restored holes for deletion. They may still be in the log, if
        the process died before deleting them or the replica was behind."""
        holes, self._restored_holes = self._restored_holes, ()
        ranges = [entries for hole in holes if (entries := _local_entries(machine, hole))]
        self._finished.restored(ranges, self._log.bytes_between)


def _local_entries(machine: PartitionMachine, hole: Hole) -> tuple[int, int] | None:
    """Returns the first and last index of a hole's entries, without the offloaded ones. Those lie
    below the live index, and are deleted in any case."""
    first_index = max(hole.first_index, machine.remote.last_index + 1)
    is_local = hole.next_offset > machine.remote.end_offset
    return (first_index, hole.last_index) if is_local else None
