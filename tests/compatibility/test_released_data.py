"""The current nodes open the data folders of every release without a migration."""

from __future__ import annotations

import pytest

from node.base.encryption.key_file import create_key_file
from node.local_cluster import LocalCluster
from node.store.migration.folder import migrate
from quorumq import connect
from tests.compatibility.releases import CURRENT, Releases
from tests.compatibility.stored_data import FREQUENT_CHECKPOINTS, SETTINGS, check_data_survived
from tests.integration.backups import contents, restore
from tests.integration.test_encryption_keys import until_encrypted


@pytest.mark.parametrize(
    "commit",
    [
        "3060666",
        "5c4ed57",
        "a23290fc",
        "df9194ee",
        "5d78f39d",
        "e3a3ca73",
        "2d91155b",
        "caa75d83",
        "48456098",
        "ef639244",
        "11b16a28",
        "17f5be18",
    ],
)
async def test_the_folders_of_a_killed_cluster_open_whole(release: Releases, commit: str) -> None:
    old, settings = release(commit), SETTINGS | FREQUENT_CHECKPOINTS
    async with LocalCluster(environment=old.environment, settings=settings) as cluster:
        steps = ("create", "write", "acknowledge_even_jobs", "dump")
        before = await old.program("stored_data", cluster.servers, *steps)
        for node in cluster.nodes.values():
            node.kill()
            node.environment.clear()
            assert not (await migrate(node.data_dir)).was_needed
        await cluster.start()
        await check_data_survived(cluster, before)
        async with (
            await connect(cluster.servers) as client,
            client.consumer("jobs", "workers") as consumer,
        ):
            jobs = aiter(consumer)
            assert sorted([(await anext(jobs)).offset for _ in range(5)]) == [1, 3, 5, 7, 9]


async def test_the_folder_and_a_backup_of_the_last_release_open_before_and_after_encryption(
    release: Releases, tmp_path
) -> None:
    old, settings = release("60ec274c"), SETTINGS | FREQUENT_CHECKPOINTS
    async with LocalCluster(1, environment=old.environment, settings=settings) as cluster:
        before = await old.program("stored_data", cluster.servers, "create", "write", "dump")
        await old.output("-m", "node", "--server", cluster.servers, "backup", "create", tmp_path)
        (node := cluster.nodes[1]).kill()
        node.environment.clear()
        await cluster.start()
        assert await CURRENT.program("stored_data", cluster.servers, "dump") == before
        node.kill()
        key = create_key_file(cluster.key_file)
        node.settings["encryption_key_file"] = cluster.key_file
        await cluster.start()
        async with await connect(cluster.servers) as client:
            await until_encrypted(client, key)
            stored = await contents(client, "orders")
            await check_data_survived(cluster, before)
            await restore(client, tmp_path, {"orders": "copy"})
            assert await contents(client, "copy") == stored
