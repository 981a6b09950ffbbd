"""Partitions apply the commands of a newer machine version once every node can, and not before
(invariant 4)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

from cluster import features
from cluster.api import ProposalOutcomeUnknown, UnknownMachineVersion
from node.base.rpc.errors import RequestRefused
from node.partition.commands import NewerMachineVersion, SetMachineVersion
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin_harness import ask, create, refused
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation

OLDER = features.MACHINE_VERSION - 1


@pytest.mark.longer
@simulated(old_version=OLDER, machine_version={3: OLDER})
async def test_the_version_rises_when_the_last_node_is_upgraded(cluster):
    old = cluster.nodes[3]
    await cluster.create_topic("default/t", partitions=4)
    groups = await led_groups(cluster)
    for group_id in groups:
        router, local = leading(cluster, group_id)
        with pytest.raises(RequestRefused, match="node 3 cannot run") as refused:
            await router.ensure_machine_version(local, features.MACHINE_VERSION)
        assert refused.value.reason == "FEATURE_NOT_ENABLED"
    assert versions(cluster, groups) == {OLDER}

    await old.stop()
    old.machine_version_max = features.MACHINE_VERSION
    old.start()
    catalog = cluster.brokers()[0].controller.catalog
    await cluster.until(
        lambda: (
            (node := catalog.member(3)) and node.machine_version_max == features.MACHINE_VERSION
        ),
        "a node that announced its new software",
    )
    router, local = leading(cluster, groups[0])
    await router.ensure_machine_version(local, features.MACHINE_VERSION)
    assert local.store.machine.machine_version == features.MACHINE_VERSION
    await cluster.until(
        lambda: versions(cluster, groups) == {features.MACHINE_VERSION},
        "partitions that were raised",
    )


@pytest.mark.longer
def test_a_new_partition_begins_at_the_version_of_the_cluster() -> None:
    """On every node, and again when its log is applied anew from the first entry."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        cluster.options = replace(cluster.options, retention_interval_ms=3_600_000)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=4)
        groups = await led_groups(cluster)
        await cluster.nodes[2].crash()
        cluster.nodes[2].start()
        await cluster.until(
            lambda: all(len(cluster.replicas(group_id)) == 3 for group_id in groups), "all replicas"
        )
        assert versions(cluster, groups) == {features.MACHINE_VERSION}
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
@simulated
async def test_a_node_of_older_software_is_told_to_stop(cluster):
    old = cluster.nodes[3]
    await old.stop()
    old.machine_version_max = OLDER
    old.start()
    await asyncio.sleep(10.0)
    assert {type(error) for _, error in cluster.failures} == {UnknownMachineVersion}
    cluster.failures.clear()

    newcomer = cluster.nodes[4] = SimNode(cluster, 4)
    cluster.initial_peers = {**cluster.initial_peers, 4: newcomer.endpoint}
    newcomer.machine_version_max = OLDER
    newcomer.start()
    assert newcomer.starting is not None
    with pytest.raises(UnknownMachineVersion, match=f"node 4 knows .* to {OLDER}"):
        await newcomer.starting


@pytest.mark.logs_exception("NewerMachineVersion")
@simulated
async def test_a_node_stops_when_a_partition_goes_over_to_a_version_that_it_does_not_know(cluster):
    """Its log may say so before the catalog does. The replica alone must not stop: the node would
    go on with the others, and nobody would look for the cause."""
    await cluster.create_topic("default/t", partitions=1)
    (group_id,) = await led_groups(cluster)
    _, local = leading(cluster, group_id)
    newer = SetMachineVersion(local.store.stamp(), features.MACHINE_VERSION + 1)
    with pytest.raises(ProposalOutcomeUnknown):
        await local.group.propose(codec.encode(newer))
    await asyncio.sleep(1.0)
    assert {type(error) for _, error in cluster.failures} == {NewerMachineVersion}
    cluster.failures.clear()


@pytest.mark.longer
def test_a_topic_has_the_features_that_all_nodes_know() -> None:
    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        cluster.nodes[3].feature_level_max = 1
        await cluster.start()
        assert (await create(cluster, 1, "old")).config.feature_level == 1
        beyond = pb.CreateTopicRequest(name="new", config=pb.TopicConfig(feature_level=2))
        assert (await refused(cluster, 1, methods.CREATE_TOPIC, beyond)).reason == "BAD_CONFIG"

        last = cluster.nodes[3]
        await last.stop()
        last.feature_level_max = 2
        last.start()
        await cluster.until(
            lambda: all(b.cluster.catalog.counters.feature_level == 2 for b in cluster.brokers()),
            "a higher level",
        )
        assert (await create(cluster, 1, "new")).config.feature_level == 2
        again = await create(cluster, 1, "old")
        assert again.config.feature_level == 1, "creating it again changes nothing"
        raised = pb.AlterTopicRequest(name="old", config=pb.TopicConfig(feature_level=2))
        raised.update_mask.paths.append("feature_level")
        altered = await ask(cluster, 1, methods.ALTER_TOPIC, raised)
        assert altered.topic.config.feature_level == 2
        await cluster.close()

    run_simulation(scenario, seed=1)


async def led_groups(cluster: SimCluster) -> tuple[int, ...]:
    topic = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
    assert topic is not None
    await cluster.until(lambda: all(map(cluster.leader, topic.group_ids)), "leaders")
    return topic.group_ids


def leading(cluster: SimCluster, group_id: int) -> tuple[PartitionRouter, LocalReplica]:
    for broker in cluster.brokers():
        local = broker.router.led_here(group_id)
        if local is not None:
            return broker.router, local
    raise AssertionError(f"nobody leads group {group_id}")


def versions(cluster: SimCluster, group_ids: tuple[int, ...]) -> set[int]:
    """Of all replicas."""
    return {
        local.store.machine.machine_version
        for group_id in group_ids
        for local in cluster.replicas(group_id)
    }
