"""Nodes with several workers: their number changes, and they are drained, lost and recovered."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from cluster.controller.catalog import Catalog
from cluster.controller.model import MemberState
from cluster.worker_address import WORKER_ID_STEP as STEP
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin_harness import ask, create, produce, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated

PARTITIONS = 6
DEAD_AFTER_S = 2


@simulated(host={"dead_after_ms": DEAD_AFTER_S * 1000}).extend
async def with_records(cluster):
    """Creates a topic that has one record in each partition."""
    await create(cluster, 1, "t", partitions=PARTITIONS)
    for partition in range(PARTITIONS):
        await produce(cluster, "t", partition, b"a")
    yield cluster


def catalog_of(cluster: SimCluster) -> Catalog:
    return cluster.nodes[1].broker.catalog


def leaders(cluster: SimCluster) -> Counter[int]:
    node = cluster.nodes[1].broker.cluster
    found = (node.leader_of(group.group_id) for group in node.catalog.groups()[1:])
    return Counter(leadership[0] for leadership in found if leadership)


async def settled(cluster: SimCluster, loads: dict[int, list[int]]) -> None:
    """Waits until the workers of each node hold so many replicas, and checks the records."""

    def is_settled() -> bool:
        catalog = catalog_of(cluster)
        found = {
            row.node_id: [
                catalog.replica_count_on(w.node_id) for w in catalog.workers_of(row.node_id)
            ]
            for row in catalog.machines()
        }
        is_led = leaders(cluster).total() == PARTITIONS
        return found == loads and is_led and not catalog.unsettled_groups()

    await cluster.until(is_settled, f"loads of {loads}")
    described = await ask(cluster, 1, methods.DESCRIBE_TOPIC, pb.DescribeTopicRequest(name="t"))
    assert [partition.latest_offset for partition in described.partitions] == [1] * PARTITIONS


async def remove(cluster: SimCluster, node_id: int, *, force: bool = False) -> None:
    await ask(cluster, 1, methods.REMOVE_NODE, pb.RemoveNodeRequest(node_id=node_id, force=force))


@pytest.mark.longer
@with_records(nodes=1, workers=1)
async def test_a_single_node_keeps_its_records_while_the_number_of_workers_changes(cluster):
    for count in (3, 1, 2):
        await cluster.machines[1].stop()
        cluster.machines[1].start(count)
        await settled(cluster, {1: [PARTITIONS // count] * count})
        await cluster.until(cluster.are_workers_settled, "the configured workers")
    assert (await create(cluster, 1, "u")).config.replication_factor == 1
    request = pb.CreateTopicRequest(name="v", config=pb.TopicConfig(replication_factor=2))
    error = await refused(cluster, 1, methods.CREATE_TOPIC, request)
    assert error.reason == "NOT_ENOUGH_NODES"


@pytest.mark.exhaustive
def test_added_workers_share_the_leaderships() -> None:
    async def scenario(cluster: SimCluster) -> None:
        cluster.machines[1].start(2)
        for node_id in (3, 2):
            await cluster.machines[node_id].stop()
            cluster.machines[node_id].start(2)
        await settled(cluster, {1: [3, 3], 2: [3, 3], 3: [3, 3]})
        await cluster.until(lambda: len(leaders(cluster)) == 6, "a leadership on every worker")

        partition = catalog_of(cluster).groups_on(2 + STEP)[1]
        request = pb.TransferLeaderRequest(topic="t", partition=partition.partition, to_node_id=2)
        await ask(cluster, 1, methods.TRANSFER_LEADER, request)
        assert cluster.nodes[1].broker.cluster.leader_of(partition.group_id)[0] == 2 + STEP

        await cluster.machines[2].stop()
        await asyncio.sleep(0.2)  # less than an election takes
        assert leaders(cluster).total() == PARTITIONS
        assert {node_id % STEP for node_id in leaders(cluster)} == {1, 3}

    with_records.run(scenario, nodes=3, workers=1)


@pytest.mark.exhaustive
@with_records(nodes=3, workers=3)
async def test_a_lost_directory_or_disk_is_refilled_even_with_fewer_workers(cluster: SimCluster):
    machine = cluster.machines[2]
    await machine.lose_directory(1)
    await cluster.until(cluster.are_workers_settled, "a new worker 1")
    await settled(cluster, {1: [2] * 3, 2: [2] * 3, 3: [2] * 3})

    survivors = [worker.incarnation for worker in machine.workers[1:]]
    await machine.first.crash(wipe=True)
    machine.start()
    await cluster.until(cluster.are_workers_settled, "a new worker 0")
    await settled(cluster, {1: [2] * 3, 2: [2] * 3, 3: [2] * 3})
    assert [worker.incarnation for worker in machine.workers[1:]] == survivors

    await machine.crash(wipe=True)
    machine.start(2)
    await settled(cluster, {1: [2] * 3, 2: [3, 3], 3: [2] * 3})


@with_records(nodes=1, workers=2)
async def test_the_only_copy_on_a_lost_worker_is_given_up_only_by_force(cluster: SimCluster):
    await cluster.machines[1].lose_directory(1)
    await asyncio.sleep(DEAD_AFTER_S + 1)
    assert not cluster.are_workers_settled()
    error = await refused(cluster, 1, methods.REMOVE_NODE, pb.RemoveNodeRequest(node_id=1 + STEP))
    assert "is a worker of node 1" in error.message
    await remove(cluster, 1 + STEP, force=True)
    await cluster.until(cluster.are_workers_settled, "a new worker 1")
    assert leaders(cluster) == {1: PARTITIONS // 2}


@pytest.mark.exhaustive
@with_records(nodes=4, workers=2)
async def test_a_node_is_drained_as_a_whole_and_is_dead_only_when_all_its_workers_are(cluster):
    catalog = catalog_of(cluster)
    await ask(cluster, 1, methods.DRAIN_NODE, pb.DrainNodeRequest(node_id=4))
    await settled(cluster, {1: [3, 3], 2: [3, 3], 3: [3, 3], 4: [0, 0]})
    await cluster.until(lambda: catalog.member(4 + STEP).state == MemberState.DRAINED, "drain")
    await ask(cluster, 1, methods.DRAIN_NODE, pb.DrainNodeRequest(node_id=4, cancel=True))

    await cluster.nodes[3].crash()
    await asyncio.sleep(DEAD_AFTER_S + 1)
    error = await refused(cluster, 1, methods.REMOVE_NODE, pb.RemoveNodeRequest(node_id=3))
    assert "node 3 is alive" in error.message
    await cluster.machines[3].crash()
    await asyncio.sleep(DEAD_AFTER_S + 1)
    await remove(cluster, 3)
    await settled(cluster, {1: [3, 3], 2: [3, 3], 4: [3, 3]})


@pytest.mark.longer
@pytest.mark.parametrize("is_worker_ahead", [False, True])
@with_records(nodes=3, workers=2)
async def test_one_machine_recovers_from_the_loss_of_the_others(cluster, *, is_worker_ahead):
    if is_worker_ahead:
        await cluster.nodes[1].crash()
        await create(cluster, 2, "late")
        await ask(cluster, 1 + STEP, methods.DELETE_TOPIC, pb.DeleteTopicRequest(name="late"))
    for node_id in (2, 3):
        await cluster.machines[node_id].crash()
    cluster.machines[1].start()
    await asyncio.sleep(DEAD_AFTER_S + 1)
    await ask(
        cluster, 1, methods.RECOVER_PARTITION, pb.RecoverPartitionRequest(lost_node_ids=[2, 3])
    )
    assert cluster.nodes[1].broker.controller.leader_node == 1 + STEP * is_worker_ahead
    for node_id in (2, 3):
        await remove(cluster, node_id, force=True)
    for partition in range(PARTITIONS):
        request = pb.RecoverPartitionRequest(topic="t", partition=partition)
        await ask(cluster, 1, methods.RECOVER_PARTITION, request)
        assert (await produce(cluster, "t", partition, b"b")).base_offset == 1
    controller = cluster.nodes[1].broker.controller
    await cluster.until(lambda: catalog_of(cluster).groups()[0].is_settled(), "one voter")
    assert controller.leader_node == 1


@pytest.mark.longer
@with_records(nodes=3, workers=1)
async def test_a_wrong_clock_loses_although_its_machine_has_most_workers(cluster: SimCluster):
    machine = cluster.machines[2]
    await machine.stop()
    machine.first.clock.wall_offset_ms -= 3_600_000
    machine.start(3)
    await cluster.until(cluster.are_workers_settled, "three workers")
    await asyncio.sleep(1.0)
    for broker in cluster.brokers():
        assert abs(broker.cluster.time.now_ms() - cluster.clock.wall_ms()) < 1_000
        assert abs(broker.cluster.clock_skew_ms(1)) < 1_000
