"""The status of a client while nodes are cut off. tests/languages has the other cases."""

import asyncio

import pytest

from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated


@pytest.mark.longer
@simulated(nodes=3, until_s=900)
async def test_only_the_loss_of_all_leaders_changes_the_status(cluster):
    client = await ClusterBackend(cluster).connect()
    await client.admin.create_topic("t", partitions=2)
    await client.admin.create_subscription("t", "q", kind="queue")
    await client.consumer("t", "q").start()
    seen = []

    async def watch():
        async for status in client.watch_status():
            parts = (status, *status.consumers)
            seen.append([part.error and part.error.reason for part in parts])

    watching = asyncio.ensure_future(watch())
    for node_id in cluster.nodes:
        cluster.network.isolate(node_id, cluster.nodes)
        await asyncio.sleep(20)
        cluster.network.heal()
        await asyncio.sleep(5)
    assert seen == [[None, None]]

    for node_id in cluster.nodes:
        cluster.network.isolate(node_id, cluster.nodes)
    await asyncio.sleep(60)
    assert seen[1:] == [["NO_LEADER", None], ["NO_LEADER", "NO_LEADER"]]

    cluster.network.heal()
    await cluster.until(lambda: seen[-1] == [None, None], "the recovery", within_s=15)
    await client.close()
    await watching
    assert seen[-1] == ["CLOSED"]
