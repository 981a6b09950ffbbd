"""`quorumq top` on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from node.cli.activity.top import take_samples
from tests.conformance.delivery_backends import DeliveryBackend, with_backend


@pytest.mark.longer
@with_backend
async def test_a_consumer_that_hangs_settles_nothing(backend: DeliveryBackend) -> None:
    """However much comes in while the partitions are asked one after the other."""
    async with await backend.connect() as client:
        await client.admin.create_topic("t", partitions=3)
        await client.admin.create_subscription("t", "q", kind="queue")

        async def produce() -> None:
            async with client.producer("t") as producer:
                for number in range(5_000):
                    producer.send(b"", partition=number % 3)
                    await asyncio.sleep(0.001)

        async with client.consumer("t", "q", window_records=10) as consumer:
            producing = asyncio.ensure_future(produce())
            await anext(consumer)
            settled = []
            for _ in range(20):
                looks = await take_samples(client, ["default/t"])
                settled.append(looks["default/t", "q"].records)
                await asyncio.sleep(0.1)
            assert settled == [dict.fromkeys(range(3), 0)] * 20
            await producing
