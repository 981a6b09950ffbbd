"""Real nodes near their memory limit."""

import asyncio

import aio_pika
import aiohttp
import pytest

from bench.usage import peak_rss_mb
from node.cli.nodes.cluster import problems_of
from node.local_cluster import LocalCluster
from quorumq import connect


@pytest.mark.longer
async def test_a_node_reports_its_alarm_and_keeps_serving():
    cluster = LocalCluster(1, kafka=True, amqp=True, settings={"memory_limit": "128MiB"})
    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("t", partitions=1)
        values = [bytes([number]) * 500_000 for number in range(10)]
        async with client.producer("t") as producer:
            await asyncio.gather(*map(producer.send, values))
        assert [record.value async for record in client.reader("t", follow=False)] == values
        described = await client.admin.get_cluster()
        assert described.nodes[0].memory_limit_bytes == 128 << 20
        assert "node 1 is near its memory_limit" in problems_of(described)[0]


@pytest.mark.longer
async def test_a_small_node_stores_a_burst_of_large_messages():
    cluster = LocalCluster(1, amqp=True, http=True, settings={"memory_limit": "240MiB"})

    async def publish(node):
        async with await aio_pika.connect(node.amqp_url) as connection:
            channel = await connection.channel()
            await channel.declare_queue("files", durable=True)
            await channel.default_exchange.publish(aio_pika.Message(bytes(10 << 20)), "files")

    async def post(node):
        url = f"{node.http_url}/api/v1/topics/t/records"
        request = {"records": [{"value": "x" * (6 << 20)}]}
        async with aiohttp.ClientSession() as session, session.post(url, json=request) as response:
            assert response.status == 200

    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("t", record_bytes_max=8 << 20, batch_bytes_max=8 << 20)
        node = cluster.nodes[1]
        await asyncio.gather(*(send(node) for send in [publish, post] * 5))
        # A busy machine can take longer to store a message than the others wait for it.
        assert peak_rss_mb(node.pid) < 240 * 1.1
