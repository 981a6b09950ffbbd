"""Applies the commands that remove records from the disks: trims, compaction and offloads.

A trim removes a prefix of the partition, and *holes*: ranges of batches between records that stay.
Compaction removes single records. An offload leaves records only in the object store. Each function
returns the command's reply, and the effects that the store must carry out.
"""

from __future__ import annotations

from cluster import features
from node.partition import commands as c
from node.partition.accounts.account import Cause
from node.partition.accounts.removals import Deletion
from node.partition.cleanup.compacted import (
    CHUNK_OFFSETS,
)
from node.partition.cleanup.holes import Hole
from node.partition.commands.mirrors import is_mirrors_own
from node.partition.mirrors.table import Role
from node.partition.offset_bits import SettledOffsets, ranges_of
from node.partition.partition import Partition
from node.partition.queues import dead_letter_steps, withdrawals
from node.partition.queues.queue import Queue
from node.partition.queues.rows import range_selector


def trim(machine: Partition, command: c.Trim, cause: Cause | None = None) -> c.Outcome:
    """Removes the command's holes and then the records below its first offset, and counts what each
    subscription loses. Only a deletion that a client has requested removes kept letters, and only
    DeleteRecords removes pending ones. Redis's routine trims, which pass a `cause`, spare those."""
    spares_kept = not command.is_purge or is_mirrors_own(command)
    if not spares_kept and cause is None and machine.machine_version >= features.DELETED_LETTERS:
        _delete_letters(machine, command)
    records_before = machine.count_records()
    former_first = machine.first_offset
    end = max([command.first_offset, *(hole.next_offset for hole in command.holes)])
    deletion = Deletion(machine, end, machine.queues)
    cause = cause or _cause_of_trim(machine, command)
    counts_drops = machine.machine_version >= features.DROP_COUNTS
    is_counted = counts_drops and cause is Cause.RETENTION and not command.is_purge
    pending_before = _pending_records(machine) if is_counted else []
    dead_letter_offsets = machine.queues.dead_letter_offsets(
        machine.machine_version, with_kept=spares_kept
    )

    added_holes = []
    for hole in command.holes:
        if _may_cut_out(machine, hole, dead_letter_offsets) and _add_hole(machine, hole):
            added_holes.append(hole)
    sorted_holes = sorted(added_holes)
    if added_holes:
        for queue in machine.queues:
            withdrawals.cut_out(queue, sorted_holes)

    # The prefix stops at any dead letter that is pending or being redriven, and absorbs the holes
    # that it reaches.
    first_offset = min(command.first_offset, machine.stable_offset)
    letter_starts = (first for first, stop in dead_letter_offsets.ranges() if first < stop)
    first_offset = min(first_offset, next(letter_starts, first_offset))
    first_offset = machine.redrives.needed_from(first_offset)
    first_offset = machine.holes.trim(max(first_offset, machine.first_offset))
    if first_offset > machine.first_offset:
        _remove_prefix(machine, first_offset)
    elif not added_holes:
        return c.Trimmed(first_offset), ()

    _count_dropped(machine, pending_before)
    prefix = [(former_first, first_offset)] if former_first < first_offset else []
    holes = [
        (hole.first_offset, hole.next_offset)
        for hole in sorted_holes
        if hole.first_offset >= first_offset
    ]
    deletion.count(cause, prefix + holes)
    if not spares_kept:
        for queue in machine.queues:
            dead_letter_steps.remove_kept_within(queue, prefix + holes, cause, machine.wall_time_ms)
    trimmed = c.Trimmed(first_offset, tuple(added_holes), records_before - machine.count_records())
    return trimmed, (trimmed,)


def _delete_letters(machine: Partition, command: c.Trim) -> None:
    """Precedes the trim of DeleteRecords, which the letters that wait for a target would stop."""
    end = machine.redrives.needed_from(min(command.first_offset, machine.stable_offset))
    select = range_selector([(0, end)])
    for queue in machine.queues:
        if queue.dead_letters:
            dead_letter_steps.remove_letters(
                queue, select, Cause.PURGE, machine.wall_time_ms, includes_pending=True
            )


def _remove_prefix(machine: Partition, first_offset: int) -> None:
    machine.first_offset = first_offset
    machine.compacted.discard(0, first_offset - first_offset % CHUNK_OFFSETS)
    for queue in machine.queues:
        withdrawals.trim(queue, first_offset)
    machine.redrives.trim(first_offset)


def _pending_records(machine: Partition) -> list[tuple[Queue, int]]:
    return [(queue, queue.pending_records(machine.stable_offset)) for queue in machine.queues]


def _count_dropped(machine: Partition, pending_before: list[tuple[Queue, int]]) -> None:
    for queue, before in pending_before:
        withdrawals.count_trimmed(queue, before - queue.pending_records(machine.stable_offset))


def _cause_of_trim(machine: Partition, command: c.Trim) -> Cause:
    """Returns the cause under which the accounts count the records of a trim."""
    if command.is_purge:
        return Cause.RETENTION if is_mirrors_own(command) else Cause.PURGE
    ranges = [(machine.first_offset, command.first_offset)]
    ranges += [(hole.first_offset, hole.next_offset) for hole in command.holes]
    return _cause_of_expiry(machine, ranges)


