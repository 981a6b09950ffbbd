"""Sends the steps of a transaction that settles or commits what a consumer has received."""

from __future__ import annotations

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import transactions_pb2 as tx
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.receipt_harness import ReceiptQueue

COMMIT, ABORT = tx.TRANSACTION_END_COMMIT, tx.TRANSACTION_END_ABORT


class Steps:
    """Runs the transactions of one session, step by step."""

    def __init__(self, cluster: SimCluster) -> None:
        self._queue = ReceiptQueue(cluster)
        self._number, self._step = 1, 0

    async def run(self, end=tx.TRANSACTION_END_UNSPECIFIED, **work) -> None:
        request = tx.TransactRequest(
            session="s", number=self._number, step=self._step, end=end, **work
        )
        self._number, self._step = (self._number + 1, 0) if end else (self._number, self._step + 1)
        await self._queue.ask(methods.TRANSACT, request)

    async def settle(self, *settlements: pb.Settlement, **end) -> None:
        acks = pb.AckRequest(topic="t", subscription="q", settlements=settlements)
        await self.run(acks=[acks], **end)

    async def ack(self, *received, **end) -> None:
        receipts = [one.receipt for one in received]
        await self.settle(pb.Settlement(receipts=receipts, ack=pb.Acknowledge()), **end)

    async def stage(self, position: int, generation: int | None = None, **end) -> None:
        commit = pb.CommitRequest(topic="t", subscription="s")
        commit.positions.add(partition=0, position=position, generation=generation)
        await self.run(positions=[commit], **end)
