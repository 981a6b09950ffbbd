"""Explains what open transactions have to do with a traced record."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from node.partition.machine import PartitionMachine
from node.partition.transactions import OpenTransaction
from node.store.replica.open_transactions import id_of
from quorumq.v1 import admin_pb2 as pb


def transaction_waits(machine: PartitionMachine, offset: int) -> Iterator[pb.TraceWait]:
    """Yields the transactions that keep a stored record from all consumers."""
    blocking = machine.transactions.blocking()
    if blocking is None or offset < machine.stable_offset:
        return
    own = next((one for one in machine.transactions.writing.values() if one.holds(offset)), None)
    if own is not None:
        text = f"It belongs to {_named(own)}, and is delivered only if that commits."
        yield _wait(pb.WAIT_REASON_IN_TRANSACTION, text, own)
    if own is not blocking:
        text = (
            f"It waits behind {_named(blocking)}, which begins at offset {machine.stable_offset}."
        )
        yield _wait(pb.WAIT_REASON_BEHIND_TRANSACTION, text, blocking)


def prepared_waits(
    machine: PartitionMachine, indexes: Iterable[int], what: str
) -> Iterator[pb.TraceWait]:
    """Names the transactions that have prepared an input. Inputs know them by their log index."""
    wanted = set(indexes)
    for one in machine.transactions.open.values():
        if one.index in wanted:
            text = f"{what} takes effect if {_named(one)} commits."
            yield _wait(pb.WAIT_REASON_PREPARED, text, one)


def _named(transaction: OpenTransaction) -> str:
    return f"the open transaction {id_of(transaction)}"


def _wait(reason: pb.WaitReason, text: str, transaction: OpenTransaction) -> pb.TraceWait:
    return pb.TraceWait(reason=reason, message=text, transaction_id=id_of(transaction))
