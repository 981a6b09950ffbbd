"""Checks replica counts, assignments, reassignments, elections and log directories."""

import asyncio

import pytest
from kafka.protocol import admin as wire
from kafka.protocol.metadata import MetadataRequest

from node.protocols.kafka.admin.placement_admin import odd_factor
from node.protocols.kafka.errors import KafkaCode as Code
from node.protocols.kafka.errors import KafkaRefused
from tests.simulation.kafka.admin import elect, reassign
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, produce, read_all
from tests.simulation.kafka.test_record_security import with_kafka_users

New = wire.CreateTopicsRequest.CreatableTopic
UNCLEAN = 1


async def create(client, *assignments, name=TOPIC):
    placed = [New.CreatableReplicaAssignment(*one) for one in enumerate(assignments)]
    topic = New(name=name, num_partitions=-1, replication_factor=-1, assignments=placed)
    return (await client.call(wire.CreateTopicsRequest(topics=[topic]), 7)).topics[0].error_code


async def grow(client, count, *assignments):
    kind = wire.CreatePartitionsRequest.CreatePartitionsTopic
    placed = [kind.CreatePartitionsAssignment(broker_ids=nodes) for nodes in assignments]
    request = wire.CreatePartitionsRequest(topics=[kind(TOPIC, count, placed)])
    return (await client.call(request, 3)).results[0].error_code


async def partitions_of(client):
    request = MetadataRequest(topics=[MetadataRequest.MetadataRequestTopic(name=TOPIC)])
    return (await client.call(request, 12)).topics[0].partitions


async def settled(client):
    """Returns the replicas of each partition, once none is moving."""
    for _ in range(300):
        if not (await client.call(wire.ListPartitionReassignmentsRequest(topics=None), 0)).topics:
            return [one.replica_nodes for one in await partitions_of(client)]
        await asyncio.sleep(0.2)
    raise AssertionError("the replicas are still moving")


async def sizes(client, topics=None):
    response = await client.call(wire.DescribeLogDirsRequest(topics=topics), 5)
    found = [p for one in response.results for topic in one.topics for p in topic.partitions]
    return response.error_code or {one.partition_index: one.partition_size for one in found}


async def alter_broker(client, name, value):
    kind = wire.IncrementalAlterConfigsRequest.AlterConfigsResource
    resource = kind(4, "", [kind.AlterableConfig(name, int(value is None), value)])
    response = await client.call(wire.IncrementalAlterConfigsRequest(resources=[resource]), 1)
    return response.responses[0].error_code


def test_an_even_factor_is_rounded_up_or_refused():
    assert [odd_factor(asked, 7) for asked in range(1, 8)] == [1, 3, 3, 5, 5, 7, 7]
    for asked, nodes in ((2, 1), (2, 2), (4, 4), (6, 5)):
        with pytest.raises(KafkaRefused, match=f"majority.*rounding up to {asked + 1}"):
            odd_factor(asked, nodes)


@pytest.mark.longer
@with_kafka
async def test_partitions_with_two_requested_replicas_survive_a_failure(cluster):
    client = cluster.connect()
    assert (await client.create_topic("two", 1, replication_factor=2)).replication_factor == 3
    for bad in ([[1, 1]], [[9]], [[-1]], [[]], [[1], [1, 2, 3]]):
        assert await create(client, *bad) == Code.INVALID_REPLICA_ASSIGNMENT
    assert await create(client, [3, 1], [2, 3]) == 0
    for bad in ([[1]], [[1, 9]], [[1, 2], [1, 2]]):
        assert await grow(client, 3, *bad) == Code.INVALID_REPLICA_ASSIGNMENT
    assert await grow(client, 3, [3, 2]) == 0
    assert await settled(client) == [[3, 1, 2], [2, 3, 1], [3, 2, 1]]
    await cluster.nodes[3].crash()
    for topic, partition in (("two", 0), (TOPIC, 0), (TOPIC, 1), (TOPIC, 2)):
        assert await produce(client, batch_of(b"a"), topic=topic, partition=partition) == 0


@pytest.mark.exhaustive
@with_kafka
async def test_replicas_move_with_their_records(cluster):
    client = cluster.connect()
    await create(client, [1], [1])
    await produce(client, batch_of(bytes(1_000)))
    before = await sizes(client)
    assert (before[0] > 1_000, before[1]) == (True, 0)
    assert await sizes(
        client, [wire.DescribeLogDirsRequest.DescribableLogDirTopic(TOPIC, [1])]
    ) == {1: 0}
    assert await reassign(client, {0: [2]}, "none") == [Code.UNKNOWN_TOPIC_OR_PARTITION]
    for targets, code in [
        ({0: None}, Code.NO_REASSIGNMENT_IN_PROGRESS),
        ({-1: [2], 2: [2]}, Code.UNKNOWN_TOPIC_OR_PARTITION),
        ({0: [], 1: [9]}, Code.INVALID_REPLICA_ASSIGNMENT),
        ({0: [1, 2, 3]}, Code.INVALID_REPLICATION_FACTOR),
        ({0: [1, 2], 1: [1, 2]}, Code.INVALID_REPLICATION_FACTOR),
        ({0: [1, 2, 3], 1: [1, 2, 2]}, Code.INVALID_REPLICA_ASSIGNMENT),
    ]:
        assert await reassign(client, targets) == [code] * len(targets)
    assert await reassign(client, {0: [2]}) == [0]
    assert await settled(client) == [[2], [1]]
    assert await sizes(cluster.connect(2)) == {0: before[0]}
    three = {0: [3, 2, 1], 1: [2, 1, 3]}
    refused = await reassign(client, three, allow_replication_factor_change=False)
    assert refused == [Code.INVALID_REPLICATION_FACTOR] * 2
    for targets in (three, {0: [3], 1: [3]}):
        assert await reassign(client, targets) == [0, 0]
        await asyncio.sleep(5)  # The controller has time to undo an assignment.
        assert await settled(client) == list(targets.values())
    assert await read_all(client) == [bytes(1_000)]


