"""The alerts of tiered storage."""

import os
import shutil

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import Corrupt
from tests.integration.test_salvage import records_of
from tests.integration.watching import until_none
from tests.operations.alerts.harness import restart_until_ready, run, scenario, watched

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def store(tmp_path):
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.fixture
def cluster(store):
    return LocalCluster(1, settings={"remote_store": store, "retention_interval_ms": 500})


async def fill(client):
    for _ in range(3):
        await client.send("tiered", os.urandom(100_000))


async def local_offset(client):
    return (await client.admin.describe_topic("tiered")).partitions[0].local_offset


async def offload(client):
    await client.admin.create_topic("tiered", local_retention_bytes=65_536)
    await offload_more(client)


async def offload_more(client):
    """Appends records, and waits until the first of them is only in the store."""

    async def is_local():
        return await local_offset(client) <= first.offset

    first = await client.send("tiered", b"first")
    await fill(client)
    await until_none(is_local)


@scenario(
    fires=["RemoteStoreFailing", "RemoteObjectDamaged"],
    follows=["tiered-storage.md#when-the-store-fails"],
)
async def test_a_cluster_continues_after_its_store_is_lost(cluster, store):
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        await offload(client)
        (folder,) = store.iterdir()
        folder.rename(store.with_name("lost"))
        await fill(client)
        await alerts.until_firing("RemoteStoreFailing")
        first_local = await local_offset(client)
        folder.mkdir(exist_ok=True)
        (folder / "marker").write_text("new")
        async with client.reader("tiered", follow=False) as reader:
            with pytest.raises(Corrupt):
                await reader.getmany()
        await alerts.until_firing("RemoteObjectDamaged")
        await run(cluster, f"topic purge tiered --partition 0 --before {first_local} --yes")
        await alerts.until_quiet(except_for="DamagedRecords")  # It reports the failed read.


@scenario(
    fires=["RemoteStoreUnowned"],
    follows=["backups.md#copying-data-directories", "tiered-storage.md#ownership"],
)
async def test_a_restored_directory_is_given_the_store(cluster, tmp_path):
    async with watched(cluster) as alerts:
        async with connect(cluster.servers) as client:
            await offload(client)
        await cluster.stop()
        shutil.copytree(cluster.nodes[1].data_dir, tmp_path / "copy")
        cluster.wipe(1)
        shutil.move(tmp_path / "copy", cluster.nodes[1].data_dir)
        await cluster.start()
        await alerts.until_firing("RemoteStoreUnowned")
        await run(cluster, "cluster own-remote-store --yes")
        await alerts.until_quiet()


@scenario(fires=["RemoteObjectDamaged"], follows=["tiered-storage.md#when-the-store-fails"])
async def test_a_cluster_moves_to_another_store_while_it_is_written_and_read(store):
    cluster = LocalCluster(settings={"remote_store": store, "retention_interval_ms": 500})
    new_store = store.with_name("new")
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        await offload(client)
        shutil.copytree(store, new_store)
        await offload_more(client)
        for node_id in cluster.nodes:
            await restart_until_ready(cluster, node_id, remote_store=new_store)
            await fill(client)
        with pytest.raises(Corrupt):
            await records_of(client, "tiered")
        await alerts.until_firing("RemoteObjectDamaged")
        shutil.copytree(store, new_store, dirs_exist_ok=True)
        shutil.rmtree(store)
        await offload_more(client)
        await alerts.until_quiet(except_for="DamagedRecords")  # It reports the failed read.
        last = await client.send("tiered", b"last")
        assert list(await records_of(client, "tiered")) == list(range(last.offset + 1))
