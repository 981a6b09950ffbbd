"""Majorities that are lost for good, and what a person can do then (cluster/recovery.py)."""

from __future__ import annotations

import asyncio

import pytest

from cluster import features
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup
from node.store.metadata.topics import commands as t
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin.test_operations import replica_nodes
from tests.simulation.admin_harness import ask, create, produce, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.dead_letter_harness import dead_letters
from tests.simulation.consume.pull_harness import LEASE_LOST, SETTLED, ack_receipts, pull
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import batch_of, record, store
from tests.simulation.stream_harness import create_stream

SILENT_S = 31.0


async def remove(cluster: SimCluster, via: int, node_id: int) -> None:
    request = pb.RemoveNodeRequest(node_id=node_id, force=True)
    await ask(cluster, via, methods.REMOVE_NODE, request)


async def described(cluster: SimCluster, via: int) -> list[pb.PartitionDescription]:
    request = pb.DescribeTopicRequest(name="t")
    return list((await ask(cluster, via, methods.DESCRIBE_TOPIC, request)).partitions)


@pytest.mark.exhaustive
@simulated(nodes=5)
async def test_two_of_five_nodes_are_lost_and_with_them_the_majority_of_a_partition(cluster):
    await create(cluster, 1, "t", partitions=5)
    sets = await replica_nodes(cluster, 1, "t")
    dead = [node_id for node_id in sets[0] if node_id != 1][-2:]
    live = next(node_id for node_id in cluster.nodes if node_id not in dead)
    for partition in range(5):
        await produce(cluster, "t", partition, b"a")
    for node_id in dead:
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(SILENT_S)
    hurt = [at for at, nodes in enumerate(sets) if len(set(dead) & set(nodes)) == 2]
    for node_id in dead:
        request = pb.RemoveNodeRequest(node_id=node_id)
        error = await refused(cluster, live, methods.REMOVE_NODE, request)
        names = ", ".join(f"default/t {partition}" for partition in hurt)
        assert error.message.endswith(f"perhaps with losses: {names})")

    recovery = pb.RecoverPartitionRequest(topic="t", partition=hurt[0])
    error = await refused(cluster, live, methods.RECOVER_PARTITION, recovery)
    assert error.reason == "OPERATION_CONFLICT"
    assert "force its removal first" in error.message
    for node_id in dead:
        await remove(cluster, live, node_id)
    for partition in hurt:
        recovery.partition = partition
        leader = (await ask(cluster, live, methods.RECOVER_PARTITION, recovery)).leader
        assert leader.node_id in sets[partition]
        await produce(cluster, "t", partition, b"b")
    error = await refused(cluster, live, methods.RECOVER_PARTITION, recovery)
    assert "nothing is lost" in error.message, "it has a leader again"
    catalog = cluster.brokers()[0].cluster.catalog
    await cluster.until(
        lambda: all(group.is_settled() and len(group.replicas) == 3 for group in catalog.groups()),
        "new replicas for the lost ones",
    )
    for partition in await described(cluster, live):
        was_hurt = partition.partition in hurt
        assert partition.HasField("recovered_at_ms") == was_hurt, "it tells of the loss"
        assert partition.latest_offset == 1 + was_hurt


@pytest.mark.exhaustive
@simulated(nodes=7)
async def test_a_recovered_partition_gets_its_replicas_back_though_the_lost_ones_had_more(cluster):
    """The one that is left was away while the others took records, and changed members."""
    await create(cluster, 1, "t", partitions=1)
    ((moved, lost, left),) = await replica_nodes(cluster, 1, "t")
    via, target, *_ = (node_id for node_id in cluster.nodes if node_id not in (moved, lost, left))
    await produce(cluster, "t", 0, b"a")
    await asyncio.sleep(2.0)
    await cluster.nodes[left].crash()
    for _ in range(30):
        await produce(cluster, "t", 0, b"b")
    move = pb.MoveReplicaRequest(topic="t", partition=0, from_node_id=moved, to_node_id=target)
    await ask(cluster, via, methods.MOVE_REPLICA, move)
    await asyncio.sleep(20.0)
    for node_id in (target, lost):
        await cluster.nodes[node_id].crash()
    cluster.nodes[left].start()
    await asyncio.sleep(SILENT_S)
    for node_id in (target, lost):
        await remove(cluster, via, node_id)
    await ask(cluster, via, methods.RECOVER_PARTITION, pb.RecoverPartitionRequest(topic="t"))
    catalog = cluster.brokers()[0].cluster.catalog

    def has_three() -> bool:
        group = catalog.groups()[1]
        return group.is_settled() and len(group.replicas) == 3

    await cluster.until(has_three, "new replicas for the lost ones")


