"""A node that is to listen everywhere does so, however that is written."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc.aio
import pytest

from node.base.config import NodeConfig
from node.local_node import free_ports
from node.protocols.grpc.binding import bind
from node.server.observability.exposition import metrics_port

EVERYWHERE = ["0.0.0.0", "[::]", "*", ""]


@pytest.mark.parametrize("host", EVERYWHERE)
async def test_metrics_are_shown_on_every_address(host: str) -> None:
    (port,) = free_ports(1)
    server = metrics_port(None)  # type: ignore[arg-type] # /healthz reads nothing
    await server.start(f"{host}:{port}")
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        assert (await reader.read()).endswith(b"ok\n")
        writer.close()
    finally:
        await server.close()


@pytest.mark.parametrize("host", EVERYWHERE)
async def test_clients_are_served_on_every_address(host: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    server = grpc.aio.server()
    config = NodeConfig(node_id=1, data_dir=tmp_path, listen=f"{host}:{port}", advertise="a:1")
    await bind(server, config.listen)
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            await channel.channel_ready()
    finally:
        await server.stop(None)
