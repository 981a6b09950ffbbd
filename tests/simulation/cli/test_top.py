"""`quorumq top` on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from node.cli.activity.top import Sample, rows_of, take_samples
from tests.conformance.delivery_backends import DeliveryBackend, with_backend


@pytest.mark.exhaustive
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


def test_a_stream_has_a_rate_between_its_commits():
    def samples(settled):
        return {
            ("t", "queue"): Sample({0: settled}, {}),
            ("t", "stream"): Sample({0: settled}, {}, is_stream=True),
        }

    rows = rows_of([(0, samples(0)), (8, samples(2_000))], samples(2_000), 10)
    assert [row["settled_per_s"] for row in rows] == [0, 200]
