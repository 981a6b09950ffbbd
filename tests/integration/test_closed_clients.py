"""A closed client releases its sockets without help from the garbage collector."""

import asyncio
import gc
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import quorumq
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.grpc_channel import GrpcChannel
from quorumq.v1.messaging_pb2 import ProduceRequest, ReadRequest


def descriptors():
    """Identifies what is open. A count would be offset by earlier sockets that are closing."""
    return {link.resolve() for link in Path("/proc/self/fd").iterdir() if link.exists()}


@asynccontextmanager
async def releasing_descriptors():
    gc.collect()
    gc.disable()
    try:
        before = descriptors()
        yield
        # gRPC closes the sockets on a thread of its own.
        async with asyncio.timeout(5):
            while descriptors() - before:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        gc.enable()


async def test_closing_releases_the_connections(cluster, client, topic):
    await client.admin.create_topic(topic, partitions=3)
    await client.admin.create_subscription(topic, "work", kind="queue")
    async with releasing_descriptors():
        for _ in range(3):
            async with quorumq.connect(cluster.servers) as visitor:
                async with visitor.producer(topic) as producer:
                    producer.send(b"job")
                async with visitor.consumer(topic, "work") as consumer:
                    (await anext(aiter(consumer))).ack()
                assert [record async for record in visitor.reader(topic, follow=False)]


async def refused_call(channel):
    await channel.unary(methods.PRODUCE, ProduceRequest(), timeout_s=30)


async def refused_stream(channel):
    await anext(channel.server_stream(methods.READ, ReadRequest()))


async def abandoned_stream(channel):
    async with asyncio.timeout(0.5):
        await anext(channel.bidi_stream(methods.PRODUCE_STREAM))


@pytest.mark.parametrize(
    ("fail", "error_type"),
    [(refused_call, CallFailed), (refused_stream, CallFailed), (abandoned_stream, TimeoutError)],
)
async def test_an_error_that_is_kept_holds_no_connection(cluster, client, fail, error_type):
    await client.admin.list_topics()  # gRPC opens descriptors of its own at its first use.
    async with releasing_descriptors():
        channel = GrpcChannel(cluster.nodes[1].client_endpoint)
        with pytest.raises(error_type) as kept:
            await fail(channel)
        await channel.close()
    assert kept.value.__traceback__ is not None
