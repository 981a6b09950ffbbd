"""The alerts of disks that are full, hang or hold damaged data."""

import asyncio
import os
from contextlib import asynccontextmanager, closing, suppress

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from jepsen.disk import FaultyDisk
from jepsen.installation import FOLDER
from node.local_cluster import LocalCluster
from node.store.storage import keys
from node.store.storage.folder import DataFolder, FolderLimits
from quorumq import connect
from quorumq.errors import Corrupt, QuorumqError
from tests.integration.command import quorumq
from tests.integration.disks import hang_while_present, small_disk
from tests.integration.watching import in_sync
from tests.operations.alerts.harness import SOON_DEAD, WITHIN_S, run, scenario, watched
from tests.simulation.damage import change_checkpoint_version

pytestmark = pytest.mark.exhaustive

ORDERS_GROUP_ID = CONTROLLER_GROUP_ID + 1  # that of the first topic
EARLY_CHECKPOINTS = {"checkpoint_entries_max": 50}
LATER_RECORDS = 200  # Damage near the end of a log would be found at the start, and salvaged.


@asynccontextmanager
async def data_of(cluster, node_id):
    """Yields the DataFolder of a node, which is stopped meanwhile."""
    await cluster.stop_node(node_id)
    directory = cluster.nodes[node_id].data_dir
    with closing(DataFolder.open(directory, node_id=node_id, limits=FolderLimits())) as folder:
        yield folder
        await folder.engine.sync()
    await cluster.restart(node_id, timeout_s=WITHIN_S)


def replace_in_rows(engine, old, new):
    batch = engine.new_batch()
    for key, row in engine.scan(ORDERS_GROUP_ID.to_bytes(8), (ORDERS_GROUP_ID + 1).to_bytes(8)):
        if old in row:
            batch.put(key, row.replace(old, new))
    engine.write(batch)


@scenario(fires=["DiskFull"], follows=["operations.md#a-full-disk"])
async def test_a_full_disk_gets_room(tmp_path):
    with small_disk(tmp_path / "disk", megabytes=256) as disk:
        cluster = LocalCluster(1, base_dir=disk, settings={"disk_free_bytes_min": "128MiB"})
        async with watched(cluster) as alerts, connect(cluster.servers) as client:
            await client.admin.create_subscription("orders", "billing", kind="queue")
            await client.send("orders", os.urandom(100_000))
            (disk / "unrelated").write_bytes(bytes(140 << 20))
            await alerts.until_firing("DiskFull")
            await run(cluster, "topic purge orders --yes")
            (disk / "unrelated").unlink()
            await alerts.until_quiet()


@scenario(fires=["PublishersStopped"], follows=["operations.md#a-backlog-that-nobody-consumes"])
async def test_a_backlog_without_consumers_is_stopped_and_purged(tmp_path):
    with small_disk(tmp_path / "disk", megabytes=256) as disk:
        cluster = LocalCluster(1, base_dir=disk, settings={"disk_free_bytes_min": "128MiB"})
        async with watched(cluster) as alerts, connect(cluster.servers) as client:
            with suppress(QuorumqError):
                for _ in range(1_000):
                    await client.send("jobs", os.urandom(250_000), timeout_ms=5_000)
            await alerts.until_firing("PublishersStopped", topic="default/jobs")
            await client.send("orders", b"unrelated")
            await run(cluster, "queue purge jobs --yes")
            await alerts.until_quiet()
            await client.send("jobs", b"again")


@scenario(follows=["operations.md#equally-slow-disks"])
async def test_a_slow_disk_is_reported_until_it_recovers(tmp_path):
    async def until_reported(expected):
        async with asyncio.timeout(WITHIN_S):
            while ("disk is slow" in (await quorumq(cluster, "cluster", "health")).err) != expected:
                await client.send("orders", b"meanwhile")

    mount = tmp_path / "disk"
    mount.mkdir()
    with closing(FaultyDisk(mount, contents=tmp_path, builds=FOLDER)) as disk:
        cluster = LocalCluster(1, settings={"data_dir": mount})
        async with watched(cluster) as alerts, connect(cluster.servers) as client:
            disk.delay(ms=400)
            await until_reported(True)
            disk.delay(ms=0)
            await until_reported(False)
            await alerts.until_quiet()


