"""The alerts of clusters that continue from salvaged data."""

import os

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.test_salvage import cut_wal, records_of
from tests.integration.watching import in_sync, until_none
from tests.operations.alerts.harness import SOON_DEAD, WITHIN_S, run, scenario, watched
from tests.operations.alerts.test_remote_store import offload

pytestmark = pytest.mark.exhaustive


def tiered_cluster(nodes, folder):
    """A salvage can cost a cluster the ownership of its remote store."""
    (folder / "store").mkdir()
    settings = {"remote_store": folder / "store", "retention_interval_ms": 500}
    return LocalCluster(nodes, settings=SOON_DEAD | settings)


async def check_orders(cluster):
    async with connect(cluster.servers) as client:
        assert (await records_of(client, "orders"))[0] == b"order"


@pytest.mark.parametrize("nodes", [1, 3])
@scenario(fires=["NodeDown", "DataSetAside"], follows=["operations.md#salvaging-offline"])
async def test_a_stopped_node_is_salvaged_in_place(nodes):
    cluster = LocalCluster(nodes, settings=SOON_DEAD)
    directory = cluster.nodes[1].data_dir
    async with watched(cluster) as alerts:
        await cluster.stop_node(1)
        (directory / "identity.json").write_text("damaged")
        await alerts.until_firing("NodeDown")
        assert f"{directory}: damaged" in await run(cluster, f"salvage {directory} --dry-run")
        await run(cluster, f"salvage {directory}")
        await cluster.restart(1, timeout_s=WITHIN_S)
        await alerts.until_firing("DataSetAside")
        await run(cluster, "cluster delete-set-aside 1 --yes")
        await check_orders(cluster)
        await alerts.until_quiet()


@scenario(fires=["RemoteStoreUnowned"], follows=["operations.md#salvaging-offline"])
async def test_a_stopped_node_is_salvaged_to_another_disk(tmp_path):
    cluster = tiered_cluster(1, tmp_path)
    node = cluster.nodes[1]
    async with watched(cluster) as alerts:
        async with connect(cluster.servers) as client:
            await offload(client)
        await cluster.stop_node(1)
        (node.data_dir / "engine/CURRENT").unlink()
        await run(cluster, f"salvage {node.data_dir} --into {tmp_path / 'larger'}")
        node.data_dir = tmp_path / "larger"
        await cluster.restart(1, timeout_s=WITHIN_S)
        await alerts.until_firing("RemoteStoreUnowned")
        await run(cluster, "cluster own-remote-store --yes")
        await check_orders(cluster)
        await alerts.until_quiet()


@scenario(
    fires=["NotReady", "DataSetAside", "RemoteStoreUnowned"],
    follows=["operations.md#a-damaged-disk"],
)
async def test_a_damaged_majority_is_recovered(tmp_path):
    cluster = tiered_cluster(3, tmp_path)
    damaged = (1, 3)

    async def incomplete_preview():
        preview = await quorumq(cluster, "cluster", "recover", "--all", "--dry-run")
        return None if preview.out.count("has salvaged its data") == len(damaged) else preview

    async with watched(cluster) as alerts:
        async with connect(cluster.servers) as client:
            await offload(client)
            for _ in range(20):
                await client.send("orders", os.urandom(2_000))
            await in_sync(client, "orders")
        for node in cluster.nodes.values():
            node.kill()
        for node_id in damaged:
            cut_wal(cluster.nodes[node_id], 20_000)
        for node in cluster.nodes.values():
            node.start()
        await alerts.until_firing("NotReady")
        await alerts.until_firing("DataSetAside")
        await until_none(incomplete_preview, within_s=WITHIN_S)
        salvaged = cluster.nodes[1].client_endpoint
        await run(cluster, f"--server {salvaged} cluster recover --all --yes")
        for node_id in damaged:
            await run(cluster, f"cluster delete-set-aside {node_id} --yes")
        await alerts.until_firing("RemoteStoreUnowned")
        await run(cluster, "cluster own-remote-store --yes")
        await check_orders(cluster)
        await alerts.until_quiet()
