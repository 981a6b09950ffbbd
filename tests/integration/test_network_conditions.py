"""Proxies, slow and silent connections, and addresses that change or do not exist yet."""

from __future__ import annotations

import asyncio
import re
import socket
from pathlib import Path

import pytest

from cluster.addresses import port_of
from node.base import startup
from node.local_cluster import LocalCluster
from quorumq import connect, methods
from quorumq.channel import CallFailed
from quorumq.errors import Unavailable
from quorumq.grpc_channel import GrpcChannel
from quorumq.v1.admin_pb2 import GetMetadataRequest
from tests.integration.load import WITHIN_S
from tests.integration.namespaces import python_in_namespace
from tests.integration.proxies import Proxy, SlowProxy

ROOT = Path(__file__).parents[2]

SERVE_ON_MISSING_ADDRESSES = """
import sys
from node.cli.root import run
for name in ("metrics-listen", "peer-listen", "listen"):
    folder = f"--data-dir={sys.argv[1]}/{name}"
    print(run(["serve", "--node-id=1", "--auth-mode=disabled", folder, f"--{name}=192.0.2.1:9000"]))
"""


async def test_http_proxy_is_skipped_for_loopback_and_named_in_errors(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("grpc_proxy", "https_proxy", "no_proxy", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        monkeypatch.setenv("http_proxy", f"http://user:secret@127.0.0.1:{proxy.getsockname()[1]}")
        for host in ("127.0.0.1", "localhost"):
            async with connect(f"{host}:{port_of(cluster.nodes[1].client_endpoint)}") as client:
                assert await client.admin.list_topics() == []
        with pytest.raises(Unavailable, match=r"http_proxy is set.*no_proxy") as caught:
            await connect("broker.invalid:9400", timeout_ms=300)
        assert "secret" not in str(caught.value)


@pytest.mark.longer
async def test_a_slow_handshake_connects(cluster: LocalCluster) -> None:
    async with (
        SlowProxy(cluster.nodes[1].client_endpoint) as proxy,
        connect(proxy.endpoint) as client,
    ):
        assert await client.admin.list_topics() == []


@pytest.mark.exhaustive
async def test_both_ends_close_a_silent_connection(cluster: LocalCluster) -> None:
    endpoint = cluster.nodes[1].client_endpoint
    # With gRPC's default ping timeout, either end would wait for at least 60 s.
    async with Proxy(endpoint) as proxy, asyncio.timeout(55):
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(endpoint))
        settings, settings_ack = (bytes([0, 0, 0, 4, flags, 0, 0, 0, 0]) for flags in (0, 1))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)
        await reader.read(1)
        writer.write(settings_ack)
        channel = GrpcChannel(proxy.endpoint)
        try:
            await channel.unary(methods.GET_METADATA, GetMetadataRequest(), timeout_s=WITHIN_S)
            proxy.silent = True
            with pytest.raises(CallFailed, match="UNAVAILABLE"):
                await anext(channel.bidi_stream(methods.PRODUCE_STREAM))
            await reader.read()
        finally:
            writer.close()
            await channel.close()


@pytest.mark.exhaustive
async def test_systemd_retries_an_address_that_is_not_assigned(tmp_path: Path) -> None:
    ended = python_in_namespace("-c", SERVE_ON_MISSING_ADDRESSES, str(tmp_path))
    code = str(startup.AddressUnavailable.exit_code)
    assert ended.stdout.split() == [code] * 3, ended.stderr
    assert ended.stderr.count("error: ADDRESS_UNAVAILABLE: cannot listen on 192.0.2.1:9000") == 3
    unit = (ROOT / "deploy/quorumq.service").read_text()
    assert code not in re.findall("RestartPreventExitStatus=(.*)", unit)[0].split()


@pytest.mark.exhaustive
async def test_a_client_follows_a_name_to_its_new_address(tmp_path: Path) -> None:
    ended = python_in_namespace("-m", "tests.integration.moving_node", str(tmp_path))
    assert ended.stdout.split() == ["0", "1"], ended.stderr
