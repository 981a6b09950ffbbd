"""The console shows the workers of a node, and which of them is down."""

from __future__ import annotations

import os
import signal

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from quorumq.v1.admin_pb2 import RemoveNodeRequest
from tests.integration.stubs import stubs

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(400)]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster():
    async with LocalCluster(2, http=True) as started:
        await started.stop_node(2)
        started.nodes[2].settings["workers"] = 3
        await started.restart(2, timeout_s=150)
        yield started


async def test_a_worker_that_is_down_is_named_with_its_node(console, client, cluster):
    await client.admin.create_topic("orders", partitions=6, replication_factor=2)
    await console.open("connections")
    await expect(console.row("Connections", "quorumq console").first).to_contain_text("HTTP")
    await console.open("nodes/2")
    table = console.table("Workers")
    await expect(table.get_by_role("row").filter(has_text="Active")).to_have_count(3)
    await table.scroll_into_view_if_needed()
    await console.photograph("workers")

    os.kill(cluster.nodes[2].worker_pids()[1], signal.SIGSTOP)
    await console.shows("Worker 1 of node 2 is down")
    await expect(table.get_by_role("row").filter(has_text="Worker 1")).to_contain_text("Down")
    await expect(console.main).not_to_contain_text("1000002")
    await console.photograph("worker-down")
    await console.open("nodes")
    await console.shows("Worker down")
    await console.photograph("worker-down-nodes")
    log = cluster.nodes[1].log_path.read_text()
    assert "worker 1 of node 2 is silent" in log
    assert "node 1000002" not in log

    # The connection of `client` may belong to the stopped worker.
    async with stubs(cluster.nodes[1].client_endpoint) as node:
        await node.admin.RemoveNode(RemoveNodeRequest(node_id=1_000_002, force=True), timeout=30)
    await console.open("operations")
    await console.follow("Worker 1 of node 2")
    await expect(table).to_be_visible()
