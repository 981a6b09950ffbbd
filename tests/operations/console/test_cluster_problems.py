"""The overview names the risks that `quorumq cluster health` warns of."""

from __future__ import annotations

import pytest

import quorumq
from node.local_cluster import LocalCluster
from tests.operations.console.driver import Console

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.exhaustive]


async def test_fragile_topics_and_an_emptied_node(
    console: Console, client: quorumq.Client, cluster: LocalCluster
) -> None:
    await client.admin.create_topic("pair", replication_factor=2)
    await console.open("")
    await console.shows("cannot survive the failure of a node: default/pair")
    await client.admin.create_topic("shop.20eu.esc/triple")
    await client.admin.drain_node(3)
    await console.shows("The drain of node 3 waits")
    await console.shows("quorumq cluster drain 3 --lower-replication")
    await console.shows("shop eu/triple")
    cluster.kill(3)
    await console.open("nodes/3")
    await console.shows("Node 3 is down")
    await console.shows("replicas have no node to move to")
    await console.shows("shop eu/triple")
    await console.press("Return to service")
    await console.submit("Return to service")
    await console.shows("The drain has ended, but node 3 is down")
    await console.shows("the node is silent")
    await console.open("")
    cluster.wipe(3)
    cluster.nodes[3].start()
    await console.shows("An empty node waits to rejoin")
    await console.photograph("cluster-problems")