def _cause_of_expiry(machine: Partition, ranges: list[tuple[int, int]]) -> Cause:
    departed = machine.redrives.departed
    if not all(departed.holds_range(first, end) for first, end in ranges):
        return Cause.RETENTION
    # These dead letters were redriven or purged earlier.
    _, last_end = ranges[-1]
    departure = machine.accounts.deletions.find(last_end - 1)
    return Cause.PURGE if departure and departure.cause is Cause.PURGE else Cause.REDRIVE


def _may_cut_out(machine: Partition, hole: Hole, dead_letter_offsets: SettledOffsets) -> bool:
    """Returns whether a hole has only stable records, spares the last one, and has no dead letter
    that is in transit."""
    first = hole.first_offset
    end = hole.next_offset
    if not machine.first_offset <= first < end < machine.next_offset:
        return False
    if end > machine.stable_offset or machine.redrives.needs(first, end):
        return False
    return not dead_letter_offsets.count(first, end)


def _add_hole(machine: Partition, hole: Hole) -> bool:
    """Adds a hole if it fits. It absorbs its compacted records, so that none is counted twice."""
    first = hole.first_offset
    end = hole.next_offset
    if machine.compacted:
        if machine.holes.within(first, end) or not machine.holes.has_room_for(first, end):
            return False
        stored_bytes = hole.stored_bytes + machine.compacted.discard(first, end)
        hole = hole._replace(stored_bytes=stored_bytes)
    return machine.holes.add(hole)


def compact(machine: Partition, command: c.Compact | c.EndCompaction) -> c.Outcome:
    """Removes the records that the leader has chosen, or ends a round. The choice is checked again,
    since a queue may have been opened or moved back."""
    if machine.machine_version < features.COMPACTION:
        text = f"compaction needs machine version {features.COMPACTION}"
        return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text), ()
    if isinstance(command, c.EndCompaction):
        machine.compaction.end_round(command, machine.append_time_ms)
        return c.RecordsCompacted(), ()
    base = command.base_offset
    assert base % CHUNK_OFFSETS == 0, f"no chunk begins at {base}"
    # In these bitmaps, bit i stands for the offset `base` + i.
    wanted = command.bits & machine.stored_bits(base, CHUNK_OFFSETS)
    bits = machine.removable(base, wanted, is_retention=command.is_retention)
    records = bits.bit_count()
    # The command has only the size of all its records, so that of a part is an estimate.
    stored_bytes = command.stored_bytes * records // max(1, command.bits.bit_count())
    if not (bits and machine.compacted.has_room_for(base)):
        return c.RecordsCompacted(held_records=wanted.bit_count()), ()
    if command.is_retention and machine.machine_version >= features.SINGLE_EXPIRIES:
        _expire(machine, base, bits, stored_bytes)
    else:
        deletion = Deletion(machine, base + bits.bit_length(), ())  # No queue needs these records.
        machine.compacted.add(base, bits, stored_bytes)
        if command.is_retention:
            deletion.count(Cause.RETENTION, list(ranges_of(base, bits)))
        else:
            deletion.count(Cause.COMPACTION, [(base, base + bits.bit_length())])
    compacted = c.RecordsCompacted(records, stored_bytes, wanted.bit_count() - records)
    return compacted, (compacted,)


def _expire(machine: Partition, base: int, bits: int, stored_bytes: int) -> None:
    """Removes single records from the partition and its queues, as a trim would."""
    ranges = list(ranges_of(base, bits))
    cause = _cause_of_expiry(machine, ranges)
    deletion = Deletion(machine, base + bits.bit_length(), machine.queues)
    pending_before = _pending_records(machine) if cause is Cause.RETENTION else []
    machine.compacted.add(base, bits, stored_bytes)
    machine.compacted.expiries += 1
    for queue in machine.queues:
        withdrawals.remove_deleted(queue, ranges)
    _count_dropped(machine, pending_before)
    deletion.count(cause, ranges)


def offload(machine: Partition, segment: c.RemoteSegment) -> c.Outcome:
    """Accepts a segment that leaves no record behind and overlaps no earlier one. Trims may have
    removed some of its records meanwhile."""
    # A mirror's copy has the version of its source, and its leader has checked that of the cluster.
    if machine.machine_version < features.TIERING and machine.mirror.role != Role.COPY:
        text = f"tiered storage needs machine version {features.TIERING}"
        return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text), ()
    end = machine.next_offset if machine.mirror.copy_index else machine.stable_offset
    local_offset = machine.local_offset
    if not machine.remote.end_offset <= segment.base_offset <= local_offset < segment.next_offset:
        text = f"the local records begin at offset {local_offset}"
        return c.CommandRefused(c.Reason.OPERATION_CONFLICT, text), ()
    if segment.next_offset > end:
        return c.CommandRefused(c.Reason.OPERATION_CONFLICT, f"offset {end} is not stable"), ()
    machine.remote.move(segment.next_offset, segment.blocks[-1].last_index)
    offloaded = c.Offloaded(segment)
    return offloaded, (offloaded,)
