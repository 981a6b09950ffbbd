"""An upgrade from older code, under load: nothing is lost, repeated or reordered, and in the end
every partition is at the newest machine version."""

from __future__ import annotations

import pytest

from cluster import features
from node.base.startup import EXIT_OK, WrongVersion
from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.compatibility.releases import LATEST, Releases
from tests.compatibility.upgrading import SETTINGS, outdated, upgrade, upgrade_all
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import in_sync, until_none
from tests.stress.chaos import PARTITIONS, Traffic

BATCHES = 250  # of a partition, so that its log no longer begins with its first entry
BATCH_BYTES = 64
PROGRESS = 60  # records


async def test_a_rolling_upgrade_loses_repeats_and_reorders_nothing(release: Releases) -> None:
    old_code = release(LATEST).environment
    async with (
        LocalCluster(environment=old_code, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
        await connect(cluster.servers) as other,
    ):
        await client.admin.create_topic("load", partitions=PARTITIONS)
        traffic = Traffic(client, other, "load", pause_s=0.25)
        for node_id in cluster.nodes:
            version = (await client.admin.get_cluster()).machine_version
            assert version == features.SERVED_VERSION_MIN
            await upgrade(cluster, client, node_id)
            if node_id == 1:
                await copy_between_versions(cluster, client)
        await until_none(lambda: outdated(cluster, client))
        await traffic.finish(within_s=60.0)
        traffic.history.check()
        if features.MACHINE_VERSION == features.SERVED_VERSION_MIN:
            return
        # There is no way back: old code must not apply what it does not know.
        assert await cluster.stop_node(3) == EXIT_OK
        cluster.nodes[3].environment.update(old_code)
        await cluster.restart(3, wait=False)
        assert await cluster.nodes[3].wait_ended(timeout_s=20.0) == WrongVersion.exit_code


@pytest.mark.exhaustive
@pytest.mark.parametrize("commit", ["3060666", "5c4ed57", "a23290fc", "ef639244", "11b16a28"])
async def test_consumers_keep_what_they_hold_while_all_nodes_stop_for_an_upgrade(
    release: Releases, commit: str
) -> None:
    async with (
        LocalCluster(environment=release(commit).environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
        QueueLoad(client, "load", pause_s=0.1).running() as load,
    ):
        await client.admin.create_topic("atomic", partitions=2)
        await upgrade_all(cluster, client)
        await load.progress(PROGRESS)
        await check_transactions_work(client)


async def copy_between_versions(cluster: LocalCluster, client: Client) -> None:
    """Each node has a partition of its own, and then gets those of the two others by checkpoint:
    old code what new code sends, and the other way round."""
    await client.admin.create_topic("copied", partitions=3, replication_factor=1)
    async with client.producer("copied", batch_bytes_max=BATCH_BYTES) as producer:
        for number in range(3 * BATCHES):
            producer.send(b"x" * BATCH_BYTES, partition=number % 3)
    altered = await client.admin.alter_topic("copied", replication_factor=3)
    assert altered.operation_id
    await in_sync(client, "copied")
    for node in cluster.nodes.values():
        assert node.log_path.read_text().count("caught up to") >= 2, f"node {node.node_id}"


async def check_transactions_work(client: Client) -> None:
    transaction = await client.transaction().start()
    transaction.send("atomic", b"aborted", partition=0)
    await transaction.flush()
    await transaction.abort()
    await send_to_both_partitions(client, b"committed")
    async with client.reader("atomic", start="earliest", follow=False) as reader:
        assert [record.value async for record in reader] == [b"committed"] * 2


async def send_to_both_partitions(client: Client, value: bytes) -> None:
    async with client.transaction() as transaction:
        for partition in range(2):
            transaction.send("atomic", value, partition=partition)
