"""A queue's leader measures its traffic, whether or not anybody has asked before."""

from __future__ import annotations

import asyncio

import pytest

from node.delivery.queue.leader.activity import WINDOW_S
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.amqp.harness import with_amqp


@with_amqp(nodes=1)
async def test_rates_follow_the_traffic(cluster):
    async def publish(per_second):
        for _ in range(int(WINDOW_S) + 2):
            for _ in range(per_second):
                channel.publish("q")
            await asyncio.sleep(1)

    async def meters():
        found = (await client.routing.get_queue("q")).activity
        return [found.published, found.delivered, found.acknowledged]

    channel = await cluster.channel()
    await channel.declare("q")
    async with await ClusterBackend(cluster).connect() as client:
        await publish(20)
        await publish(5)
        published, delivered, _ = await meters()
        assert published.per_second == pytest.approx(5, rel=0.15)
        assert (published.total, delivered.total, delivered.per_second) == (300, 0, 0)

        await channel.consume("q", no_ack=True)
        await publish(10)
        for meter in await meters():
            assert (meter.total, meter.per_second) == (420, pytest.approx(10, rel=0.15))

        await asyncio.sleep(WINDOW_S + 1)
        assert [meter.per_second for meter in await meters()] == [0, 0, 0]
