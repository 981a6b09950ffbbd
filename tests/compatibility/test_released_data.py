"""The current nodes open the data folders of every release without a migration."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from node.store.migration.folder import migrate
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.stored_data import FREQUENT_CHECKPOINTS, SETTINGS, check_data_survived


@pytest.mark.parametrize("commit", ["3060666", "5c4ed57", "a23290fc", "df9194ee"])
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
