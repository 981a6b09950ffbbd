"""Undoes what an aborted transaction has done to a stream's ids, counter and idempotence window."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from functools import cached_property, partial

from cluster import features
from node.partition.commands import Append
from node.partition.partition import Partition
from node.partition.transactions import Key, OpenTransaction


class OtherTransactions:
    """The open transactions of a Redis stream, other than the `own` one of an XADD.

    An XADD must not be answered as a repeat, or as having too low an id, because of an entry that
    may still be aborted. A client takes both answers to mean that its entry is stored.
    """

    def __init__(self, machine: Partition, own: Key | None) -> None:
        self._machine = machine
        self._own = own
        table = machine.entries
        # No abort frees the ids up to this one, unless it also undoes the command.
        self.taken_id = max(table.decided_id, table.undecided.get(own, 0) if own else 0)

    def hold(self, offset: int) -> bool:
        """Returns whether one of these transactions has written the record."""
        if offset < self._machine.stable_offset or not undoes_aborts(self._machine):
            return False
        return _is_within(self._ranges, offset)

    @cached_property
    def _ranges(self) -> list[tuple[int, int, int]]:
        writing = self._machine.transactions.writing
        return sorted(span for key in writing if key != self._own for span in writing[key].ranges())


def _is_within(ranges: Sequence[tuple[int, int, int]], offset: int) -> bool:
    """Returns whether the offset is in one of the sorted (first, end, bytes) ranges."""
    index = bisect_right(ranges, offset, key=lambda span: span[0])
    if index == 0:
        return False
    _, end, _ = ranges[index - 1]
    return offset < end


def note_ids(machine: Partition, append: Append, decided_id: int) -> None:
    """Notes whether an abort can free the ids of a stored append. `decided_id` is the value of
    `EntryTable.decided_id` before that append."""
    ref = append.transaction
    if ref is None or append.commits:
        machine.entries.note_decided()
    elif undoes_aborts(machine):
        machine.entries.note_undecided((ref.producer_id, ref.number), decided_id)


def end_entries(machine: Partition, ended: OpenTransaction, *, is_committed: bool) -> None:
    """Ends a transaction with records. An abort leaves nothing that would refuse its retry."""
    table = machine.entries
    first_offset = ended.first_offset or 0
    table.end_transaction((ended.ref.producer_id, ended.ref.number), is_committed=is_committed)
    if not is_committed and undoes_aborts(machine):
        table.added_shift -= ended.records
        if first_offset < table.added_end:
            ranges = list(ended.ranges())
            machine.idempotence.forget_aborted(first_offset, partial(_is_within, ranges))


def forget_earlier_aborts(machine: Partition) -> None:
    """Forgets the aborted messages that an older version has kept in the idempotence window."""
    machine.idempotence.forget_aborted(0, lambda offset: machine.compacted.bits(offset, 1))


def entries_added(machine: Partition) -> int:
    """Returns how many entries have ever become visible, as XSETID may have corrected it."""
    end = machine.stable_offset
    shift = machine.entries.added_shift
    if end < machine.next_offset and undoes_aborts(machine):
        # The shift already allows for the aborted records among the hidden ones.
        end = machine.next_offset - machine.count_records(end, machine.next_offset)
    return end + shift


def undoes_aborts(machine: Partition) -> bool:
    return machine.machine_version >= features.UNDONE_ENTRIES
