"""Many connections or calls neither stop a node nor fail without a reason."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
from contextlib import ExitStack

import grpc.aio
import pytest

from cluster.addresses import port_of
from node.cli.nodes.cluster import warnings_of
from node.local_cluster import LocalCluster
from node.protocols.connection.descriptors import client_connections_max, raise_open_files_limit
from quorumq import connect, methods
from tests.integration.load import WITHIN_S
from tests.integration.watching import until_none


@pytest.mark.parametrize(
    ("open_files", "configured", "admitted", "warns"),
    [
        (256, 0, 32, True),
        (65_536, 0, 57_344, False),
        (4_096, 50, 50, False),
        (4_096, 5_000, 3_200, True),
    ],
)
async def test_the_connection_limit_leaves_a_reserve(
    open_files: int, configured: int, admitted: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    assert client_connections_max(open_files, configured) == admitted
    assert ("ulimit" in caplog.text) == warns


@pytest.mark.exhaustive
async def test_idle_connections_on_every_port_leave_descriptors_for_storage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raise_open_files_limit()
    cluster = LocalCluster(1, settings={"write_buffer_bytes": "1MiB"})
    node = cluster.nodes[1]
    command = ["prlimit", "--nofile=256:1024", *node.command_line()]
    monkeypatch.setattr(node, "command_line", lambda: command)
    async with cluster, connect(cluster.servers) as client:
        assert resource.prlimit(node.pid, resource.RLIMIT_NOFILE) == (1024, 1024)
        await client.admin.create_topic("events")
        with ExitStack() as idle:
            for endpoint in (node.client_endpoint, node.peer_endpoint, node.metrics_endpoint):
                for number in range(1_100):
                    idle.enter_context(socket.create_connection(("127.0.0.1", port_of(endpoint))))
                    if number % 50 == 0:
                        await client.send("events", os.urandom(200_000))
                assert len(os.listdir(f"/proc/{node.pid}/fd")) < 512
            with socket.create_connection(("127.0.0.1", port_of(node.metrics_endpoint))) as probe:
                probe.sendall(b"GET /healthz HTTP/1.1\r\n\r\n")
                assert probe.recv(100).startswith(b"HTTP/1.1 200")
        async with connect(cluster.servers) as late:
            assert (await late.send("events", b"late")).offset == 66


@pytest.mark.exhaustive
async def test_a_burst_below_calls_max_is_answered(single_node: LocalCluster) -> None:
    """By default, gRPC queues at most 3,000 calls. The burst is no larger than it must be, because
    gRPC also cancels calls that a slow node has not taken within 30 s."""
    async with grpc.aio.insecure_channel(single_node.nodes[1].client_endpoint) as channel:
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            methods.GET_METADATA.path
        )
        await call(b"")
        single_node.pause(1)  # so that the calls arrive together
        calls = [call(b"", timeout=2 * WITHIN_S) for _ in range(3_200)]
        await asyncio.sleep(0)
        single_node.resume(1)
        assert {await each.code() for each in calls} == {grpc.StatusCode.OK}


@pytest.mark.exhaustive
async def test_grpc_connections_that_make_no_call_are_limited_and_reported() -> None:
    cluster = LocalCluster(1, settings={"connections_max": 20})
    async with cluster, connect(cluster.servers) as client:

        async def warnings() -> str:
            return "\n".join(warnings_of(await client.admin.get_cluster()))

        async def lacks_warning() -> bool:
            return "of the 20 that are open, most are held by 127.0.0.1" not in await warnings()

        assert not await warnings()
        with ExitStack() as idle:
            address = "127.0.0.1", port_of(cluster.nodes[1].client_endpoint)
            for _ in range(30):
                idle.enter_context(socket.create_connection(address))
            await until_none(lacks_warning)
        await until_none(warnings)
