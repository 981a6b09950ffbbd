"""Data folders written by b8c6abc are detected, and `quorumq migrate` converts them."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from node.base.startup import DataFolderInUse, DataFolderUnusable, MigrationRequired
from node.local_cluster import LocalCluster
from node.local_node import NodeEnded
from node.store.migration.folder import migrate
from node.store.storage import keys
from node.store.storage.folder import DataFolder
from quorumq import connect
from tests.compatibility.releases import CURRENT, PROGRAMS, Release, Releases
from tests.compatibility.stored_data import (
    FREQUENT_CHECKPOINTS,
    SETTINGS,
    check_data_survived,
    checksums,
)
from tests.compatibility.upgrading import outdated
from tests.integration.watching import in_sync, until_none
from tests.tiers import tiered

Written = tuple[Path, dict[str, Any]]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def written(release: Releases, tmp_path_factory: pytest.TempPathFactory) -> Written:
    """Returns the folder of a killed one-node cluster, and a dump of its data."""
    old, base = release("b8c6abc"), tmp_path_factory.mktemp("written")
    async with LocalCluster(1, base_dir=base, environment=old.environment, settings=SETTINGS) as c:
        steps = ("create", "write", "reuse_sequence", "dump")
        return base, await old.program("stored_data", c.servers, *steps)


@pytest_asyncio.fixture(loop_scope="session")
async def stopped(written: Written, tmp_path: Path) -> AsyncIterator[LocalCluster]:
    base = shutil.copytree(written[0], tmp_path / "copy")
    cluster = LocalCluster(1, base_dir=base, settings=SETTINGS)
    yield cluster
    await cluster.close()


async def start(cluster: LocalCluster, code: Release) -> None:
    for node in cluster.nodes.values():
        node.environment = code.environment
    await cluster.start(timeout_s=90)


def rows(folder: Path) -> dict[bytes, bytes]:
    with closing(DataFolder.open(folder, node_id=1)) as opened:
        return dict(opened.engine.scan(b"", keys.COMMIT_NUMBER))


async def run_command(folder: Path, *options: str) -> Any:
    arguments = ("-m", "node", "-o", "json", "migrate", "--data-dir", folder, *options)
    return json.loads(await CURRENT.output(*arguments))


async def test_a_refused_start_and_a_dry_run_change_nothing(
    stopped: LocalCluster, release: Releases
) -> None:
    folder = stopped.nodes[1].data_dir
    before = checksums(folder)
    with pytest.raises(NodeEnded, match=r"(?s)code 12.*MIGRATION_REQUIRED.*quorumq migrate"):
        await start(stopped, CURRENT)
    assert (await run_command(folder, "--dry-run"))["status"] == "migratable"
    assert checksums(folder) == before
    await start(stopped, release("b8c6abc"))
    with pytest.raises(DataFolderInUse):
        await migrate(folder)


async def test_one_node_keeps_its_data_and_gains_queues(
    stopped: LocalCluster, written: Written, release: Releases
) -> None:
    folder = stopped.nodes[1].data_dir
    report = await run_command(folder)
    assert (report["status"], report["topics"], report["subscriptions"]) == ("migrated", 3, 3)
    assert not (await migrate(folder)).was_needed
    with pytest.raises(NodeEnded, match="NEWER_FORMAT"):
        await start(stopped, release("b8c6abc"))
    await start(stopped, CURRENT)
    await check_data_survived(stopped, written[1])
    async with await connect(stopped.servers) as client:
        await until_none(lambda: outdated(stopped, client))
        # Programs commonly repeat this call at every start.
        await client.admin.create_topic("trimmed", retention_bytes=1 << 20)
        await client.admin.create_subscription("orders", "timed", kind="stream")
        await client.admin.create_subscription("mixed", "jobs", kind="queue", start="earliest")
        async with client.consumer("mixed", "jobs") as consumer:
            jobs = aiter(consumer)
            assert [(await anext(jobs)).value for _ in range(3)] == [b"a", b"b", b"c"]


async def test_a_folder_on_which_5c4ed57_crashed_is_migrated(
    stopped: LocalCluster, written: Written, release: Releases
) -> None:
    with pytest.raises(NodeEnded, match="not a membership"):
        await start(stopped, release("5c4ed57"))
    assert (await migrate(stopped.nodes[1].data_dir)).was_needed
    await start(stopped, CURRENT)
    await check_data_survived(stopped, written[1])


async def test_a_migration_killed_at_any_step_can_be_repeated(
    written: Written, tmp_path: Path
) -> None:
    source, points = written[0] / "node-1", 8
    results = []
    for point in range(points + 1):
        folder = shutil.copytree(source, tmp_path / str(point))
        ran = await CURRENT.run(PROGRAMS / "interrupted_migration.py", folder, point)
        assert ran.returncode == (-signal.SIGKILL if point < points else 0), ran.stderr
        if point < points - 1:  # the last point follows the last write
            with pytest.raises(MigrationRequired):
                DataFolder.open(folder, node_id=1)
        await migrate(folder)
        results.append(rows(folder))
        shutil.rmtree(folder)
    assert len(results[-1]) > 100
    assert all(result == results[-1] for result in results)


async def test_a_damaged_or_foreign_folder_is_left_unchanged(stopped: LocalCluster) -> None:
    folder = stopped.nodes[1].data_dir
    for log in folder.glob("engine/*.log"):
        log.write_bytes(log.read_bytes()[:1000])
    before = checksums(stopped.base_dir)
    with pytest.raises(DataFolderUnusable, match="damaged"):
        await migrate(folder)
    with pytest.raises(DataFolderUnusable, match="not a data folder"):
        await migrate(stopped.base_dir)
    assert checksums(stopped.base_dir) == before


@pytest.mark.parametrize("checkpointing", tiered([[1, 2], [3]]), ids=["by_checkpoint", "by_log"])
async def test_three_nodes_agree_and_a_lagging_one_catches_up(
    release: Releases, checkpointing: list[int]
) -> None:
    old = release("b8c6abc")
    cluster = LocalCluster(environment=old.environment, settings=SETTINGS)
    for node_id in checkpointing:
        cluster.nodes[node_id].settings.update(FREQUENT_CHECKPOINTS)
    folders = [node.data_dir for node in cluster.nodes.values()]
    async with cluster:
        await old.program("stored_data", cluster.servers, "create", "move_replica", "write")
        cluster.kill(3)
        steps = ("write", *["reuse_sequence"] * 4, "dump")
        before = await old.program("stored_data", cluster.servers, *steps)
        cluster.kill(2)
        await cluster.stop_node(1)
        versions = await old.program("catalog_versions", *folders)
        assert all("0" not in versions[node_id - 1] for node_id in checkpointing)
        assert "0" in versions[1] or "0" in versions[2], "one node must replay its whole log"
        for folder in folders:
            await migrate(folder)
        assert await CURRENT.program("catalog_versions", *folders) == versions
        await start(cluster, CURRENT)
        async with await connect(cluster.servers) as client:
            await until_none(lambda: outdated(cluster, client))
            # As the leader, the node that lagged serves the reads below.
            for topic, partitions in (("orders", 3), ("mixed", 1), ("trimmed", 1)):
                await in_sync(client, topic)
                for partition in range(partitions):
                    await client.admin.transfer_leader(topic, partition, to_node_id=3)
        await check_data_survived(cluster, before)
        assert not list(cluster.base_dir.glob("*/set-aside-*"))
