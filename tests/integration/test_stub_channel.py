"""Generated stubs make each kind of call through a client's channel."""

import asyncio
import threading

import pytest
import pytest_asyncio

import quorumq
from quorumq import errors
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.messaging_pb2_grpc import MessagingServiceStub

OPENING = pb.ConsumeRequest(open=pb.OpenSession(topic="jobs", subscription="workers"))
READING = pb.ReadRequest(topic="jobs", follow=True)


@pytest_asyncio.fixture(loop_scope="session")
async def client(secure_node):
    async with quorumq.connect(secure_node.servers, **secure_node.client_options) as client:
        await client.admin.create_topic("jobs")
        await client.admin.create_subscription("jobs", "workers", kind="queue")
        await client.send("jobs", b"job")
        yield client


async def test_calls_end_with_the_librarys_errors(client):
    stub = MessagingServiceStub(client.channel)
    with pytest.raises(errors.TopicNotFound):
        await stub.Pull(pb.PullRequest(topic="missing", subscription="workers", request_id="1"))
    with pytest.raises(errors.TopicNotFound):
        await anext(stub.Read(pb.ReadRequest(topic="missing")))
    with pytest.raises(errors.RequestTimeout):
        _ = [response async for response in stub.Read(READING, timeout=0.5)]

    async def requests():
        yield OPENING
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        _ = [response async for response in stub.Consume(requests())]
    await client.close()
    with pytest.raises(errors.Closed):
        await anext(stub.Read(READING))


@pytest.mark.usefixtures("client")
async def test_a_blocking_stub_streams_in_both_directions(secure_node):
    has_opened = threading.Event()

    def requests():
        yield OPENING
        has_opened.wait()
        yield pb.ConsumeRequest(close=pb.CloseSession())

    def main():
        with quorumq.blocking.connect(secure_node.servers, **secure_node.client_options) as client:
            stub = MessagingServiceStub(client.channel)
            assert any(response.HasField("delivery") for response in stub.Read(READING, timeout=30))
            pulling = pb.PullRequest(
                topic="jobs", subscription="workers", request_id="1", wait_ms=10_000
            )
            assert stub.Pull(pulling).deliveries
            responses = stub.Consume(requests(), timeout=30)
            assert next(responses).HasField("opened")
            has_opened.set()
            list(responses)  # The node ends the stream.

    await asyncio.to_thread(main)
