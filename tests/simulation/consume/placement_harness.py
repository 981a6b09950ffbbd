"""Opens consumers that hold records on a chosen node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from quorumq import Consumer
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster, SimNode

PARTITIONS = 3


def serving(cluster: SimCluster) -> SimNode:
    (broker,) = (b for b in cluster.brokers() if b.counters.consume_streams_now)
    return cluster.nodes[broker.router.node_id]


@asynccontextmanager
async def holding(cluster: SimCluster, kind: str, **options: Any) -> AsyncIterator[Consumer]:
    """A consumer with one record per partition, which must still be its own in the end."""
    revoked: list[int] = []
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_subscription("t", kind, kind=kind)
        async with client.consumer("t", kind, on_revoked=revoked.append, **options) as consumer:
            for partition in range(PARTITIONS):
                await client.send("t", b"", partition=partition)
            held = [await anext(consumer) for _ in range(PARTITIONS)]
            yield consumer
            for record in held:
                record.ack()
                await record.settled()
            assert not revoked
