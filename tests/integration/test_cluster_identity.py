"""A client never uses a node of another cluster, and forgets endpoints that left its own."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import pytest

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import Client, connect, methods
from quorumq.channel import CLUSTER_ID_HEADER, CallFailed
from quorumq.cluster_pin import ClusterPin
from quorumq.errors import Unreachable, WrongCluster, from_status
from quorumq.grpc_channel import GrpcChannel
from quorumq.v1 import admin_pb2, messaging_pb2
from tests.integration.load import WITHIN_S
from tests.integration.watching import until_none


async def test_every_rpc_rejects_another_cluster_id(cluster: LocalCluster) -> None:
    paths = [
        f"/{service.full_name}/{method.name}"
        for file in (admin_pb2.DESCRIPTOR, messaging_pb2.DESCRIPTOR)
        for service in file.services_by_name.values()
        for method in service.methods
    ]
    async with grpc.aio.insecure_channel(cluster.nodes[1].client_endpoint) as channel:
        for path in paths:
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(path)
            with pytest.raises(grpc.aio.AioRpcError, match="not to other"):
                await call(b"", metadata=((CLUSTER_ID_HEADER, "other"),))


async def test_every_kind_of_call_names_its_cluster(cluster: LocalCluster) -> None:
    pin, channel = ClusterPin(), GrpcChannel(cluster.nodes[1].client_endpoint)
    pin.check("seed:1", "other")
    channel.use_pin(pin)
    try:
        for answer in (
            channel.unary(methods.PRODUCE, messaging_pb2.ProduceRequest(), timeout_s=WITHIN_S),
            anext(channel.server_stream(methods.READ, messaging_pb2.ReadRequest())),
            anext(channel.bidi_stream(methods.PRODUCE_STREAM)),
        ):
            with pytest.raises(CallFailed) as caught:
                await answer
            error = from_status(caught.value.code, caught.value.details, caught.value.trailers)
            assert isinstance(error, WrongCluster)
            assert error.outcome_known
    finally:
        await channel.close()


@asynccontextmanager
async def older_node(
    endpoint: str, metadata: admin_pb2.GetMetadataResponse
) -> AsyncIterator[list[bytes]]:
    """Ignores the cluster header, as older nodes do. Yields the DeleteTopic requests it gets."""
    deletions: list[bytes] = []

    async def get_metadata(_request: bytes, _context: Any) -> bytes:
        return metadata.SerializeToString()

    async def delete_topic(request: bytes, _context: Any) -> bytes:
        deletions.append(request)
        return b""

    handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "GetMetadata": grpc.unary_unary_rpc_method_handler(get_metadata),
        "DeleteTopic": grpc.unary_unary_rpc_method_handler(delete_topic),
    }
    service = grpc.method_handlers_generic_handler("quorumq.v1.AdminService", handlers)
    server = grpc.aio.server(handlers=[service])
    server.add_insecure_port(endpoint)
    await server.start()
    try:
        yield deletions
    finally:
        await server.stop(WITHIN_S)


async def delete_orders(client: Client, timeout_s: float = WITHIN_S) -> None:
    request = admin_pb2.DeleteTopicRequest(name="orders")
    await client.connection.call(methods.DELETE_TOPIC, request, timeout_s=timeout_s)


async def assert_deletion_is_rejected(client: Client) -> None:
    async def other_error() -> Exception | None:
        with pytest.raises(Unreachable) as caught:
            await delete_orders(client, timeout_s=0.3)
        return None if isinstance(caught.value, WrongCluster) else caught.value

    await until_none(other_error)


async def test_an_older_node_of_another_cluster_gets_no_request(
    caplog: pytest.LogCaptureFixture,
) -> None:
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    ours = admin_pb2.GetMetadataResponse(cluster_id="ours")
    async with older_node(endpoint, ours):
        client = await connect(endpoint)
        await delete_orders(client)
    async with client:
        async with older_node(endpoint, admin_pb2.GetMetadataResponse(cluster_id="other")) as got:
            await assert_deletion_is_rejected(client)
        assert not got
        assert caplog.text.count(f"{endpoint} belongs to cluster other") == 1
        async with older_node(endpoint, ours) as got:
            await delete_orders(client)
        assert len(got) == 1


async def test_unlisted_endpoints_are_forgotten_unless_the_node_may_be_cut_off() -> None:
    seed, former = (f"127.0.0.1:{port}" for port in free_ports(2))
    metadata = admin_pb2.GetMetadataResponse(cluster_id="ours")
    metadata.nodes.add(node_id=2, client_endpoint=former)
    async with older_node(seed, metadata), connect(seed) as client:
        metadata.ClearField("nodes")
        await client.connection.metadata([], timeout_s=WITHIN_S)
        assert list(client.connection._nodes) == [seed, former]
        metadata.controller.node_id = 1
        await client.connection.metadata([], timeout_s=WITHIN_S)
        assert list(client.connection._nodes) == [seed]


@pytest.mark.longer
async def test_records_wait_while_another_cluster_has_the_address() -> None:
    async with LocalCluster(1) as ours, connect(ours.servers) as client:
        await client.admin.create_topic("orders")
        await client.send("orders", b"before")
        await ours.stop_node(1)
        async with (
            LocalCluster(1, settings={"listen": ours.servers}),
            connect(ours.servers) as other,
        ):
            await other.admin.create_topic("orders")
            sending = asyncio.ensure_future(client.send("orders", b"during"))
            await assert_deletion_is_rejected(client)
            assert [record async for record in other.reader("orders", follow=False)] == []
        await ours.restart(1)
        await sending
        stored = [record.value async for record in client.reader("orders", follow=False)]
        assert stored == [b"before", b"during"]
