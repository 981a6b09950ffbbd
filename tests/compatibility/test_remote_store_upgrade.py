"""A cluster keeps using the remote store of 5d78f39d through an upgrade, and owns it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import SETTINGS, upgrade_all
from tests.integration.backups import values
from tests.integration.watching import until_none


@pytest.mark.exhaustive
async def test_the_upgraded_cluster_owns_its_store(release: Releases, tmp_path: Path) -> None:
    settings = {**SETTINGS, "remote_store": str(tmp_path), "retention_interval_ms": 200}
    sent: list[bytes] = []

    async def excess() -> int:
        (partition,) = (await client.admin.describe_topic("load")).partitions
        return max(0, len(sent) - 2 - partition.local_offset)

    async def offload() -> None:
        for _ in range(4):
            sent.append(os.urandom(50_000))
            await client.send("load", sent[-1])
        await until_none(excess)

    async def unmarked() -> int:
        objects = [path for path in tmp_path.rglob("0*") if path.is_file()]
        return len(objects) - len(list(tmp_path.rglob("unused-*")))

    async with (
        LocalCluster(environment=release("5d78f39d").environment, settings=settings) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load", local_retention_bytes=100_000)
        await offload()
        await upgrade_all(cluster, client)
        await offload()
        assert await values(client, "load") == sent
        assert not await client.admin.own_remote_store()
        await client.admin.delete_topic("load")
        await until_none(unmarked)
