"""Real nodes are restored from snapshots, and the one with the newest starts last."""

import shutil
from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.mirrors import values
from tests.integration.watching import in_sync, nodes, until_none

pytestmark = pytest.mark.exhaustive


def take_snapshot(cluster, node_id):
    node = cluster.nodes[node_id]
    node.pause()
    ignored = shutil.ignore_patterns("ballast")
    shutil.copytree(node.data_dir, cluster.base_dir / f"snapshot-{node_id}", ignore=ignored)
    node.resume()


async def send(client, value, count):
    for _ in range(count):
        await client.send("orders", value)
    await in_sync(client, "orders")


async def diverge(cluster, *, changes_catalog):
    async with connect(cluster.servers) as client:
        await client.admin.create_topic("orders", partitions=1, placement="dedicated")
        await send(client, b"old", 1)
        take_snapshot(cluster, 1)
        take_snapshot(cluster, 2)
        if changes_catalog:
            await client.admin.create_topic("forgotten")
        await send(client, b"lost", 20)
    cluster.kill(3)
    for node_id in (1, 2):
        cluster.kill(node_id)
        cluster.wipe(node_id)
        (cluster.base_dir / f"snapshot-{node_id}").rename(cluster.nodes[node_id].data_dir)
    await cluster.restart(1, wait=False)
    await cluster.restart(2)
    async with connect(cluster.servers) as client:
        await client.send("orders", b"new")
    await cluster.restart(3, wait=False)


@pytest.mark.parametrize("changes_catalog", [False, True])
async def test_the_node_is_rebuilt_and_its_records_can_be_read(changes_catalog):
    async with LocalCluster(3) as cluster:
        await diverge(cluster, changes_catalog=changes_catalog)
        async with connect(cluster.nodes[1].client_endpoint) as client:

            async def unreported():
                return not (await nodes(client))[3].set_aside

            await until_none(unreported)
            await in_sync(client, "orders")
            assert await values(client, "orders") == [b"old", b"new"]
            aside = (await nodes(client))[3].set_aside[-1]
            events = await client.admin.list_events(topic="orders", operation="DivergedReplica")
        assert [event.messages for event in events] == [20]
        if changes_catalog:  # The cluster's own entries can make the catalog diverge in any case.
            assert any("the catalog" in one for one in aside.findings)
        health = await quorumq(cluster, "cluster", "health")
        for report in (health.out + health.err, cluster.nodes[3].log_path.read_text()):
            assert "default/orders partition 0: node 3 had the log entries" in report

        # These are the steps in the manual.
        copy = cluster.base_dir / "reading"
        assert (await quorumq(cluster, "salvage", aside.path, f"--into={copy}")).code == 0
        assert Path(aside.path, "diverged.txt").exists()
        for node_id in cluster.nodes:
            cluster.kill(node_id)
        cluster.wipe(3)
        copy.rename(cluster.nodes[3].data_dir)
        await cluster.restart(3, wait=False)

        async def unrecovered():
            lost = ("--lost=1", "--lost=2", "--yes")
            ended = await quorumq(cluster, "cluster", "recover", "--all", *lost)
            return ended.code and ended

        await until_none(unrecovered)
        async with connect(cluster.nodes[3].client_endpoint) as client:
            assert await values(client, "orders") == [b"old"] + [b"lost"] * 20
