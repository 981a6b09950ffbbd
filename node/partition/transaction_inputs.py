"""Applies the consuming side of a transaction: its acknowledgements and its stream positions.

`transaction` is a number that no other open transaction of the partition has. The state belongs to
the queues, the positions and the MQTT session, and is checkpointed with them.
"""

from __future__ import annotations

from node.partition.accounts.balance import stable_position, start_stream_account
from node.partition.accounts.removals import count_stream_move
from node.partition.commands import CommandRefused, Reason, StageInputs
from node.partition.partition import Partition
from node.partition.queues import prepared_acks
from node.partition.redis_groups import staged


def check_inputs(
    machine: Partition, transaction: int, inputs: StageInputs
) -> CommandRefused | None:
    """Returns why the inputs cannot be prepared, and changes nothing. A repeat is accepted."""
    for one in inputs.acks:
        if (queue := machine.queues.get(one.subscription_id)) is None:
            return CommandRefused(Reason.LEASE_LOST, "the subscription was deleted")
        lost = prepared_acks.first_lost(queue, transaction, one)
        if (lost := lost or staged.first_lost(queue, transaction, one)) is not None:
            first, last = lost
            which = f"offset {first}" if first == last else f"offsets {first} to {last}"
            return CommandRefused(Reason.LEASE_LOST, f"the lease of {which} has ended")
    if inputs.mqtt_receipt and (refused := machine.mqtt.check_receipt(inputs.mqtt_receipt)):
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
    before = {
        one: stable_position(machine, one) for one in machine.positions.staged_in(transaction)
    }
    machine.positions.end_transaction(
        transaction,
        is_committed=is_committed,
        next_offset=machine.next_offset,
        log_time_ms=machine.log_time_ms,
    )
    for subscription_id, position in before.items():
        count_stream_move(machine, subscription_id, position)