@scenario(fires=["DiskHangs"])
async def test_a_disk_hangs_for_a_while(tmp_path):
    mount = tmp_path / "disk"
    mount.mkdir()
    with closing(FaultyDisk(mount, contents=tmp_path, builds=FOLDER)) as disk:
        cluster = LocalCluster(1, settings={"data_dir": mount})
        async with watched(cluster) as alerts:
            disk.delay(ms=20_000)  # Even an idle node flushes, to save its time.
            await alerts.until_firing("DiskHangs")
            disk.delay(ms=0)
            await alerts.until_quiet()


@scenario(fires=["DiskLagsBehind"], follows=["operations.md#a-slow-or-hanging-disk"])
async def test_a_node_whose_disk_hangs_returns_by_itself(tmp_path):
    cluster = LocalCluster()
    flag = tmp_path / "hangs"
    hang_while_present(cluster.nodes[3], flag)
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        flag.touch()
        await client.send("orders", b"meanwhile")
        await alerts.until_firing("DiskLagsBehind", instance=cluster.nodes[3].metrics_endpoint)
        flag.unlink()
        await alerts.until_quiet()
        await run(cluster, "cluster health")


@pytest.mark.parametrize("nodes", [1, 3], ids=["salvaged", "copied anew"])
@scenario(fires=["DataSetAside"], follows=["operations.md#a-damaged-disk"])
async def test_damaged_data_is_set_aside_and_deleted(nodes):
    cluster = LocalCluster(nodes, settings=SOON_DEAD)
    async with watched(cluster) as alerts:
        async with data_of(cluster, 1) as folder:
            batch = folder.engine.new_batch()
            batch.put(keys.group_key(ORDERS_GROUP_ID, keys.LOG_META), b"damaged")
            folder.engine.write(batch)
        await alerts.until_firing("DataSetAside")
        await run(cluster, "cluster delete-set-aside 1 --yes")
        await alerts.until_quiet()


@scenario(fires=["DamagedRecords"], follows=["operations.md#a-damaged-record"])
async def test_a_damaged_record_is_cancelled():
    cluster = LocalCluster(1, settings=EARLY_CHECKPOINTS)
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        await client.admin.create_subscription("orders", "billing", kind="queue")
        await client.send("orders", b"intact")
        for _ in range(LATER_RECORDS):
            await client.send("orders", b"later")
        async with data_of(cluster, 1) as folder:
            replace_in_rows(folder.engine, b"intact", b"broken")
        async with client.consumer("orders", "billing") as consumer, asyncio.timeout(WITHIN_S):
            with pytest.raises(Corrupt):
                await anext(consumer)
            await alerts.until_firing("DamagedRecords", reason="CORRUPT")
            await run(cluster, "record cancel orders billing 0:1")
            for _ in range(LATER_RECORDS):
                (await anext(consumer)).ack()
        await alerts.until_quiet(except_for="DamagedRecords")


@pytest.mark.logs_exception("can not be opened")
@scenario(fires=["ReplicaFailed"], follows=["operations.md#a-failed-replica"])
async def test_a_replica_that_cannot_be_opened_is_moved():
    cluster = LocalCluster(settings=EARLY_CHECKPOINTS)
    async with watched(cluster) as alerts:
        async with connect(cluster.servers) as client:
            for _ in range(LATER_RECORDS):
                await client.send("orders", b"later")
            await in_sync(client, "orders")
        async with data_of(cluster, 3) as folder:
            change_checkpoint_version(folder, ORDERS_GROUP_ID)
        await alerts.until_firing("ReplicaFailed", instance=cluster.nodes[3].metrics_endpoint)
        await cluster.add_node()
        alerts.scrape(cluster)
        await run(cluster, "cluster move-replica orders 0 --from 3 --to 4")
        await alerts.until_quiet()
