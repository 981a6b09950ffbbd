"""A closed client releases its sockets without help from the garbage collector."""

import asyncio
import gc
from pathlib import Path

import quorumq


def descriptors():
    return len(list(Path("/proc/self/fd").iterdir()))


async def test_closing_releases_the_connections(cluster, client, topic):
    await client.admin.create_topic(topic, partitions=3)
    await client.admin.create_subscription(topic, "work", kind="queue")
    gc.collect()
    gc.disable()
    try:
        before = descriptors()
        for _ in range(3):
            async with quorumq.connect(cluster.servers) as visitor:
                async with visitor.producer(topic) as producer:
                    producer.send(b"job")
                async with visitor.consumer(topic, "work") as consumer:
                    (await anext(aiter(consumer))).ack()
                assert [record async for record in visitor.reader(topic, follow=False)]
        # gRPC closes the sockets on a thread of its own.
        async with asyncio.timeout(5):
            while descriptors() > before:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        gc.enable()
