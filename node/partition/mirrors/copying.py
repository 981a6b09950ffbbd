"""Applies the commands that bring a mirrored partition up to a snapshot (capture) of its source.

The records that it lacks are appended, and the captured state then replaces its own. The state
keeps the source's ids and indexes, so the source's later commands apply to it unchanged.

    BeginCopy ──► Append and SkipOffsets ──► StageState (in parts) ──► FinishCopy

During a copy, `machine.mirror` has the Raft index of BeginCopy in `copy_index`, and the partition's
end at that time in `copy_offset`. Otherwise both are 0. A *hole* is a range of removed batches.
"""

from __future__ import annotations

import struct

from node.partition import commands as c
from node.partition.cleanup.holes import Hole, Holes
from node.partition.imports import StateImport
from node.partition.partition import Partition
from node.partition.queues import withdrawals
from node.partition.transaction_steps import end_transaction, remove_records

_HOLE_NUMBERS = 5  # FinishCopy lists the fields of all holes in one sequence.
_OUT_OF_STEP = c.CommandRefused(c.Reason.OPERATION_CONFLICT, "the copy is at another step")


def begin(machine: Partition, index: int, command: c.BeginCopy) -> c.Outcome:
    """Applies BeginCopy. If a copy is unfinished, it continues with the records that it has."""
    table = machine.mirror
    if not table.copy_index:
        table.copy_index = index
        table.copy_offset = machine.next_offset
    table.lineage = command.lineage
    table.copied_at_ms = max(table.copied_at_ms, command.stamp.wall_time_ms)
    return c.Noted(), ()


def fill(machine: Partition, index: int, command: c.Command) -> c.Outcome:
    """Applies one of the mirror's own commands during a copy."""
    match command:
        case c.Append() if command.expected_next_offset == machine.next_offset:
            return c.Noted(), (_append(machine, index, command),)
        case c.SkipOffsets() if command.first_offset == machine.next_offset < command.next_offset:
            if machine.mirror.is_continued:
                machine.mirror.missed_records += command.next_offset - command.first_offset
            machine.next_offset = command.next_offset
            return c.Noted(), ()
        case c.StageState():
            return machine.imports.stage(command) or c.Noted(), ()
        case c.FinishCopy():
            return _finish(machine, command)
        case c.EndTransaction() if machine.mirror.copy_index:
            # A promotion judges the state from before the copy.
            reply = end_transaction(machine, command.transaction, command.commit)
            machine.stable_offset = machine.transactions.stable_offset(machine.mirror.copy_offset)
            return reply, ()
    return _OUT_OF_STEP, ()


def _append(machine: Partition, index: int, append: c.Append) -> c.RecordsAppended:
    effect = c.RecordsAppended(
        index,
        machine.next_offset,
        append.record_count,
        append.stamp.wall_time_ms,
        append.created_min_ms,
        append.created_max_ms,
        machine.stored_bytes_ever,
        len(append.batch),
        append.features,
        append.columns,
    )
    machine.next_offset += append.record_count
    machine.stored_bytes_ever += len(append.batch)
    return effect


def _finish(machine: Partition, command: c.FinishCopy) -> c.Outcome:
    """Installs the staged state. Holes, sizes and remote segments describe this log, so those of
    the source are not taken over."""
    try:
        state = machine.restored(machine.applied_index, machine.imports.segments(command.sha256))
    except (ValueError, LookupError, AssertionError, struct.error) as error:
        return c.CommandRefused(c.Reason.BAD_REQUEST, f"the state is unreadable: {error}"), ()
    holes = _holes_of(machine, command)
    is_matching = list(map(_range_of, holes)) == list(map(_range_of, state.holes))
    if not is_matching or state.next_offset != machine.next_offset:
        return c.CommandRefused(c.Reason.BAD_REQUEST, "the state does not match the records"), ()
    old_ranges = set(map(_range_of, machine.holes))
    state.holes.copy_from(holes)
    state.stored_bytes_ever = machine.stored_bytes_ever
    state.remote = machine.remote
    state.compacted.forget_sizes()
    state.imports = StateImport()
    own_table = machine.mirror
    source_table = state.mirror
    own_table.decisions = source_table.decisions
    own_table.former_ids = source_table.former_ids
    own_table.source_index = command.source_index
    own_table.copied_at_ms = command.copied_at_ms
    own_table.copy_index = 0
    own_table.copy_offset = 0
    own_table.undo_log = None  # A capture does not tell how its records were settled.
    state.mirror = own_table
    machine.become(state)
    new_holes = tuple(hole for hole in holes if _range_of(hole) not in old_ranges)
    return c.Noted(), (c.Trimmed(machine.first_offset, new_holes),)


def _holes_of(machine: Partition, command: c.FinishCopy) -> Holes:
    """Returns the holes that this log has after the copy."""
    holes = Holes()
    for at in range(0, len(command.holes), _HOLE_NUMBERS):
        hole = Hole(*command.holes[at : at + _HOLE_NUMBERS])
        # The index no longer has the sizes of the holes that this log had before.
        covered = machine.holes.within(hole.first_offset, hole.next_offset)
        covered_bytes = sum(old.stored_bytes for old in covered)
        holes.add(hole._replace(stored_bytes=max(hole.stored_bytes, covered_bytes)))
    return holes


def _range_of(hole: Hole) -> tuple[int, int]:
    return hole.first_offset, hole.next_offset


def abandon(machine: Partition) -> tuple[c.Effect, ...]:
    """Removes the records of an unfinished copy, since only its state says which of them were
    aborted or settled. The partition is left as it was before."""
    table = machine.mirror
    first_index = table.copy_index
    first = table.copy_offset
    end = machine.next_offset
    table.copy_index = 0
    table.copy_offset = 0
    if not first_index or first == end:
        return ()
    if first == machine.first_offset:
        machine.first_offset = end
        machine.count_unused(end - first)
        for queue in machine.queues:
            withdrawals.trim(queue, end)
        return (c.Trimmed(end),)
    # They are removed like aborted records, because a hole must be followed by a record.
    remove_records(machine, [(first, end, 0)])
    return ()
