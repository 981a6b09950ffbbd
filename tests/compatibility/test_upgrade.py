"""A rolling upgrade from older code, under load: nothing is lost, repeated or reordered, and in the
end every partition is at the newest machine version."""

from __future__ import annotations

import re
import shutil

import pytest

from cluster import features
from node.base.startup import EXIT_OK, WrongVersion
from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import TransactionAborted
from tests.compatibility.releases import REPOSITORY, Release, Releases
from tests.integration.metrics import metrics
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import in_sync, until_none
from tests.stress.chaos import PARTITIONS, Traffic

SETTINGS = {"checkpoint_entries_max": 100, "tail_bytes_max": "4KiB"}  # much is in checkpoints
BATCHES = 250  # of a partition, so that its log no longer begins with its first entry
BATCH_BYTES = 64
PROGRESS = 60  # records


@pytest.fixture(scope="module")
def old_code(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which this interpreter runs nodes of older code. No release has machine
    version 1. So it is this very code, but it knows that version alone."""
    folder = tmp_path_factory.mktemp("old")
    unneeded = shutil.ignore_patterns("node_modules")
    for room in ("cluster", "node", "clients/python"):
        shutil.copytree(REPOSITORY / room, folder / room, ignore=unneeded)
    path = folder / "cluster/features.py"
    text, count = re.subn(r"(?m)^(MACHINE_VERSION: Final = )\d+$", r"\g<1>1", path.read_text())
    assert count == 1
    path.write_text(text)
    return Release(folder).environment


async def test_a_rolling_upgrade_loses_repeats_and_reorders_nothing(
    old_code: dict[str, str],
) -> None:
    async with (
        LocalCluster(environment=old_code, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
        await connect(cluster.servers) as other,
    ):
        await client.admin.create_topic("load", partitions=PARTITIONS)
        traffic = Traffic(client, other, "load", pause_s=0.25)
        for node_id in cluster.nodes:
            assert (
                await client.admin.get_cluster()
            ).machine_version == features.MACHINE_VERSION_MIN
            await upgrade(cluster, client, node_id)
            if node_id == 1:
                await copy_between_versions(cluster, client)
        await until_none(lambda: outdated(cluster, client))
        await traffic.finish(within_s=60.0)
        traffic.history.check()
        # There is no way back: old code must not apply what it does not know.
        assert await cluster.stop_node(3) == EXIT_OK
        cluster.nodes[3].environment.update(old_code)
        await cluster.restart(3, wait=False)
        assert await cluster.nodes[3].wait_ended(timeout_s=20.0) == WrongVersion.exit_code


@pytest.mark.exhaustive
@pytest.mark.parametrize("commit", ["3060666", "5c4ed57", "a23290fc"])
async def test_consumers_keep_what_they_hold_through_an_upgrade_from_a_release(
    release: Releases, commit: str
) -> None:
    async with (
        LocalCluster(environment=release(commit).environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
        QueueLoad(client, "load", pause_s=0.1).running() as load,
    ):
        for node_id in cluster.nodes:
            await upgrade(cluster, client, node_id)
            await load.progress(PROGRESS)
            if node_id == 1:
                await copy_between_versions(cluster, client)
                await check_transactions_are_refused(cluster, client)
        await until_none(lambda: outdated(cluster, client))
        await load.progress(PROGRESS)
        await check_transactions_work(client)


async def upgrade(cluster: LocalCluster, client: Client, node_id: int) -> None:
    assert await cluster.stop_node(node_id) == EXIT_OK
    cluster.nodes[node_id].environment.clear()
    await cluster.restart(node_id)
    await in_sync(client, "load")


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


async def check_transactions_are_refused(cluster: LocalCluster, client: Client) -> None:
    """Asks the upgraded node 1 and the older node 2."""
    await client.admin.create_topic("atomic", partitions=2)
    for node_id in (1, 2):
        async with await connect(cluster.nodes[node_id].client_endpoint) as caller:
            with pytest.raises(TransactionAborted) as caught:
                await send_to_both_partitions(caller, b"refused")
            assert caught.value.abort_reason == "FEATURE_NOT_ENABLED", caught.value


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


async def outdated(cluster: LocalCluster, client: Client) -> str:
    version = (await client.admin.get_cluster()).machine_version
    if version != features.MACHINE_VERSION:
        return f"the cluster is at machine version {version}"
    replicas = [await metrics(node) for node in cluster.nodes.values()]
    count = sum(told["quorumq_outdated_replicas"] for told in replicas)
    return f"{count} replicas are at an older machine version" if count else ""
