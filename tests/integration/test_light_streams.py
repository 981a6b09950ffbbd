"""A fast consumer with a small window moves its stream to the h2 channel, and loses nothing."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect, consume_link
from quorumq.grpc_channel import GrpcChannel
from quorumq.h2_channel import Http2Channel

JOBS = 5_000


class Worker:
    """Checks that each job arrives once and in order, and that its acknowledgement counts."""

    def __init__(self, client, consumer) -> None:
        self.client, self.consumer, self.done = client, consumer, []

    async def work(self, jobs: int) -> None:
        for _ in range(jobs):
            job = await anext(self.consumer)
            assert (job.offset, job.delivery_count) == (len(self.done), 1)
            job.ack()
            self.done.append(job)

    async def is_light(self) -> bool:
        listed = (await self.client.admin.list_connections(topic="jobs")).connections
        return [one.client_library for one in listed] == ["quorumq-python-h2"]

    async def move(self) -> None:
        while not await self.is_light():
            await self.work(10)


@asynccontextmanager
async def working(cluster: LocalCluster, **options):
    async with connect(cluster.servers, **cluster.client_options) as root, asyncio.timeout(60):
        await root.admin.create_topic("jobs", partitions=1)
        await root.admin.create_subscription("jobs", "workers", kind="queue", start="earliest")
        async with root.producer("jobs") as producer:
            for _ in range(JOBS):
                producer.send(b"job")
        async with (
            connect(cluster.servers, **cluster.client_options | options) as client,
            client.consumer("jobs", "workers", window_records=1) as consumer,
        ):
            worker = Worker(root, consumer)
            yield worker, client.connection.pick()
            await asyncio.gather(*(job.settled() for job in worker.done))


@pytest.mark.longer
@pytest.mark.parametrize("leave_s", [consume_link.LEAVE_S_MAX, 0])
async def test_the_stream_moves_and_returns_when_that_connection_breaks(
    single_node, monkeypatch, leave_s
):
    monkeypatch.setattr(consume_link, "LEAVE_S_MAX", leave_s)
    async with working(single_node) as (worker, node):
        await worker.move()
        await worker.work(50)
        node.channel.h2_channel()._connection.fail("reset")
        await worker.work(50)
        assert not await worker.is_light()
        assert not node.failures


@pytest.mark.longer
async def test_the_stream_stays_if_the_h2_channel_cannot_connect(single_node, monkeypatch):
    attempts = []

    async def refuse(_channel, connection):
        attempts.append(connection)
        raise ConnectionRefusedError

    monkeypatch.setattr(Http2Channel, "_connect", refuse)
    async with working(single_node) as (worker, _):
        while not attempts:
            await worker.work(10)
        await worker.work(50)
        assert len(attempts) == 1
        assert not await worker.is_light()


@pytest.mark.longer
@pytest.mark.parametrize("quota", [0, 5])
async def test_with_tls_the_stream_moves_unless_connections_have_a_quota(secure_node, name, quota):
    async with connect(secure_node.servers, **secure_node.client_options) as root:
        await root.security.create_user(name)
        await root.security.grant(name, "consume", topic="default/jobs")
        if quota:
            await root.security.set_quota(principal=name, connections_max=quota)
        token = (await root.security.create_token(name)).secret
    async with working(secure_node, token=token, token_file=None) as (worker, node):
        if not quota:
            await worker.move()
        await worker.work(100)
        assert (node.channel._h2_channel is None) == bool(quota)


async def test_an_http_proxy_is_not_bypassed(monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:1")
    remote, local = GrpcChannel("node.invalid:9400"), GrpcChannel("127.0.0.1:9400")
    assert remote.h2_channel() is None
    assert local.h2_channel() is not None
    await remote.close()
    await local.close()
