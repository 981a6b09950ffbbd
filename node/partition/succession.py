"""Adapts the state of a partition to the cluster that takes it over, by a restore or a promotion.

Nothing that was issued to a client before, such as a lease, can then be mistaken for something of
the new partition.
"""

from __future__ import annotations

from collections.abc import Mapping

from node.partition.commands import GroupMark, PositionCommit
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN
from node.partition.partition import Partition
from node.partition.positions import Positions
from node.partition.producers import Producers
from node.partition.queues.rows import Waiting
from node.partition.transaction_steps import abort_transactions

# The old cluster may have issued this many further lease ids and generations.
_SKIPPED_IDS = 1 << 32


def abort_open_transactions(machine: Partition) -> None:
    """Aborts them, and requeues the records that they acknowledged without a failed attempt."""
    for queue in machine.queues:
        for row_id, row in list(queue.prepared.items()):
            queue.prepared.remove(row_id, row, row.bits)
            queue.waiting.add(Waiting(row.base_offset, row.bits, row.history, 0))
    abort_transactions(machine)


def take_ids(
    machine: Partition, subscription_ids: Mapping[str, str], producer_ids: Mapping[int, int]
) -> None:
    """Replaces the ids, and drops the subscriptions and producers that have no new one. Afterwards
    the machine can only be written to a checkpoint."""
    _rename_queues(machine, subscription_ids)
    _rename_positions(machine, subscription_ids)
    machine.failures = machine.failures.renamed(subscription_ids)
    machine.accounts.rename(subscription_ids)
    machine.mqtt.adopt(subscription_ids, machine.stable_offset, machine.log_time_ms)
    old_producers = machine.producers.items()
    machine.producers = Producers()
    for old_id, producer in old_producers:
        if old_id in producer_ids:
            machine.producers.put(producer_ids[old_id], producer)
    machine.redrives.forget_operation()
    machine.settings.version = 0  # The new topic has versions of its own.


def _rename_queues(machine: Partition, ids: Mapping[str, str]) -> None:
    for queue in list(machine.queues):
        if queue.subscription_id not in ids:
            machine.queues.drop(queue.subscription_id)
    # This also ends all sessions, and their records wait again without a failed attempt.
    machine.queues.skip_ids(_SKIPPED_IDS)
    for number, queue in enumerate(machine.queues, RESTORED_QUEUE_NUMBER_MIN):
        queue.number = number
        queue.subscription_id = ids[queue.subscription_id]


def _rename_positions(machine: Partition, ids: Mapping[str, str]) -> None:
    old_positions = machine.positions.items()
    machine.positions = Positions()
    for old_id, committed in old_positions:
        if old_id in ids:
            # The epochs of the old cluster's group coordinators mean nothing in the new one.
            mark = (
                GroupMark(0, 0, committed.mark.offset, committed.leader_epoch)
                if committed.mark
                else None
            )
            commit = PositionCommit(ids[old_id], committed.position, None, committed.metadata, mark)
            machine.positions.commit(
                commit, next_offset=machine.next_offset, log_time_ms=committed.log_time_ms
            )
    newest = max((committed.generation for _, committed in old_positions), default=0)
    machine.positions.skip_generations(newest + _SKIPPED_IDS)
