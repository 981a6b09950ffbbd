"""Checks changes to users while a cluster forms."""

import asyncio

from node.api.context import RequestContext
from quorumq.v1 import security_pb2 as security
from tests.simulation.cluster import SimCluster
from tests.simulation.loop import run_simulation


async def create_user(node):
    request = security.CreateUserRequest(name=f"user{node.node_id}")
    return (await node.services.api.security.create_user(request, RequestContext())).user.name


def test_a_change_that_arrives_before_the_cluster_has_formed_waits():
    async def main(random):
        cluster = SimCluster(random, nodes=3)
        for node in cluster.nodes.values():
            node.start()
        created = await asyncio.gather(*map(create_user, cluster.nodes.values()))
        assert created == ["user1", "user2", "user3"]
        await cluster.close()

    run_simulation(main, seed=1, until_s=600)
