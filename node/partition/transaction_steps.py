"""Applies the commands by which a partition takes part in a transaction."""

from __future__ import annotations

from collections.abc import Iterable

from node.partition import commands as c
from node.partition.partition import Partition
from node.partition.redis_streams.aborts import end_entries
from node.partition.transaction_inputs import check_inputs, end_inputs, prepare_inputs
from node.partition.transactions import OpenTransaction, Transactions


def stage_inputs(
    machine: Partition, index: int, command: c.StageInputs
) -> c.Noted | c.CommandRefused:
    ref, transactions = command.transaction, machine.transactions
    if (refused := transactions.check(ref)) is not None:
        return c.Noted() if command.commits and transactions.outcome(ref) else refused
    known = transactions.get(ref)
    opened_at = index if known is None else known.index
    if (refused := check_inputs(machine, opened_at, command)) is not None:
        return refused
    prepare_inputs(machine, join(machine, ref, index).index, command)
    if command.commits:
        end_transaction(machine, ref, True)
    return c.Noted()


def join(machine: Partition, ref: c.TransactionRef, index: int) -> OpenTransaction:
    return machine.transactions.join(
        ref, index=index, log_time_ms=machine.log_time_ms, wall_time_ms=machine.wall_time_ms
    )


def end_transaction(
    machine: Partition, ref: c.TransactionRef, is_committed: bool, reply: c.Appended | None = None
) -> c.TransactionEnded:
    transactions = machine.transactions
    ended = transactions.end(
        ref,
        is_committed,
        log_time_ms=machine.log_time_ms,
        wall_time_ms=machine.wall_time_ms,
        reply=reply,
    )
    if machine.mirror.decisions.pop((ref.producer_id, ref.number), None) is not None:
        machine.mirror.has_changed = True
    if ended is None:
        return c.TransactionEnded(transactions.outcome(ref))
    machine.stable_offset = transactions.stable_offset(machine.next_offset)
    if (expiry := machine.entries.expiry).undecided:
        expiry.end_transaction((ref.producer_id, ref.number), is_committed=is_committed)
    if ended.records:
        end_entries(machine, ended, is_committed=is_committed)
        if not is_committed:
            remove_records(machine, ended.ranges())
    end_inputs(machine, ended.index, is_committed=is_committed)
    return c.TransactionEnded(is_committed)


def abort_transactions(machine: Partition) -> None:
    """Aborts the open transactions of a backup, and forgets the ended ones. Their coordinator
    is gone, and their producer ids may belong to others in the new cluster."""
    for interrupted in list(machine.transactions.open.values()):
        end_transaction(machine, interrupted.ref, False)
    removals, machine.transactions = machine.transactions.removals, Transactions()
    machine.transactions.removals = removals


def remove_records(machine: Partition, ranges: Iterable[tuple[int, int, int]]) -> None:
    """Turns unstable records into gaps, which readers and queues treat like compacted ones."""
    for first, end, stored_bytes in ranges:
        machine.compacted.add_run(first, end, stored_bytes)
        machine.count_unused(end - first)
        machine.transactions.removals += 1
    for queue in machine.queues:
        queue.has_changed = True
        queue.skip_gap()