@pytest.mark.longer
@with_kafka
async def test_a_cancelled_move_leaves_the_replicas_where_they_were(cluster):
    client = cluster.connect()
    await create(client, [1])
    await cluster.nodes[3].crash()
    for nodes in ([3], [1, 2, 3]):
        assert await reassign(client, {0: nodes}) == [0]
        (moving,) = await partitions_of(client)
        assert (set(moving.replica_nodes), moving.isr_nodes) == ({1, *nodes}, [1])
        assert await reassign(client, {0: None}) == [0]
        await asyncio.sleep(5)
        assert await settled(client) == [[1]]
    assert await produce(client, batch_of(b"a")) == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("delay_ms", range(0, 600, 80))
@with_kafka
async def test_a_late_cancellation_either_undoes_the_move_or_is_refused(cluster, *, delay_ms):
    client = cluster.connect()
    await create(client, [1])
    assert await reassign(client, {0: [2]}) == [0]
    await asyncio.sleep(delay_ms / 1000)
    (code,) = await reassign(client, {0: None})
    await asyncio.sleep(5)  # A step that had already begun must be undone first.
    outcome = code, await settled(client)
    assert outcome in ((0, [[1]]), (Code.NO_REASSIGNMENT_IN_PROGRESS, [[2]]))


@pytest.mark.longer
@with_kafka
async def test_preferred_leaders_are_elected_where_they_can_lead(cluster):
    client = cluster.connect()
    await create(client, [1, 2, 3], [2, 3, 1])
    await create(client, [3], name="single")
    assert await elect(client, 0, 5) == {
        0: Code.ELECTION_NOT_NEEDED,
        5: Code.UNKNOWN_TOPIC_OR_PARTITION,
    }
    await reassign(client, {0: [3, 2, 1]})
    assert await elect(client) == {0: 0}
    assert [one.leader_id for one in await partitions_of(client)] == [3, 2]
    await cluster.nodes[3].crash()
    await asyncio.sleep(5)
    assert await elect(client, 0) == {0: Code.PREFERRED_LEADER_NOT_AVAILABLE}
    assert await elect(client, 0, kind=UNCLEAN) == {0: Code.ELECTION_NOT_NEEDED}
    assert await elect(client, kind=UNCLEAN) == {0: Code.ELIGIBLE_LEADERS_NOT_AVAILABLE}


@with_kafka(nodes=1)
async def test_a_broker_accepts_only_throttles_and_its_own_directory(cluster):
    async def move(path, *partitions):
        kind = wire.AlterReplicaLogDirsRequest.AlterReplicaLogDir
        dirs = [kind(path, [kind.AlterReplicaLogDirTopic(TOPIC, partitions)])]
        response = await client.call(wire.AlterReplicaLogDirsRequest(dirs=dirs), 2)
        return [one.error_code for one in response.results[0].partitions]

    client, rate = cluster.connect(), "leader.replication.throttled.rate"
    assert await alter_broker(client, rate, "1000") == 0
    assert await alter_broker(client, rate, None) == 0
    assert await alter_broker(client, rate, "fast") == Code.INVALID_CONFIG
    assert await alter_broker(client, "num.partitions", "2") == Code.INVALID_REQUEST
    await client.create_topic(TOPIC)
    (directory,) = (await client.call(wire.DescribeLogDirsRequest(topics=None), 4)).results
    assert 0 < directory.usable_bytes <= directory.total_bytes
    assert await move(directory.log_dir, 0, 1) == [0, Code.REPLICA_NOT_AVAILABLE]
    assert await move("/other", 0) == [Code.LOG_DIR_NOT_FOUND]


@pytest.mark.longer
@with_kafka_users
async def test_the_administrator_of_a_topic_cannot_place_it(_, user):
    client, denied = await user("owner", "admin"), Code.CLUSTER_AUTHORIZATION_FAILED
    assert await reassign(client, {0: [1, 2, 3]}) == denied
    assert await elect(client, 0) == denied
    assert await sizes(client) == denied
    assert await alter_broker(client, "leader.replication.throttled.rate", "1") == denied
    before = await settled(client)
    assert await grow(client, len(before) + 1, before[0]) == Code.TOPIC_AUTHORIZATION_FAILED
    assert await settled(client) == before
    await client.call(wire.DeleteTopicsRequest(topic_names=[TOPIC]), 3)
    assert await create(client, [1]) == Code.TOPIC_AUTHORIZATION_FAILED
    await client.create_topic(TOPIC)
