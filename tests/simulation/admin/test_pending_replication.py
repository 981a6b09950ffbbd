"""Topics that took the default replication factor get their replicas when the cluster grows."""

from __future__ import annotations

import asyncio

import pytest
from kafka.protocol import admin as wire

from node.cli.nodes.cluster import problems_of, warnings_of
from node.store.metadata.topics.replication import pending_factor
from quorumq import Client
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin_harness import create
from tests.simulation.backup.harness import BackupScene
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.kafka.admin import SET, alter
from tests.simulation.kafka.harness import KafkaCluster, with_kafka
from tests.simulation.kafka.test_topic_admin import new, stored
from tests.simulation.replication.test_claims import grow
from tests.simulation.sqs.harness import Sqs
from tests.simulation.whole.environment import repeatable_process
from tests.tiers import tiered


async def factors(client: Client) -> dict[str, tuple[int, int]]:
    """Returns the present and the pending replication factor of each topic."""
    return {
        topic.name.removeprefix("default/"): (
            topic.config.replication_factor,
            topic.pending_replication_factor,
        )
        for topic in await client.admin.list_topics()
    }


@pytest.mark.exhaustive
@simulated(nodes=1)
async def test_defaults_follow_the_cluster_and_chosen_factors_are_reported(cluster: SimCluster):
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin
        await admin.create_topic("altered")
        await admin.alter_topic("altered", partitions=2, retention_ms=60_000)
        await admin.create_topic("chosen", replication_factor=1)
        await admin.create_topic("pinned")
        await admin.alter_topic("pinned", replication_factor=1)
        await admin.create_topic("reset", replication_factor=1)
        await admin.alter_topic("reset", reset=["replication_factor"])
        await client.routing.declare_queue("declared")
        await Sqs(cluster).call("CreateQueue", QueueName="sqs")
        await client.send("altered", b"early", partition=1)
        following = ("altered", "reset", "declared", "sqs")
        chosen = dict.fromkeys(("chosen", "pinned"), (1, 0))
        assert warnings_of(await admin.get_cluster()) == []

        await grow(cluster, 2)
        assert await factors(client) == dict.fromkeys(following, (1, 3)) | chosen
        assert warnings_of(await admin.get_cluster())[0].endswith("Add a third node")

        await grow(cluster, 3)
        assert await factors(client) == dict.fromkeys(following, (3, 0)) | chosen
        seen = await admin.get_cluster()
        assert problems_of(seen) == [], "add-node has waited for the replicas"
        assert warnings_of(seen)[0].startswith(
            "2 topics have fewer than 3 replicas and cannot survive the failure of a node:"
            " default/chosen, default/pinned."
        )
        assert len(await admin.list_operations()) == 2, "only those of the new nodes"
        await admin.create_topic("altered", partitions=2, retention_ms=60_000)

        await admin.alter_topic("reset", replication_factor=1)
        await cluster.nodes[1].crash()
    await asyncio.sleep(2.0)
    async with await ClusterBackend(cluster).connect() as client:
        assert (await client.admin.get_record("altered", 1, 0)).value == b"early"
        assert (await factors(client))["reset"] == (1, 0)


@pytest.mark.parametrize("seed", tiered(range(12)))
@simulated(nodes=1)
async def test_adding_the_third_node_ends_only_when_the_topic_has_three_voters(cluster, *, seed):
    await create(cluster, 1, "t")
    await grow(cluster, 2, 3)
    catalog = cluster.brokers()[0].catalog
    (group_id,) = catalog.topic_by_name("default/t").group_ids
    assert len(catalog.group(group_id).observed.voters) == 3


@pytest.mark.exhaustive
def test_a_topic_restored_on_too_few_nodes_regains_its_factor() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with await ClusterBackend(cluster).connect() as client:
            await client.admin.create_topic("default")
            await client.admin.create_topic("one", replication_factor=1)
            scene = BackupScene(cluster, client)
            await scene.create()
            async with scene.restored() as small:
                assert await factors(small) == {"default": (1, 3), "one": (1, 0)}
            await grow(cluster, 2, 3)
            await scene.restore(client, {"default": "from-one-node"})
            assert (await factors(client))["from-one-node"] == (3, 0)
            await client.admin.create_topic("three", replication_factor=3)
            await scene.create()
            async with scene.restored() as small:
                assert (await factors(small))["three"] == (1, 3)

    with repeatable_process(1):
        simulated.run(scenario, nodes=1)


@pytest.mark.longer
@with_kafka(nodes=1)
async def test_a_kafka_topic_keeps_its_pending_factor_through_config_changes(cluster: KafkaCluster):
    client = cluster.connect()
    request = wire.CreateTopicsRequest(topics=[new("orders", configs=[("segment.ms", "5")])])
    assert (await client.call(request, 7)).topics[0].error_code == 0
    await alter(client, ("retention.ms", SET, "60000"))
    assert stored(cluster).settings_version == 2
    assert pending_factor(stored(cluster)) == 3
