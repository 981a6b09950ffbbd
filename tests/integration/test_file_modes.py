"""Checks that other accounts can read no file that a real node writes."""

import os

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect

pytestmark = pytest.mark.longer


@pytest.fixture
def open_umask():
    former = os.umask(0)
    yield
    os.umask(former)


@pytest.mark.usefixtures("open_umask")
async def test_new_files_are_private_and_a_start_closes_existing_ones(tmp_path):
    audit = tmp_path / "audit"
    settings = {"audit_file": audit}
    async with LocalCluster(1, base_dir=tmp_path / "c", workers=2, settings=settings) as cluster:
        node = cluster.nodes[1]

        def written():
            return [audit, node.log_path, node.data_dir, *node.data_dir.rglob("*")]

        def open_to_others():
            return [path for path in written() if path.stat().st_mode & 0o077]

        async with connect(cluster.servers) as client:
            await client.admin.create_topic("before")
            audit.rename(tmp_path / "audit.1")  # The node creates it anew, as after logrotate.
            await client.admin.create_topic("after", partitions=2)
            await client.send("after", b"x")
        await cluster.stop_node(1)
        assert any(node.data_dir.glob("workers/1/engine/*.log"))
        assert not open_to_others()

        (node.data_dir / "set-aside-1").mkdir()
        (node.data_dir / "set-aside-1/reason.txt").write_text("a test")
        for path in written():
            path.chmod(0o755 if path.is_dir() else 0o644)
        await cluster.restart(1)
        await cluster.stop_node(1)
        assert not open_to_others()
