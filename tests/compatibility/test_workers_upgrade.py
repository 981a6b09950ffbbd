"""Workers in a cluster that is upgraded from a release without them."""

from __future__ import annotations

import pytest

from node.base import startup
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import stop_and_upgrade
from tests.integration.metrics import metrics
from tests.integration.test_workers import WITHIN_S, assert_complete, exit_code_of, fill
from tests.integration.watching import until_none


@pytest.mark.exhaustive
async def test_workers_start_after_the_upgrade_and_then_lock_the_release_out(
    release: Releases,
) -> None:
    old = release("a23290fc").environment
    async with LocalCluster(2, environment=old) as cluster:
        async with await connect(cluster.servers) as client:
            await fill(client)
        node = cluster.nodes[1]
        node.settings["workers"] = 2
        await stop_and_upgrade(cluster)

        async def waiting() -> float:
            return 2 - (await metrics(node))["quorumq_worker_ready"]

        await until_none(waiting, within_s=WITHIN_S)
        await assert_complete(cluster)
        assert await cluster.stop_node(1) == startup.EXIT_OK
        del node.settings["workers"]
        node.environment.update(old)
        assert await exit_code_of(node) == startup.NewerFormat.exit_code
