"""Removes entries from a Redis stream, for XDEL, XTRIM and the trimming options of XADD.

A removed prefix becomes a trim, and any other entry joins the set of compacted offsets, which all
readers and queues already skip. A record that is about to be moved as a dead letter stays.

A RefPolicy decides about entries that a consumer group has not acknowledged: KEEP leaves them in
its pending list, DROP removes them there too, and ACKED does not remove them at all. ACKED also
spares the offsets from `needed_from` on, which other kinds of subscription have yet to read.

A *trim point* is the offset below which a trim removes. Approximate trims and LIMIT work in whole
*blocks* of BLOCK_OFFSETS offsets.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from node.partition import trimming
from node.partition.accounts.account import Cause
from node.partition.accounts.removals import Deletion
from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.partition.commands import UNSTAMPED, Effect, EntriesDeleted, Trim
from node.partition.offset_bits import SettledOffsets, inclusive_ranges, lowest, range_bits
from node.partition.partition import Partition
from node.partition.queues import dead_letter_steps, withdrawals
from node.partition.redis_groups import references
from node.partition.redis_streams.ids import BLOCK_OFFSETS, DeleteOutcome, RefPolicy, unpack_id
from node.partition.redis_streams.lengths import counter_of_change
from node.v1.entries_pb2 import EntryChange, EntryTrim

Range = tuple[int, int]  # the first and the end offset

SPARED_CHUNKS_MAX = 4  # A trim with ACKED ends after so many chunks that have pending entries.
_STEP_OFFSETS = 1 << 16  # bounds the size of one bitmap


def delete_entries(
    machine: Partition,
    entries: Iterable[tuple[int, int]],
    policy: RefPolicy = RefPolicy.KEEP,
    needed_from: int = references.NOT_NEEDED,
) -> tuple[list[DeleteOutcome], tuple[Effect, ...]]:
    """Deletes entries that are given by offset and id. An id without a record has the offset -1."""
    outcomes = []
    queues = machine.queues
    table = machine.entries
    in_transit = _offsets_in_transit(machine)
    deleted = dict[int, None]()
    for offset, entry_id in entries:
        is_stored = 0 <= offset < machine.stable_offset and machine.live_offset(offset) == offset
        if policy is RefPolicy.DROP:
            references.drop_id(queues, entry_id, machine.wall_time_ms)
        stored_at = offset if is_stored else None
        if (offset >= 0 and in_transit.holds_all(offset, 1)) or (
            policy is RefPolicy.ACKED
            and references.is_referenced(queues, stored_at, entry_id, needed_from)
        ):
            outcomes.append(DeleteOutcome.REFERENCED)
        elif not is_stored or offset in deleted:
            outcomes.append(DeleteOutcome.NOT_FOUND)
        else:
            outcomes.append(DeleteOutcome.DELETED)
            deleted[offset] = None
            table.max_deleted_id = max(table.max_deleted_id, entry_id)
    ranges = [(n, n + 1) for n in sorted(deleted)]
    return outcomes, remove_ranges(machine, ranges, Cause.CANCELLATION)


def block_start(machine: Partition, offset: int, end: int) -> int:
    """Rounds a trim point down, unless no record of its block and below `end` would be left."""
    start = offset - offset % BLOCK_OFFSETS
    return offset if machine.live_offset(offset) >= min(end, start + BLOCK_OFFSETS) else start


def within_limit(machine: Partition, first: int, offset: int, limit: int) -> int:
    """Lowers a trim point by whole blocks, until at most `limit` records from `first` on go."""
    if not limit or machine.count_records(first, offset) <= limit:
        return offset
    starts = range(first - first % BLOCK_OFFSETS, offset, BLOCK_OFFSETS)

    def exceeds_limit(start: int) -> bool:
        return machine.count_records(first, start) > limit

    first_exceeding = bisect_left(starts, True, key=exceeds_limit)
    return starts[first_exceeding - 1]


def acknowledged_ranges(
    machine: Partition, end: int, count_max: int, hidden: SettledOffsets
) -> list[Range]:
    """Returns the oldest ranges below `end` that no queue needs, with `count_max` records that are
    not `hidden`."""
    end = min([end, *(queue.cursor for queue in machine.queues)])
    ranges: list[Range] = []
    at = machine.live_offset(0)
    spared_chunks = 0
    while at < end and count_max > 0 and spared_chunks < SPARED_CHUNKS_MAX:
        count = min(CHUNK_OFFSETS, end - at)
        stored = machine.stored_bits(at, count)
        spared = stored & references.referenced_bits(machine.queues, at, count)
        bits = stored ^ spared
        counted = lowest(hidden.unsettled(at, bits), count_max)
        count_max -= counted.bit_count()
        if not count_max:
            bits &= range_bits(0, counted.bit_length())
        if bits:
            ranges += ((first, last + 1) for first, last in inclusive_ranges(at, bits))
        if spared:
            spared_chunks += 1
        at = machine.live_offset(at + count)
    return ranges


def remove_ranges(machine: Partition, ranges: Sequence[Range], cause: Cause) -> tuple[Effect, ...]:
    """Removes the records in sorted ranges of stable offsets. They stay in the pending lists."""
    if not ranges:
        return ()
    prefix_end = machine.live_offset(0)
    for first, end in ranges:
        if first > prefix_end:
            break
        prefix_end = max(prefix_end, machine.live_offset(end))
    effects: tuple[Effect, ...] = ()
    if prefix_end > machine.live_offset(0):
        _, effects = trimming.trim(machine, Trim(UNSTAMPED, prefix_end, is_purge=True), cause)
    deleted = list(removable_ranges(machine, ranges))  # These lie beyond the trimmed prefix.
    if not deleted:
        return effects
    _, deleted_end = deleted[-1]
    deletion = Deletion(machine, deleted_end, machine.queues)
    # The index has the exact sizes, but the machine cannot read it.
    record_bytes = machine.stored_bytes_ever // machine.next_offset
    for first, end in deleted:
        machine.compacted.add_range(first, end, record_bytes * (end - first))
    for queue in machine.queues:
        withdrawals.remove_deleted(queue, deleted)
    deletion.count(cause, deleted)
    for queue in machine.queues:
        dead_letter_steps.remove_kept_within(queue, deleted, cause, machine.wall_time_ms)
    return (*effects, EntriesDeleted())


def removable_ranges(machine: Partition, ranges: Sequence[Range]) -> Iterator[Range]:
    """Yields the parts of the ranges that are stored, except dead letters that are in transit."""
    in_transit = _offsets_in_transit(machine)
    for first, end in ranges:
        while (first := machine.live_offset(first)) < end:
            stop = min(end, first + _STEP_OFFSETS)
            bits = in_transit.unsettled(first, machine.stored_bits(first, stop - first))
            yield from ((start, last + 1) for start, last in inclusive_ranges(first, bits))
            first = stop


def _offsets_in_transit(machine: Partition) -> SettledOffsets:
    """Returns the offsets of the records that are being moved as dead letters."""
    in_transit = machine.queues.dead_letter_offsets(machine.machine_version)
    if letters := machine.redrives.departing:
        in_transit.add(letters.base_offset, letters.bits)
    return in_transit


class Trimmer:
    """Applies MAXLEN and MINID for one command, which has stored `new_ids` after `old_last_id`.

    Consecutive trims of a prefix are merged, because each costs a range deletion in the index.
    """

    def __init__(
        self, machine: Partition, change: EntryChange, old_last_id: int, new_ids: Sequence[int] = ()
    ) -> None:
        self._machine = machine
        self._counter = counter_of_change(machine, change)
        self._needed_from = references.needed_from(change)
        self._old_last_id = old_last_id
        self._new_ids = new_ids
        self._base_offset = machine.next_offset - len(new_ids)
        self._trim_point = machine.first_offset  # All records below it are due for removal.
        self._effects: list[Effect] = []
        self._cause = Cause.LENGTH_LIMIT  # Merged trims count under that of the last.

    def trim(self, trim: EntryTrim, new_count: int = 0) -> None:
        """Trims the stream as it was after the first `new_count` of the new records."""
        machine = self._machine
        policy = trim.policy
        end = min(self._base_offset + new_count, machine.stable_offset)
        is_by_length = trim.HasField("length_max")
        self._cause = Cause.LENGTH_LIMIT if is_by_length else Cause.RETENTION
        if is_by_length:
            offset = self._counter.offset_keeping(trim.length_max, end)
        else:
            offset = min(self._offset_of(trim), end)
        if policy == RefPolicy.ACKED:
            self._flush()
            count = self._counter.count(offset)
            search_end = min(
                within_limit(machine, self._trim_point, end, trim.limit), self._needed_from
            )
            if not is_by_length:  # Only MAXLEN removes newer entries in place of the spared ones.
                search_end = min(search_end, offset)
            ranges = acknowledged_ranges(machine, search_end, count, self._counter.hidden)
            self._effects += remove_ranges(machine, ranges, self._cause)
        elif policy == RefPolicy.DROP:  # Redis does not round these, but it limits them by blocks.
            self._flush()
            offset = min(offset, within_limit(machine, self._trim_point, end, trim.limit))
            self._drop_references(offset)
            self._trim_point = max(self._trim_point, offset)
        else:
            if trim.is_approximate:
                offset = block_start(machine, offset, end)
            self._trim_point = max(
                self._trim_point, within_limit(machine, self._trim_point, offset, trim.limit)
            )

    def length(self) -> int:
        return self._counter.count(self._machine.stable_offset)

    def finish(self) -> tuple[Effect, ...]:
        self._flush()
        return tuple(self._effects)

    def _offset_of(self, trim: EntryTrim) -> int:
        """Returns the offset for MINID. The leader has looked it up, except among the new ids."""
        id_min = unpack_id(trim.id_min)
        if id_min <= self._old_last_id:
            return trim.offset
        return self._base_offset + bisect_left(self._new_ids, id_min)

    def _drop_references(self, end: int) -> None:
        """Removes the trimmed entries from the pending lists. Those that were deleted earlier stay
        pending, as they do in Redis."""
        ranges = list(removable_ranges(self._machine, [(self._trim_point, end)]))
        references.drop_references(self._machine, ranges, self._cause)

    def _flush(self) -> None:
        """Removes the prefix that the merged trims have selected."""
        if self._trim_point > self._machine.first_offset:
            self._effects += remove_ranges(self._machine, [(0, self._trim_point)], self._cause)
