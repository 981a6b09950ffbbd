"""Tests an application that declares its topics and subscriptions at each start."""

import pytest

from quorumq import errors
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated


@simulated(nodes=1)
async def test_declaring_keeps_an_operators_changes(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin

        async def start():
            await admin.declare_topic("t", partitions=2, retention_ms=3_600_000)
            await admin.declare_subscription("t", "q", kind="queue", retry_delay_ms=10)
            topic = (await admin.describe_topic("t")).topic.config
            (queue,) = await admin.list_subscriptions("t")
            return topic.partitions, topic.retention_ms, queue.config.retry_delay_ms

        assert await start() == await start() == (2, 3_600_000, 10)
        await client.send("t", b"job")
        await admin.alter_topic("t", partitions=3, retention_ms=7_200_000)
        await admin.alter_subscription("t", "q", retry_delay_ms=20)
        assert await start() == (3, 7_200_000, 20)
        assert len(await client.pull("t", "q", wait_ms=10_000)) == 1

        with pytest.raises(errors.AlreadyExists):
            await admin.declare_subscription("t", "q", kind="stream")
        with pytest.raises(errors.InvalidRequest):
            await admin.declare_topic("no spaces")
