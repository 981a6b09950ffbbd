"""Reports the transactions that are open in one partition replica."""

from __future__ import annotations

from itertools import islice

from node.partition.coordinator.rows import transaction_id
from node.partition.transactions import OpenTransaction
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb

LISTED_MAX = 20


def id_of(transaction: OpenTransaction) -> str:
    return transaction_id(transaction.ref.producer_id, transaction.ref.number)


def blocking_transaction(local: LocalReplica) -> pb.PartitionTransaction | None:
    """Describes the open transaction with the earliest record, which hides all later records from
    the readers of committed data."""
    blocking = local.store.machine.transactions.blocking()
    return None if blocking is None else _describe(local, blocking)


def listed_transactions(local: LocalReplica) -> list[pb.PartitionTransaction]:
    """Describes the oldest open transactions, always including the blocking one."""
    transactions = local.store.machine.transactions
    listed = list(islice(transactions.open.values(), LISTED_MAX))
    blocking = transactions.blocking()
    if blocking is not None and not any(transaction is blocking for transaction in listed):
        listed[-1] = blocking
    return [_describe(local, transaction) for transaction in listed]


def _describe(local: LocalReplica, transaction: OpenTransaction) -> pb.PartitionTransaction:
    store = local.store
    first = transaction.first_offset
    machine = store.machine
    now_ms = store.stamp().log_time_ms if store.leader_term else machine.log_time_ms
    return pb.PartitionTransaction(
        transaction_id=id_of(transaction),
        first_offset=first,
        age_ms=max(0, now_ms - transaction.opened_log_ms),
        partition=local.partition,
        withheld_records=0 if first is None else machine.count_records(first, machine.next_offset),
    )
