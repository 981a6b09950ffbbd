"""A program that ends abruptly or blocks its event loop loses nothing silently."""

from __future__ import annotations

import asyncio
from typing import Literal

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.integration.programs import run_program, stored_values

ENDINGS = """
    def send(producer, value):
        for number in range(5):
            producer.send(value, partition=number % 3)

    def never_closed(value):
        producer = blocking.connect().producer(topic, linger_ms=60_000)
        producer.start()
        send(producer, value)

    async def never_closed_async(value):
        producer = await (await quorumq.connect()).producer(topic, linger_ms=60_000).start()
        gc.collect()
        send(producer, value)
        await producer.flush()
        send(producer, value)

    def worker():
        never_closed(b"a")
        asyncio.run(never_closed_async(b"b"))

    never_closed(b"c")
    asyncio.run(never_closed_async(b"d"))
    child = fork.Process(target=worker)
    child.start()
    child.join()
    with blocking.connect() as client, client.producer(topic, linger_ms=60_000) as producer:
        send(producer, b"e")
        sys.exit(0)
"""


@pytest.fixture
def cluster(single_node: LocalCluster) -> LocalCluster:
    return single_node


async def test_exit_flushes(cluster: LocalCluster, client: Client, topic: str) -> None:
    await client.admin.create_topic(topic, partitions=3)
    assert await run_program(cluster.servers, topic, ENDINGS) == ""
    assert b"".join(await stored_values(client, topic)) == bytes(sorted(b"abbcdde" * 5))


@pytest.mark.longer
@pytest.mark.parametrize("ending", ["pass", "loop.close(); gc.collect()"])
async def test_a_stopped_loop_warns(
    cluster: LocalCluster, client: Client, topic: str, ending: str
) -> None:
    await client.admin.create_topic(topic)
    source = f"""
        async def main():
            producer = await (await quorumq.connect()).producer(topic, linger_ms=60_000).start()
            producer.send(b"1")
            producer.send(b"2")
        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        {ending}
    """
    errors = await run_program(cluster.servers, topic, source)
    assert errors.count(f"2 record(s) sent to {topic} were not acknowledged") == 1


async def test_exit_sends_settlements(cluster: LocalCluster, client: Client, topic: str) -> None:
    await client.admin.create_topic(topic)
    for name in ("a", "b"):
        await client.admin.create_subscription(topic, name, kind="queue")
    await client.send(topic, b"job")
    source = """
        async def main():
            (await anext((await quorumq.connect()).consumer(topic, "a"))).ack()
        asyncio.run(main())
        blocking.connect().consumer(topic, "b").getmany()[0].ack()
    """
    assert await run_program(cluster.servers, topic, source) == ""
    for name in ("a", "b"):
        assert [record async for record in client.admin.browse_records(topic, name)] == []


@pytest.mark.exhaustive
async def test_a_blocked_loop_is_reported(cluster: LocalCluster, client: Client) -> None:
    await asyncio.gather(
        block_the_loop(cluster, client, "queue", "session_timeout_ms", 5),
        block_the_loop(cluster, client, "stream", "session_timeout_ms", 5),
        block_the_loop(cluster, client, "queue", "lease_ms", 1),
    )


async def block_the_loop(
    cluster: LocalCluster,
    client: Client,
    kind: Literal["queue", "stream"],
    setting: str,
    limit_s: int,
) -> None:
    topic = f"{kind}-{setting}"
    await client.admin.create_topic(topic)
    await client.admin.create_subscription(topic, "s", kind=kind)
    await client.send(topic, b"job")
    source = f"""
        async def main():
            async with quorumq.connect() as client:
                record = await anext(client.consumer(topic, "s", {setting}={limit_s * 1000}))
                time.sleep({limit_s + 3})
                record.ack()
        asyncio.run(main())
    """
    errors = await run_program(cluster.servers, topic, source)
    assert "the event loop was blocked" in errors
    assert f"raise {setting}" in errors
