"""Applies MAXLEN and MINID."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from node.partition.accounts.account import Cause
from node.partition.commands import Effect
from node.partition.partition import Partition
from node.partition.redis_groups import references
from node.partition.redis_streams import removal
from node.partition.redis_streams.ids import RefPolicy, unpack_id
from node.v1.entries_pb2 import EntryChange, EntryTrim


class Trimmer:
    """Applies the trims of one command, which has stored `new_ids` after `old_last_id`.

    Consecutive trims of a prefix are merged, because each costs a range deletion in the index.
    """

    def __init__(
        self, machine: Partition, change: EntryChange, old_last_id: int, new_ids: Sequence[int] = ()
    ) -> None:
        self._machine = machine
        self._needed_from = references.needed_from(change)
        self._old_last_id = old_last_id
        self._new_ids = new_ids
        self._base_offset = machine.next_offset - len(new_ids)
        self._first = machine.first_offset  # All records below it are due for removal.
        self._effects: list[Effect] = []
        self._cause = Cause.LENGTH_LIMIT  # Merged trims count under that of the last.

    def trim(self, trim: EntryTrim, new_count: int = 0) -> None:
        """Trims the stream as it was after the first `new_count` of the new records."""
        machine, policy = self._machine, trim.policy
        end = min(self._base_offset + new_count, machine.stable_offset)
        is_by_length = trim.HasField("length_max")
        self._cause = Cause.LENGTH_LIMIT if is_by_length else Cause.RETENTION
        if is_by_length:
            offset = removal.offset_keeping(machine, trim.length_max, end)
        else:
            offset = min(self._offset_of(trim), end)
        if policy == RefPolicy.ACKED:
            self._flush()
            count = machine.count_records(0, offset)
            bound = min(removal.limited(machine, self._first, end, trim.limit), self._needed_from)
            ranges = removal.acknowledged_ranges(
                machine, bound if is_by_length else min(bound, offset), count
            )
            self._effects += removal.remove_ranges(machine, ranges, self._cause)
        elif policy == RefPolicy.DROP:  # Redis does not round these, but it limits them by blocks.
            self._flush()
            offset = min(offset, removal.limited(machine, self._first, end, trim.limit))
            self._drop_references(offset)
            self._first = max(self._first, offset)
        else:
            if trim.is_approximate:
                offset = removal.block_start(machine, offset, end)
            self._first = max(
                self._first, removal.limited(machine, self._first, offset, trim.limit)
            )

    def finish(self) -> tuple[Effect, ...]:
        self._flush()
        return tuple(self._effects)

    def _offset_of(self, trim: EntryTrim) -> int:
        id_min = unpack_id(trim.id_min)
        if id_min <= self._old_last_id:
            return trim.offset
        return self._base_offset + bisect_left(self._new_ids, id_min)

    def _drop_references(self, end: int) -> None:
        """Entries that were deleted earlier stay pending, as they do in Redis."""
        runs = list(removal.removable_runs(self._machine, [(self._first, end)]))
        references.drop_references(self._machine, runs, self._cause)

    def _flush(self) -> None:
        if self._first > self._machine.first_offset:
            self._effects += removal.remove_ranges(self._machine, [(0, self._first)], self._cause)
