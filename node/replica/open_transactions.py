"""Reports the transactions that are open in one partition replica, and waits for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from cluster.api import NotLeader
from node.partition.coordinator.rows import transaction_id
from node.partition.machine import PartitionMachine
from node.partition.transactions import OpenTransaction
from node.replica.local import LocalReplica
from node.replica.store import PartitionStore
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as pb

LISTED_MAX = 20
TRANSACTION_WAIT_S = 1.0


def id_of(transaction: OpenTransaction) -> str:
    return transaction_id(transaction.ref.producer_id, transaction.ref.number)


def blocking_transaction(local: LocalReplica) -> pb.PartitionTransaction | None:
    """Describes the transaction whose first record is at the stable offset."""
    blocking = local.store.machine.transactions.blocking()
    return None if blocking is None else _describe(local, blocking)


def listed_transactions(local: LocalReplica) -> list[pb.PartitionTransaction]:
    """Describes the oldest ones, always including the one that holds the partition back."""
    transactions = local.store.machine.transactions
    listed, blocking = list(islice(transactions.open.values(), LISTED_MAX)), transactions.blocking()
    if blocking is not None and not any(one is blocking for one in listed):
        listed[-1] = blocking
    return [_describe(local, one) for one in listed]


def held_back_records(machine: PartitionMachine) -> int:
    """Counts the plain and committed records that wait behind an open transaction."""
    uncommitted = sum(one.records for one in machine.transactions.writing.values())
    return machine.count_records(machine.stable_offset, machine.next_offset) - uncommitted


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
    end = machine.next_offset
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
    return RequestRefused("OPERATION_CONFLICT", text)


async def next_change(store: PartitionStore, deadline: Deadline) -> bool:
    """Returns False if nothing has changed by the deadline. Raises NotLeader."""
    if not deadline.left_s():
        return False
    term, changed = store.leader_term, asyncio.Event()
    store.listeners.append(changed.set)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline.at):
                await changed.wait()
    finally:
        store.listeners.remove(changed.set)
    if not term or store.leader_term != term:
        raise NotLeader("leadership was lost meanwhile")
    return changed.is_set()


def _describe(local: LocalReplica, transaction: OpenTransaction) -> pb.PartitionTransaction:
    store, first = local.store, transaction.first_offset
    machine = store.machine
    now_ms = store.stamp().log_time_ms if store.leader_term else machine.log_time_ms
    return pb.PartitionTransaction(
        transaction_id=id_of(transaction),
        first_offset=first,
        age_ms=max(0, now_ms - transaction.opened_log_ms),
        partition=local.partition,
        withheld_records=0 if first is None else machine.count_records(first, machine.next_offset),
    )
