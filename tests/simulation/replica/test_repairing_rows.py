"""A damaged row of the record index harms neither its node nor its partition: it is had from
another replica, and a disk that can not be repaired costs that one replica (invariant 1, 3)."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import admin_pb2
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.damage import all_stored, replica_of, row_key
from tests.simulation.reading_harness import (
    Writer,
    at,
    errors_told,
    group_of,
    leading_node,
    read,
    values,
    with_topic,
)
from tests.simulation.replica.test_trimming import trim

VERSION_BIT = 0  # of a row's first byte: it is then of no known version


async def written(cluster: SimCluster, *nodes: SimNode) -> Writer:
    """Once these nodes have all of it."""
    writer = Writer(cluster, 0)
    await writer.write(100)
    for node in nodes:
        await all_stored(cluster, node, 100)
    return writer


async def let_age(cluster: SimCluster) -> None:
    """From now on retention wants all that was written, soon."""
    request = admin_pb2.AlterTopicRequest(
        name="t", config=admin_pb2.TopicConfig(retention_ms=5_000), allow_data_loss=True
    )
    await ask(cluster, 1, methods.ALTER_TOPIC, request)


@pytest.mark.longer
@with_topic
async def test_a_trim_to_a_damaged_row_is_applied_as_everywhere(cluster: SimCluster) -> None:
    group_id = group_of(cluster)
    await written(cluster, *cluster.nodes.values())
    for node in cluster.nodes.values():
        node.engine.flip_bit(row_key(group_id, 50), VERSION_BIT)
    await trim(cluster, group_id, 50)
    replicas = cluster.replicas(group_id)
    await cluster.until(
        lambda: [local.store.machine.first_offset for local in replicas] == [50] * 3,
        "the trim on all replicas",
    )
    await trim(cluster, group_id, 60)
    await cluster.until(
        lambda: [next(local.store.index.rows(0)).base_offset for local in replicas] == [60] * 3,
        "the damaged row gone with the next trim",
    )


@pytest.mark.longer
@with_topic
async def test_retention_goes_on_over_a_damaged_row(cluster: SimCluster) -> None:
    node = leading_node(cluster)
    await written(cluster, node)
    group_id = group_of(cluster)
    for offset in (0, 50, 99):
        node.engine.flip_bit(row_key(group_id, offset), VERSION_BIT)
    await let_age(cluster)
    leader = replica_of(node, group_id)
    await cluster.until(lambda: leader.store.machine.first_offset == 100, "nothing left")
    assert leader.group.is_leader


@pytest.mark.longer
@with_topic(copies=1, partitions=2)
async def test_retention_with_a_row_that_nobody_has_costs_no_node(cluster: SimCluster) -> None:
    node = leading_node(cluster)
    await written(cluster, node)
    node.engine.flip_bit(row_key(group_of(cluster), 0), VERSION_BIT)
    await let_age(cluster)
    writer = Writer(cluster, 1)
    for _ in range(5):
        await writer.write(10)
        await asyncio.sleep(5.0)  # a look at retention
    assert not cluster.failures


@pytest.mark.longer
@with_topic
async def test_a_reader_sees_nothing_of_a_damaged_row(cluster: SimCluster) -> None:
    node = cluster.nodes[2]
    writer = await written(cluster, node)
    for offset in (20, 21, 70):
        node.engine.flip_bit(row_key(group_of(cluster), offset), VERSION_BIT)
    responses = await read(cluster, 2, partitions=[at(0, offset=10)])
    assert values(responses) == writer.stored[10:]
    assert errors_told(responses, "end_of_partition") == []
    stored = replica_of(node, group_of(cluster)).store.read(0, bytes_max=1 << 20)
    assert len(stored) == 100


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_file_that_stays_damaged_costs_one_replica_and_no_reader(cluster: SimCluster):
    node = leading_node(cluster)
    writer = await written(cluster, node)
    group_id = group_of(cluster)
    node.engine.damage_block(row_key(group_id, 20))
    responses = await read(cluster, node.node_id, partitions=[at(0, offset=10)])
    assert values(responses) == writer.stored[10:]
    assert errors_told(responses, "end_of_partition") == []
    assert replica_of(node, group_id).group.failure is not None
    assert replica_of(node, group_of(cluster, 1)).group.failure is None
    await writer.write(10)
    await Writer(cluster, 1).write(10)
