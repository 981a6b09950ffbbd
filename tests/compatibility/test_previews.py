"""The commands that preview an alteration work with nodes that cannot."""

from __future__ import annotations

import shlex

import pytest

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.integration.command import Ended, quorumq
from tests.integration.watching import until_none


@pytest.mark.exhaustive
async def test_alterations_during_an_upgrade(release: Releases) -> None:
    async with LocalCluster(3, environment=release("ef639244").environment) as cluster:

        async def run(node_id: int, line: str) -> Ended:
            server = cluster.nodes[node_id].client_endpoint
            return await quorumq(cluster, *shlex.split(line), "--server", server)

        async with await connect(cluster.servers) as client:
            await client.admin.create_topic("orders")
            await client.admin.create_subscription("orders", "work", kind="queue")
            for _ in range(12):
                await client.send("orders", bytes(200_000), key=b"key")
        limit = "topic alter orders --retention-bytes 1MiB"
        assert (await run(1, f"{limit} --dry-run")).code != failures.OK
        for line in (
            "topic alter orders --retention 7d",
            "subscription alter orders work --lease 9s",
        ):
            harmless = await run(1, line)
            assert (harmless.code, harmless.err) == (failures.OK, "")
        assert (await run(1, limit)).code == failures.USAGE
        limited = await run(1, f"{limit} --yes")
        assert limited.code == failures.OK
        assert "warning: this change deletes 7 messages" in limited.err

        await cluster.stop_node(2)
        cluster.nodes[2].environment = {}
        await cluster.restart(2)

        async def lacks_warning() -> bool:
            # The balancer may return the partition to the upgraded node at any time.
            async with await connect(cluster.servers) as client:
                await client.admin.transfer_leader("orders", 0, to_node_id=1)
            tried = await run(2, "subscription alter orders work --selector 'a = 1' --dry-run")
            return "older release cannot count" not in tried.err

        await until_none(lacks_warning)
