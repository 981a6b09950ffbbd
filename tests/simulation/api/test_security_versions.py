"""Checks changes to users and quotas while a cluster forms, and while it is upgraded."""

import asyncio

import pytest

from cluster import features
from node.api.context import RequestContext
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.secured import entry, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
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


@pytest.mark.longer
def test_nothing_is_stored_until_the_last_node_is_upgraded():
    async def main(random):
        cluster = SimCluster(random, nodes=3)
        new, old = cluster.nodes[1], cluster.nodes[3]
        current, old.machine_version_max = old.machine_version_max, features.SECURITY - 1
        await cluster.start()
        with refused("FEATURE_NOT_ENABLED", "Upgrade all nodes"):
            await create_user(new)
        quota = security.SetQuotaRequest(quota={"namespace": "shop", "partitions_max": 1})
        with refused("FEATURE_NOT_ENABLED"):
            await new.services.api.security.set_quota(quota, RequestContext())
        await old.stop()
        old.machine_version_max = current
        old.start()
        catalog = old.broker.controller.catalog
        await cluster.until(lambda: catalog.counters.machine_version == current, "the upgrade")
        await create_user(new)
        await cluster.until(lambda: "user1" in catalog.users, "the user on the upgraded node")
        await cluster.close()

    run_simulation(main, seed=1, until_s=600)


@simulated(nodes=3, until_s=600, machine_version={3: features.DENY_ENTRIES - 1})
async def test_entries_that_an_older_node_would_misread_wait_for_its_upgrade(cluster):
    grant = cluster.nodes[1].services.api.security.grant_access
    for new in (
        entry("group:ops", "deny consume jobs"),
        entry("*", "consume jobs"),
        entry("group:ops", "alter cluster"),
        entry("group:ops", "describe_configs consumer-group:billing"),
    ):
        request = security.GrantAccessRequest(entries=[entry("group:ops", "admin jobs"), new])
        with refused("FEATURE_NOT_ENABLED", "Upgrade all nodes"):
            await grant(request, RequestContext())
    assert not cluster.nodes[1].broker.controller.catalog.acls
