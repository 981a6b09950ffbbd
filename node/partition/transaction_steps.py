"""Applies the commands by which a partition takes part in a transaction.

A transaction's *inputs* are what it has consumed: acknowledgements, stream positions and MQTT
receipts. They are prepared in the tables that they belong to, and take effect at the commit. Those
tables know a transaction by the index of the entry that opened it here.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.partition import commands as c
from node.partition.accounts.balance import stable_position, start_stream_account
from node.partition.accounts.removals import count_consumption, count_stream_move
from node.partition.commands import CommandRefused, Reason, StageInputs
from node.partition.partition import Partition
from node.partition.queues import prepared_acks
from node.partition.redis_groups import staged
from node.partition.redis_streams.aborts import end_entries
from node.partition.stream_skips import pass_skipped
from node.partition.transactions import OpenTransaction, Transactions


def stage_inputs(
    machine: Partition, index: int, command: c.StageInputs
) -> c.Noted | c.CommandRefused:
    """Prepares all of the inputs or none. With `commits`, it also commits the transaction."""
    ref = command.transaction
    if (refused := check_staging(machine, index, command)) is not None:
        is_repeated_commit = command.commits and machine.transactions.outcome(ref)
        return c.Noted() if is_repeated_commit else refused
    prepare_inputs(machine, join(machine, ref, index).index, command)
    if command.commits:
        end_transaction(machine, ref, True)
    return c.Noted()


def check_staging(machine: Partition, index: int, command: StageInputs) -> CommandRefused | None:
    """Returns why the command would be refused at `index`, and changes nothing."""
    if (refused := machine.transactions.check(command.transaction)) is not None:
        return refused
    known = machine.transactions.get(command.transaction)
    return check_inputs(machine, index if known is None else known.index, command)


def join(machine: Partition, ref: c.TransactionRef, index: int) -> OpenTransaction:
    return machine.transactions.join(
        ref, index=index, log_time_ms=machine.log_time_ms, wall_time_ms=machine.wall_time_ms
    )


def end_transaction(
    machine: Partition, ref: c.TransactionRef, is_committed: bool, reply: c.Appended | None = None
) -> c.TransactionEnded:
    """Applies the outcome to the records and the inputs. A repeat gets the first outcome."""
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
    expiry = machine.entries.expiry
    if expiry.undecided:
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
    removals = machine.transactions.removals
    machine.transactions = Transactions()
    machine.transactions.removals = removals


def remove_records(machine: Partition, ranges: Iterable[tuple[int, int, int]]) -> None:
    """Turns unstable records into gaps, which readers and queues treat like compacted ones."""
    for first, end, stored_bytes in ranges:
        machine.compacted.add_range(first, end, stored_bytes)
        machine.count_unused(end - first)
        machine.transactions.removals += 1
    for queue in machine.queues:
        queue.has_changed = True
        queue.skip_gap()


def check_inputs(
    machine: Partition, transaction: int, inputs: StageInputs
) -> CommandRefused | None:
    """Returns why the inputs cannot be prepared, and changes nothing. A repeat is accepted."""
    for acks in inputs.acks:
        if (queue := machine.queues.get(acks.subscription_id)) is None:
            return CommandRefused(Reason.LEASE_LOST, "the subscription was deleted")
        lost = prepared_acks.first_lost(queue, transaction, acks)
        lost = lost or staged.first_lost(queue, transaction, acks)
        if lost is not None:
            first, last = lost
            which = f"offset {first}" if first == last else f"offsets {first} to {last}"
            return CommandRefused(Reason.LEASE_LOST, f"the lease of {which} has ended")
    if inputs.mqtt_receipt:
        refused = machine.mqtt.check_receipt(inputs.mqtt_receipt)
        if refused:
            return refused
    if not inputs.positions:
        return None
    return machine.positions.check_staging(
        transaction, inputs.positions, next_offset=machine.next_offset
    )


def prepare_inputs(machine: Partition, transaction: int, inputs: StageInputs) -> None:
    """Prepares inputs that `check_inputs` has just accepted."""
    for one in inputs.acks:
        queue = machine.queues.get(one.subscription_id)
        assert queue is not None, f"{one.subscription_id} was not checked"
        prepared_acks.prepare(queue, transaction, one)
        staged.prepare(queue, transaction, one)
    if inputs.mqtt_receipt:
        machine.mqtt.stage_receipt(transaction, inputs.mqtt_receipt)
    for commit in inputs.positions:
        machine.positions.stage(
            transaction, commit, first_offset=machine.first_offset, log_time_ms=machine.log_time_ms
        )
        start_stream_account(machine, commit.subscription_id)


def end_inputs(machine: Partition, transaction: int, *, is_committed: bool) -> None:
    """Applies the outcome to whatever the transaction has prepared here."""
    for queue in machine.queues:
        staged.end(queue, transaction, is_committed=is_committed)
        if transaction in queue.prepared.by_transaction:
            prepared_acks.end(
                queue, transaction, is_committed=is_committed, wall_time_ms=machine.wall_time_ms
            )
    machine.mqtt.end_transaction(transaction, is_committed=is_committed)
    if not (subscription_ids := machine.positions.staged_in(transaction)):
        return
    before = {one: stable_position(machine, one) for one in subscription_ids}
    previous = {one: machine.positions.get(one) for one in before}
    machine.positions.end_transaction(
        transaction,
        is_committed=is_committed,
        next_offset=machine.next_offset,
        log_time_ms=machine.log_time_ms,
    )
    for subscription_id, position in before.items():
        count_stream_move(machine, subscription_id, position)
        current = machine.positions.get(subscription_id)
        count_consumption(machine, previous[subscription_id], current)
        pass_skipped(machine, subscription_id)
