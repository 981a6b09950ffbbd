"""A real node tells a copy of its data directory from the renamed directory."""

import os
import shutil

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.backups import values
from tests.integration.command import quorumq
from tests.integration.watching import until_none

pytestmark = pytest.mark.longer


async def test_only_a_copied_directory_needs_the_command(tmp_path):
    (tmp_path / "store").mkdir()
    settings = {"remote_store": tmp_path / "store", "retention_interval_ms": 100}
    first, renamed, copied = (
        LocalCluster(1, base_dir=tmp_path / name, settings=settings) for name in "abc"
    )
    sent = [os.urandom(100_000) for _ in range(3)]

    async def is_local():
        return not (await client.admin.describe_topic("t")).partitions[0].local_offset

    async def is_owner():
        return not (await client.admin.get_cluster()).nodes[0].remote_ownership_problem

    async with first, connect(first.servers) as client:
        await client.admin.create_topic("t", local_retention_bytes=65_536)
        for value in sent:
            await client.send("t", value)
        await until_none(is_local)
    os.renames(first.nodes[1].data_dir, renamed.nodes[1].data_dir)
    async with renamed, connect(renamed.servers) as client:
        assert not await client.admin.own_remote_store()
    shutil.copytree(renamed.nodes[1].data_dir, copied.nodes[1].data_dir)
    async with copied, connect(copied.servers) as client:
        await until_none(is_owner)
        assert await values(client, "t") == sent
        assert "own-remote-store" in str(await quorumq(copied, "cluster", "health"))
        assert "taken" in str(await quorumq(copied, "cluster", "own-remote-store", "--yes"))
        assert await is_owner()