@pytest.mark.longer
@simulated
async def test_two_of_three_nodes_are_lost_and_with_them_the_controller(cluster: SimCluster):
    await create(cluster, 1, "t", partitions=1)
    await produce(cluster, "t", 0, b"a")
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(SILENT_S)
    recovery = pb.RecoverPartitionRequest(topic="t")
    error = await refused(cluster, 1, methods.RECOVER_PARTITION, recovery)
    assert "recover it first" in error.message
    controller = pb.RecoverPartitionRequest(lost_node_ids=[3])
    error = await refused(cluster, 1, methods.RECOVER_PARTITION, controller)
    assert "node 2 may have more records" in error.message
    controller.lost_node_ids.append(2)
    assert (await ask(cluster, 1, methods.RECOVER_PARTITION, controller)).leader.node_id == 1
    for node_id in (2, 3):
        await remove(cluster, 1, node_id)
    await ask(cluster, 1, methods.RECOVER_PARTITION, recovery)
    await produce(cluster, "t", 0, b"b")
    assert [partition.latest_offset for partition in await described(cluster, 1)] == [2]


@simulated
async def test_the_recovery_of_the_controller_is_recorded_despite_a_crash(cluster):
    survivor = cluster.nodes[1]
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(SILENT_S)

    async def restart():
        await survivor.engine.sync()
        await survivor.crash()
        survivor.start()
        await cluster.until(lambda: survivor.is_up and recovered_at_ms(), "recorded recovery")

    def recovered_at_ms():
        group = survivor.broker.catalog.group(CONTROLLER_GROUP_ID)
        return group and group.recovered_at_ms

    assert not recovered_at_ms()
    await survivor.broker.cluster.recovery.go_on(CONTROLLER_GROUP_ID, 1)
    await asyncio.sleep(0)  # The next turn writes the new configuration.
    await restart()
    first_ms = recovered_at_ms()
    await restart()
    assert recovered_at_ms() == first_ms


@simulated(nodes=5, old_version=features.DERIVED_RECOVERIES - 1)
async def test_the_survivor_records_the_recovery_of_an_older_controller(cluster):
    """The coordinator may not get to it, because a salvaged node restarts at that moment."""
    survivor = cluster.brokers()[0].cluster
    coordinator = cluster.brokers()[4].cluster
    for node_id in (2, 3, 4):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(SILENT_S)

    await coordinator.recovery.go_on(CONTROLLER_GROUP_ID, survivor.node_id)

    assert survivor.catalog.group(CONTROLLER_GROUP_ID).recovered_at_ms


@simulated
async def test_a_partition_of_which_nothing_is_left_is_not_begun_anew(cluster: SimCluster) -> None:
    """Its offsets would be given again, to other records."""
    await create(cluster, 1, "t", partitions=1, replication_factor=1)
    ((holder,),) = await replica_nodes(cluster, 1, "t")
    live = 1 + holder % 3
    await cluster.nodes[holder].crash()
    await asyncio.sleep(1.0)
    await remove(cluster, live, holder)
    await asyncio.sleep(3.0)
    recovery = pb.RecoverPartitionRequest(topic="t")
    error = await refused(cluster, live, methods.RECOVER_PARTITION, recovery)
    assert "no replica of it is left" in error.message


async def go_on_with_node_3(cluster: SimCluster) -> None:
    """Nodes 1 and 2 are lost, and with them what the partition took while it was down."""
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    cluster.nodes[3].start()
    await asyncio.sleep(SILENT_S)
    for node_id in (1, 2):
        await remove(cluster, 5, node_id)
    await ask(cluster, 5, methods.RECOVER_PARTITION, pb.RecoverPartitionRequest(topic="t"))


