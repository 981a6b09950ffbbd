"""Applies the commands that restore a partition from a backup. imports.py describes their order."""

from __future__ import annotations

import struct

from cluster import features
from node.partition import commands as c
from node.partition import transaction_steps
from node.partition.accounts.balance import activate_accounts, start_missing_accounts
from node.partition.cleanup.holes import Hole
from node.partition.partition import Partition
from node.partition.queues import withdrawals
from node.partition.redis_streams.aborts import forget_earlier_aborts
from node.partition.upgrading import raise_machine_version


def apply_import(
    machine: Partition, index: int, command: c.SkipOffsets | c.StageState | c.FinishImport
) -> c.Reply:
    """Applies one step. Once the import is complete, late and repeated steps change nothing."""
    if machine.imports.is_complete:
        return c.Imported()
    match command:
        case c.SkipOffsets():
            refusal = _skip_offsets(machine, index, command)
        case c.StageState():
            refusal = machine.imports.stage(command)
        case c.FinishImport():
            refusal = _finish(machine, command)
    return refusal or c.Imported()


def _skip_offsets(
    machine: Partition, index: int, command: c.SkipOffsets
) -> c.CommandRefused | None:
    """Leaves a gap where the original partition had no records."""
    if not machine.next_offset == command.first_offset < command.next_offset:
        return None
    if machine.first_offset == machine.next_offset:
        machine.first_offset = command.next_offset
    elif not machine.holes.add(Hole(machine.next_offset, command.next_offset, 0, index, index)):
        return c.CommandRefused(c.Reason.BAD_REQUEST, "the records have too many gaps")
    machine.next_offset = command.next_offset
    machine.stable_offset = command.next_offset
    machine.count_unused(command.next_offset - command.first_offset)
    if machine.machine_version >= features.ACCOUNTS:
        for queue in machine.queues:
            withdrawals.trim(queue, machine.first_offset)
    return None


def _finish(machine: Partition, command: c.FinishImport) -> c.CommandRefused | None:
    """Decodes the staged state and makes it the partition's own."""
    try:
        state = machine.restored(machine.applied_index, machine.imports.segments(command.sha256))
    except (ValueError, LookupError, AssertionError, struct.error) as error:
        return c.CommandRefused(c.Reason.BAD_REQUEST, f"the state cannot be restored: {error}")
    refusal = _check_state(machine, state)
    if refusal is not None:
        return refusal
    _adopt_state(machine, state)
    machine.imports.complete()
    machine.mark_all_changed()
    return None


def _check_state(machine: Partition, state: Partition) -> c.CommandRefused | None:
    """Refuses a state that does not fit the imported records or the machine version."""
    is_empty = (
        state.first_offset == state.next_offset and machine.first_offset == machine.next_offset
    )
    has_all_records = (
        state.next_offset == machine.next_offset and state.first_offset >= machine.first_offset
    )
    if not (is_empty or has_all_records):
        return c.CommandRefused(c.Reason.BAD_REQUEST, "the state does not match the records")
    if state.entries.writers and not machine.entries.is_active:
        text = f"entry ids need machine version {features.REDIS_STREAMS}"
        return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text)
    if state.entries.expiry.earliest_ms and machine.machine_version < features.KEY_EXPIRY:
        text = f"the expiry of a key needs machine version {features.KEY_EXPIRY}"
        return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text)
    return None


def _adopt_state(machine: Partition, state: Partition) -> None:
    """Takes over the tables. Holes, sizes and the remote part describe this log, so they stay."""
    for version in (features.ACCOUNTS, features.SHARED_EXPIRIES):  # Older ones misread the tables.
        if state.machine_version >= version:
            raise_machine_version(machine, version)
    if state.entries.is_active and machine.entries.is_active:
        machine.entries = state.entries
        machine.idempotence = state.idempotence
    transaction_steps.abort_transactions(state)
    if state.machine_version < features.UNDONE_ENTRIES <= machine.machine_version:
        forget_earlier_aborts(state)
    machine.first_offset = state.first_offset
    machine.next_offset = state.next_offset
    machine.stable_offset = machine.next_offset
    machine.log_time_ms = max(machine.log_time_ms, state.log_time_ms)
    machine.advance_wall_time(state.append_time_ms)
    state.producers.succeed(machine.producers)
    state.positions.succeed(machine.positions)
    state.failures.succeed(machine.failures)
    machine.settings = state.settings
    machine.producers = state.producers
    machine.dedup = state.dedup
    machine.positions = state.positions
    machine.failures = state.failures
    machine.queues = state.queues
    machine.redrives = state.redrives
    machine.mqtt = state.mqtt
    machine.queues.context.machine_version = machine.machine_version
    state.holes.copy_from(machine.holes)  # the queues refer to that object
    machine.holes = state.holes
    machine.compacted = state.compacted
    machine.compaction = state.compaction
    machine.compacted.forget_sizes()
    machine.transactions.removals = state.transactions.removals
    machine.origins.imported(machine.machine_version, machine.next_offset)
    state.accounts.succeed(machine.accounts)
    machine.accounts = state.accounts
    if state.machine_version < features.ACCOUNTS <= machine.machine_version:
        activate_accounts(machine)
    else:
        start_missing_accounts(machine)
