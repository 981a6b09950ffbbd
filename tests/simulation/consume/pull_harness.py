"""Pulls and acknowledges the records of a queue."""

from __future__ import annotations

from typing import Any

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster

SETTLED = pb.SETTLEMENT_OUTCOME_SETTLED
LEASE_LOST = pb.SETTLEMENT_OUTCOME_LEASE_LOST


async def pull(
    cluster: SimCluster, request_id: str, *, node_id: int = 1, **asked: Any
) -> pb.PullResponse:
    request = pb.PullRequest(topic="t", subscription="q", request_id=request_id, **asked)
    return await ask(cluster, node_id, methods.PULL, request, timeout_s=70.0)


async def ack_receipts(cluster: SimCluster, node_id: int, *receipts: str) -> list[int]:
    """By nothing else."""
    settled = pb.Settlement(receipts=receipts, ack=pb.Acknowledge())
    response = await ask(cluster, node_id, methods.ACK, pb.AckRequest(settlements=[settled]))
    return [result.outcome for result in response.results]


def offsets(answer: pb.PullResponse) -> list[tuple[int, int]]:
    """Partition and offset of each record."""
    return [
        (delivery.partition, offset)
        for delivery in answer.deliveries
        for leased in delivery.ranges
        for offset in range(leased.first, leased.last + 1)
    ]
