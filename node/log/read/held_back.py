"""Lets a partition's leader wait for the transactions that hold records back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.api import NotLeader
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.partition.coordinator.rows import transaction_id
from node.partition.machine import PartitionMachine
from node.store.replica.store import PartitionStore

TRANSACTION_WAIT_S = 1.0


def held_back_records(machine: PartitionMachine) -> int:
    """Counts the plain and committed records that wait behind an open transaction."""
    uncommitted = sum(one.records for one in machine.transactions.writing.values())
    return machine.count_records(machine.stable_offset, machine.visible_end) - uncommitted


async def await_transactions(store: PartitionStore, is_blocked: Callable[[], bool]) -> bool:
    """Waits briefly on the leader, because most transactions are short. Returns False if the
    caller is still blocked then. Raises NotLeader."""
    deadline = Deadline(TRANSACTION_WAIT_S)
    while is_blocked():
        if not await next_change(store, deadline):
            return False
    return True


async def await_purge_end(store: PartitionStore) -> int:
    """Returns an offset that is stable and above all records that have been acknowledged.

    Raises RequestRefused if there is none. Records of open transactions count as sent later.
    """
    machine = store.machine
    end = machine.visible_end
    if not await await_transactions(
        store, lambda: machine.stable_offset < end and held_back_records(machine) > 0
    ):
        raise removal_blocked(machine)
    return machine.stable_offset


def removal_blocked(machine: PartitionMachine) -> RequestRefused:
    text = (
        f"records from offset {machine.stable_offset} on cannot be removed until the open"
        " transaction there has ended"
    )
    if (blocking := machine.transactions.blocking()) is not None:
        name = transaction_id(blocking.ref.producer_id, blocking.ref.number)
        text += f"; `quorumq transaction abort {name}` ends it"
    return RequestRefused("OPERATION_CONFLICT", text)


async def next_change(store: PartitionStore, deadline: Deadline) -> bool:
    """Returns False if nothing has changed by the deadline. Raises NotLeader."""
    if not deadline.left_s():
        return False
    term = store.leader_term
    changed = asyncio.Event()
    if not term:  # An unloaded instance would never change.
        raise NotLeader("leadership was lost meanwhile")
    store.listeners.append(changed.set)
    try:
        await wait_at_most(deadline.left_s(), changed.wait())
    finally:
        store.listeners.remove(changed.set)
    if store.leader_term != term:
        raise NotLeader("leadership was lost meanwhile")
    return changed.is_set()
