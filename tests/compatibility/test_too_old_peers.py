"""A node refuses to run beside a release that is too old, and such a cluster upgrades at once."""

from __future__ import annotations

import pytest

from cluster import features
from node.base.startup import EXIT_OK, WrongVersion
from node.local_cluster import LocalCluster
from node.local_node import LocalNode, NodeEnded
from quorumq import connect
from tests.compatibility.releases import CURRENT, Releases
from tests.compatibility.stored_data import (
    FREQUENT_CHECKPOINTS,
    SETTINGS,
    check_data_survived,
    checksums,
)
from tests.compatibility.upgrading import outdated
from tests.integration.watching import nodes, until_none

pytestmark = pytest.mark.exhaustive

BOTH_WAYS = "upgrade all nodes to 0.9.0 first, or stop all nodes"


async def start_in_vain(node: LocalNode) -> str:
    """Returns the last lines of the node's log."""
    node.start()
    assert await node.wait_ended(timeout_s=90) == WrongVersion.exit_code, node.last_words()
    return node.last_words()


@pytest.mark.parametrize(
    "commit", ["11b16a28", "ef639244", "48456098", "caa75d83", "e3a3ca73", "3060666", "2d91155b"]
)
async def test_a_rolling_upgrade_is_refused_and_a_majority_upgrades_at_once(
    release: Releases, commit: str
) -> None:
    old = release(commit)
    cluster = LocalCluster(environment=old.environment, settings=SETTINGS | FREQUENT_CHECKPOINTS)
    first, second, third = cluster.nodes.values()
    async with cluster, await connect(cluster.servers) as client:
        await old.program("stored_data", cluster.servers, "create", "write")
        old_version = (await client.admin.get_cluster()).machine_version

        assert await cluster.stop_node(1) == EXIT_OK
        files = checksums(first.data_dir)
        first.environment.clear()
        settings = first.settings
        for changes in {}, {"workers": 2}:
            first.settings = settings | changes
            assert BOTH_WAYS in await start_in_vain(first)
            assert checksums(first.data_dir) == files

        # Without other `peers`, the node learns of the old ones from its catalog.
        first.settings = settings | {"peers": f"1={first.peer_endpoint}"}
        assert BOTH_WAYS in await start_in_vain(first)
        first.settings = settings
        first.environment.update(old.environment)
        await cluster.restart(1)
        assert (await client.admin.get_cluster()).machine_version == old_version
        cluster.kill(3)  # The others need node 1 now.
        before = await old.program("stored_data", cluster.servers, "write", "dump")

        for node in first, second:
            node.kill()
            node.environment.clear()
        for node in first, second:
            node.start()
        await cluster.wait_ready()
        assert (await client.admin.get_cluster()).machine_version == features.SERVED_VERSION_MIN
        assert await CURRENT.program("stored_data", cluster.servers, "dump") == before

        assert "the version of quorumq that the others run" in await start_in_vain(third)
        assert cluster.running == [1, 2]
        third.environment.clear()
        await cluster.restart(3)
        await until_none(lambda: outdated(cluster, client))
        cluster.kill(1)
        await check_data_survived(cluster, before)


async def test_a_new_node_does_not_join_an_old_cluster(release: Releases) -> None:
    old = release("e3a3ca73").environment
    cluster = LocalCluster(1)
    cluster.nodes[1].environment.update(old)
    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("orders")
        with pytest.raises(NodeEnded, match=f"(?s)code 17.*{BOTH_WAYS}"):
            await cluster.add_node()
        assert not cluster.nodes[2].data_dir.exists()

        # The cluster may also appear after the node has started.
        assert await cluster.stop_node(1) == EXIT_OK
        newcomer = cluster.nodes[2]
        newcomer.start()

        async def is_starting() -> bool:
            return not newcomer.data_dir.exists()

        await until_none(is_starting)
        await cluster.restart(1)
        assert await newcomer.wait_ended(timeout_s=90) == WrongVersion.exit_code
        assert BOTH_WAYS in newcomer.last_words()
        assert list(await nodes(client)) == [1]
        await client.send("orders", b"unharmed")
