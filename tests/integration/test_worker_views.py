"""Checks what the command line and the RabbitMQ management API show of real nodes with workers."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import aiohttp
import pytest

from node.local_cluster import LocalCluster
from tests.integration.watching import until_none


async def quorumq(cluster: LocalCluster, *arguments: str) -> list[str]:
    command = (sys.executable, "-m", "node", f"--server={cluster.nodes[1].client_endpoint}")
    process = await asyncio.create_subprocess_exec(
        *command, *arguments, stdout=asyncio.subprocess.PIPE
    )
    return (await process.communicate())[0].decode().splitlines()


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
async def test_operators_see_nodes_and_a_worker_that_is_down() -> None:
    cluster = LocalCluster(2, workers=2, http=True)
    try:
        await cluster.start(timeout_s=150)
        # Each request has a connection of its own, which either worker may get.
        connector = aiohttp.TCPConnector(force_close=True)
        async with aiohttp.ClientSession(cluster.nodes[2].http_url, connector=connector) as http:
            nodes = await (await http.get("/api/nodes")).json()
            assert [node["name"] for node in nodes] == ["quorumq@node1", "quorumq@node2"]
            for _ in range(8):
                assert (await (await http.get("/api/overview")).json())["node"] == "quorumq@node2"
                check = await http.get("/api/health/checks/node-is-quorum-critical")
                assert "would lose its majority" in (await check.json())["reason"]

        os.kill(cluster.nodes[2].worker_pids()[1], signal.SIGSTOP)

        async def is_unnoticed() -> bool:
            lines = await quorumq(cluster, "cluster", "health")
            return not any(line.startswith("worker 1 of node 2 is down") for line in lines)

        await until_none(is_unnoticed, within_s=50)
        lines = await quorumq(cluster, "cluster", "status", "--workers")
        rows = [line.split() for line in lines if line.strip()]
        assert ["2", "ACTIVE", "1", "of", "2"] in [row[:5] for row in rows], "\n".join(lines)
        assert rows[-1][:4] == ["2", "1", "1000002", "DEAD"]
    finally:
        await cluster.close()
