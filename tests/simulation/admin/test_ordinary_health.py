"""Checks that health reports nothing while ordinary operations are under way."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from node.cli.nodes.cluster import problems_of, warnings_of
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated
from tests.simulation.health import resource_warnings

pytestmark = pytest.mark.exhaustive


@asynccontextmanager
async def staying_healthy(client):
    """Checks the health again and again during the block."""
    findings = []

    async def watch():
        while True:
            seen = await client.admin.get_cluster()
            findings.extend(problems_of(seen) + warnings_of(seen))

    watching = asyncio.ensure_future(watch())
    yield
    await asyncio.sleep(0.2)
    assert not watching.done()
    watching.cancel()
    assert findings + await resource_warnings(client) == []


@simulated
async def test_new_partitions_and_moving_leaders_are_no_problem(cluster):
    async with await ClusterBackend(cluster).connect() as client, staying_healthy(client):
        await client.admin.create_topic("t", partitions=2)
        await client.admin.alter_topic("t", partitions=3)
        await client.routing.declare_queue("q", placement="shared")
        await client.send("q", b"job")
        await client.admin.alter_topic("q", partitions=2)  # It leaves its shared group.
        for topic in ("t", "", "t", ""):  # The empty name stands for the controller.
            await client.admin.transfer_leader(topic, 0)
        await client.admin.delete_topic("t")
