"""Nodes of both releases store Kafka batches unchanged, and read those of the other."""

import asyncio

from tests.kafka.confluent import ConfluentClients, numbers, receive, values

NAME = "kafka-batches"
COUNT = 10


async def check(cluster, client):
    def send_and_fetch(end):
        with ConfluentClients(cluster.kafka_bootstrap) as kafka:
            records = [{"value": value * 100} for value in numbers(end - COUNT, end)]
            kafka.send(NAME, records, compression_type="lz4", enable_idempotence=True)
            return values(receive(kafka.reader(NAME), end))

    async def send_and_read(end):
        expected = [value * 100 for value in numbers(0, end)]
        assert await asyncio.to_thread(send_and_fetch, end) == expected
        async with client.reader(NAME, follow=False) as reader:
            assert [one.value async for one in reader] == expected
        return expected

    await client.admin.create_topic(NAME, partitions=1)
    await client.admin.create_subscription(NAME, NAME, kind="queue")
    await send_and_read(COUNT)
    yield
    await send_and_read(2 * COUNT)
    yield
    expected = await send_and_read(3 * COUNT)
    async with client.consumer(NAME, NAME) as consumer:
        assert [(await anext(consumer)).value for _ in expected] == expected
