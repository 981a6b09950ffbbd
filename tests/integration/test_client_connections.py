"""gRPC connections are listed and closed, whether gRPC or the TLS relay has accepted them."""

from __future__ import annotations

import asyncio

import grpc.aio
import pytest

from quorumq import connect
from quorumq.v1 import admin_pb2, admin_pb2_grpc, connections_pb2

OPTIONS = [("grpc.primary_user_agent", "idle-tool"), ("grpc.use_local_subchannel_pool", 1)]


async def check_listing_and_closing(client, channel, metadata=()):
    stub = admin_pb2_grpc.AdminServiceStub(channel)
    await stub.ListTopics(admin_pb2.ListTopicsRequest(), metadata=metadata)
    (found,) = (await client.admin.list_connections(text="idle-tool")).connections
    assert (found.protocol, found.host, found.port > 0) == ("grpc", "127.0.0.1", True)
    request = connections_pb2.CloseConnectionRequest(connection_id=found.connection_id)
    with pytest.raises(grpc.aio.AioRpcError, match="on which this request arrived"):
        await stub.CloseConnection(request, metadata=metadata)

    await client.admin.close_connection(found.connection_id)
    async with asyncio.timeout(30):
        await channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
    assert not (await client.admin.list_connections(text="idle-tool")).connections
    return found


@pytest.mark.longer
async def test_an_idle_connection_is_listed_until_it_is_closed(single_node):
    async with (
        connect(single_node.servers) as client,
        grpc.aio.insecure_channel(single_node.servers, OPTIONS) as channel,
    ):
        assert not (await check_listing_and_closing(client, channel)).is_encrypted


@pytest.mark.longer
async def test_a_connection_with_tls_shows_its_user(secure_node, name):
    trusted = grpc.ssl_channel_credentials(secure_node.tls.ca_file.read_bytes())
    async with (
        connect(secure_node.servers, **secure_node.client_options) as client,
        grpc.aio.secure_channel(secure_node.servers, trusted, OPTIONS) as channel,
    ):
        await client.security.create_user(name)
        await client.security.grant(name, "admin", cluster=True)
        token = (await client.security.create_token(name)).secret
        metadata = [("authorization", f"Bearer {token}")]
        found = await check_listing_and_closing(client, channel, metadata)
        assert (found.user, found.is_encrypted) == (name, True)


@pytest.mark.longer
async def test_the_library_continues_after_its_connection_was_closed(single_node):
    async with connect(single_node.servers) as operator, connect(single_node.servers) as worker:
        await operator.admin.create_topic("jobs")
        await operator.admin.create_subscription("jobs", "workers", kind="queue")
        await worker.send("jobs", b"first")
        async with worker.consumer("jobs", "workers") as consumer, asyncio.timeout(60):
            await anext(consumer)
            (found,) = (await operator.admin.list_connections(topic="jobs")).connections
            assert (await operator.admin.close_connection(found.connection_id)).held_messages == 1
            await worker.send("jobs", b"second")
            again = [await anext(consumer) for _ in range(2)]
            assert [(one.value, one.failed_attempts) for one in again] == [
                (b"first", 0),
                (b"second", 0),
            ]