async def give_up(cluster: SimCluster, value: bytes) -> None:
    """The only record that the queue has left, stored now, becomes a dead letter."""
    await store(cluster, batch_of([record(value)]), node_id=5)
    async with SimConsumer(cluster, 5, window_records=1) as consumer:
        await consumer.until(1)
        (delivery,) = consumer.received
        await consumer.settle([settlement(delivery, dead_letter=messaging_pb2.DeadLetter())])
        await asyncio.sleep(2.0)
        await consumer.close()


@pytest.mark.exhaustive
@simulated(nodes=5)
async def test_a_recovered_partition_loses_no_dead_letters(cluster: SimCluster) -> None:
    """Those that it gives up now get numbers that it gave to others before, and forgot."""
    await cluster.create_topic("default/t", partitions=1)  # on nodes 1 to 3
    elsewhere = t.CreateTopic(
        name="default/dead", partitions=1, replication_factor=1, settings=b"", assignment=(4,)
    )
    await cluster.brokers()[0].controller.propose(elsewhere)
    await create_queue(cluster, dead_letter_topic="dead")
    await asyncio.sleep(2.0)
    await cluster.nodes[3].crash()
    await give_up(cluster, b"a")
    await go_on_with_node_3(cluster)
    await give_up(cluster, b"b")
    assert [letter.value for letter in await dead_letters(cluster)] == [b"a", b"b"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["queue", "stream"])
@simulated(nodes=5)
async def test_a_consumer_goes_on_with_a_recovered_partition(cluster: SimCluster, *, kind: str):
    """It remembers leases or a position that the partition forgot: new records are no repeats. What
    it acknowledged and the partition forgot comes again."""
    await cluster.create_topic("default/t", partitions=1)  # on nodes 1 to 3
    await (create_queue if kind == "queue" else create_stream)(cluster, "q")
    client = await ClusterBackend(cluster).connect()
    done: list[bytes | None] = []
    is_away = asyncio.Event()

    async def consume() -> None:
        async with client.consumer("t", "q", window_records=1) as consumer:
            async for one in consumer:
                done.append(one.value)
                await is_away.wait()
                one.ack()

    async with TaskGroup("consuming") as tasks:
        tasks.start(consume(), name="consumer")
        await store(cluster, batch_of([record(b"kept")]), node_id=5)
        await asyncio.sleep(2.0)
        await cluster.nodes[3].crash()
        is_away.set()
        for value in (b"a", b"b"):
            await store(cluster, batch_of([record(value)]), node_id=5)
            await cluster.until(lambda value=value: value in done, "a record")  # type: ignore[misc]
        await go_on_with_node_3(cluster)
        for value in (b"c", b"d", b"e"):
            await store(cluster, batch_of([record(value)]), node_id=5)
        await cluster.until(lambda: len(done) == 7, "all records")
        tasks.cancel()
    assert done == [b"kept", b"a", b"b", b"kept", b"c", b"d", b"e"]
    await client.close()


@pytest.mark.exhaustive
@simulated(nodes=5)
async def test_receipts_from_before_a_recovery_settle_nothing_new(cluster: SimCluster) -> None:
    """Their records are lost, and others are at the same offsets now."""
    await cluster.create_topic("default/t", partitions=1)  # on nodes 1 to 3
    await create_queue(cluster)
    await asyncio.sleep(2.0)
    await cluster.nodes[3].crash()
    pulled = []
    for value in (b"a", b"b"):
        if pulled:
            await go_on_with_node_3(cluster)
        await store(cluster, batch_of([record(value)]), node_id=5)
        answer = await pull(cluster, value.decode(), node_id=5, wait_ms=5_000, lease_ms=600_000)
        pulled.append(answer.deliveries[0])
    old, new = pulled
    assert old.base_offset == new.base_offset
    assert await ack_receipts(cluster, 5, *old.receipts) == [LEASE_LOST]
    assert await ack_receipts(cluster, 5, *new.receipts) == [SETTLED]
