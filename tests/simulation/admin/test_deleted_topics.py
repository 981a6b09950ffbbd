"""A topic is deleted while programs use it: they are told, and do not wait for a leader."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import Producer, methods
from quorumq.errors import QuorumqError, RequestTimeout
from quorumq.v1 import admin_pb2 as admin
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin_harness import ask, create
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.harness import simulated
from tests.tiers import tiered


async def send_all_the_time(producer: Producer) -> None:
    while True:
        await producer.send_and_wait(b"")


@pytest.mark.parametrize("after_ms", tiered(range(0, 50, 10), longer=1))
@simulated
async def test_whoever_uses_it_is_told_at_once(cluster: SimCluster, *, after_ms: int) -> None:
    await create(cluster, 1, "t", partitions=3)
    await create_queue(cluster)
    async with await ClusterBackend(cluster).connect() as client:
        producer = await client.producer("t").start()
        sending = asyncio.ensure_future(send_all_the_time(producer))
        async with SimConsumer(cluster, 2, window_records=10) as consumer:
            await cluster.until(lambda: consumer.offsets(1), "records")
            await asyncio.sleep(after_ms / 1_000)
            await ask(cluster, 3, methods.DELETE_TOPIC, admin.DeleteTopicRequest(name="t"))
            async with asyncio.timeout(2.0):
                with pytest.raises(QuorumqError, match=r"delete|no topic") as caught:
                    await sending
            assert not isinstance(caught.value, RequestTimeout)
            await cluster.until(lambda: consumer.error, "an end", within_s=2.0)
            assert consumer.error is not None
            assert consumer.error.reason in ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND")
        producer.abort()
