"""Tests that connections can be listed while some nodes run a release without those calls."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.test_upgrade import SETTINGS, upgrade
from tests.integration.command import quorumq


@pytest.mark.exhaustive
async def test_older_nodes_are_named_and_queues_are_still_described(release: Releases) -> None:
    async with (
        LocalCluster(environment=release("a23290fc").environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.routing.declare_queue("load")
        described = await quorumq(cluster, "queue", "describe", "load")
        assert (described.code, described.err) == (0, "")
        await upgrade(cluster, client, 1)
        newer = "--server", cluster.nodes[1].client_endpoint
        async with connect(cluster.nodes[1].client_endpoint) as operator:
            found = await operator.admin.list_connections()
        assert [(one.node_id, one.is_older) for one in found.unlisted_nodes] == [
            (2, True),
            (3, True),
        ]
        assert {one.node_id for one in found.connections} == {1}
        listed = await quorumq(cluster, "connection", "list", *newer)
        assert "the clients of node 3 are missing: runs an older version" in listed.err
