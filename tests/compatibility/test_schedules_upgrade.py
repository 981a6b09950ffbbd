"""Tests schedules during and after a rolling upgrade from a release without them."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import FeatureNotEnabled
from tests.compatibility.releases import Releases
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.watching import until_none
from tests.simulation.schedules.harness import finished, numbers


@pytest.mark.exhaustive
async def test_schedules_begin_once_all_nodes_are_upgraded(release: Releases) -> None:
    async with (
        LocalCluster(environment=release("a23290fc").environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load")
        await upgrade(cluster, client, 1)
        for node_id in (1, 2):
            async with await connect(cluster.nodes[node_id].client_endpoint) as caller:
                with pytest.raises(FeatureNotEnabled):
                    await caller.schedules.create_schedule(b"refused", topic="load")
        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        await client.schedules.create_schedule(b"tick", topic="load", period_ms=100, repeat=99)
        for node_id in cluster.nodes:
            cluster.kill(node_id)
            await cluster.restart(node_id)
        await finished(client)
        assert await numbers(client, "load") == list(range(1, 101))
