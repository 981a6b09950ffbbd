"""Checks where Metadata sends clients, and which topics it shows and creates."""

import asyncio
from uuid import UUID

import pytest
from kafka.protocol.admin import DescribeClusterRequest, ListPartitionReassignmentsRequest
from kafka.protocol.metadata import MetadataRequest

from node.api.context import RequestContext
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.metadata import LOST_BROKER_S
from node.protocols.kafka.topic_lookup import NAMES_MAX
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.kafka.harness import with_kafka

Asked = MetadataRequest.MetadataRequestTopic


def metadata(client, *names, create=False, version=12):
    topics = [Asked(name=name) for name in names] if names else None
    return client.call(MetadataRequest(topics=topics, allow_auto_topic_creation=create), version)


def leaders(response):
    return [partition.leader_id for partition in response.topics[0].partitions]


def real_leaders(cluster, name):
    topic = cluster.brokers()[0].router.catalog.topic_by_name(f"default/{name}")
    return [
        next(b.router.node_id for b in cluster.brokers() if b.router.led_here(group_id))
        for group_id in topic.group_ids
    ]


@pytest.mark.longer
@with_kafka
async def test_the_first_answer_after_a_crash_names_live_leaders(cluster):
    await cluster.connect(1).create_topic("orders", 6)
    client = cluster.connect(3)
    for version in range(13):
        response = await metadata(client, "orders", version=version)
        assert leaders(response) == real_leaders(cluster, "orders")
    assert [(b.host, b.port) for b in response.brokers] == [(f"node-{n}", 9092) for n in (1, 2, 3)]
    assert 1 in leaders(response)
    await cluster.nodes[1].crash()
    await asyncio.sleep(0.01)
    response = await metadata(client, "orders")
    assert len(response.brokers) == 3
    assert response.controller_id in (2, 3)
    assert leaders(response) == real_leaders(cluster, "orders")
    partition = response.topics[0].partitions[0]
    assert (sorted(partition.isr_nodes), partition.offline_replicas) == ([2, 3], [1])
    described = await client.call(DescribeClusterRequest(include_fenced_brokers=True), 2)
    assert [broker.is_fenced for broker in described.brokers] == [True, False, False]
    assert described.cluster_id == response.cluster_id
    await asyncio.sleep(LOST_BROKER_S)
    assert [broker.node_id for broker in (await metadata(client)).brokers] == [2, 3]


@with_kafka
async def test_a_node_without_a_majority_sends_clients_to_the_others(cluster):
    client = cluster.connect(3)
    await client.create_topic("orders")
    await cluster.nodes[1].crash()
    await cluster.nodes[2].crash()
    await asyncio.sleep(5)
    first, second = await metadata(client, "orders", "new"), await metadata(client, "orders")
    assert len(first.brokers) == 3
    assert sorted(leaders(first) + leaders(second)) == [1, 2]
    assert first.topics[1].error_code == KafkaCode.LEADER_NOT_AVAILABLE


@pytest.mark.longer
@with_kafka(nodes=1)
async def test_names_and_ids_of_topics(cluster):
    client = cluster.connect()
    for name in ("default/_hidden", "_internal/log", "team/orders", "default/a.40b.esc"):
        await cluster.create_topic(name, partitions=1, replication_factor=1)
    created = await client.create_topic("_schemas")
    for version in (0, 12):
        listed = await metadata(client, version=version)
        assert {topic.name for topic in listed.topics} == {"team/orders", "_schemas"}
    bad = ("", "..", "a b", "_internal/log", "default/_schemas", "n" * 201, "_" + "n" * 199)
    response = await metadata(client, *bad, create=True)
    assert [t.error_code for t in response.topics] == [KafkaCode.INVALID_TOPIC_EXCEPTION] * 7
    ids = [Asked(topic_id=topic_id, name=None) for topic_id in (created.topic_id, UUID(int=7))]
    response = await client.call(MetadataRequest(topics=ids), 12)
    found = {topic.name: topic.error_code for topic in response.topics}
    assert found == {"_schemas": 0, None: KafkaCode.UNKNOWN_TOPIC_ID}
    with pytest.raises(ConnectionError):
        await metadata(client, *["orders"] * (NAMES_MAX + 1))


@pytest.mark.longer
def test_topics_are_created_if_both_sides_allow_it():
    async def scenario(cluster):
        unknown = (await metadata(cluster.connect(), "orders")).topics[0]
        assert unknown.error_code == KafkaCode.UNKNOWN_TOPIC_OR_PARTITION
        racing = (metadata(cluster.connect(n), "orders", create=True) for n in cluster.nodes)
        return [len(leaders(response)) for response in await asyncio.gather(*racing)]

    assert with_kafka.run(scenario, settings={"kafka_default_partitions": 2}) == [2, 2, 2]
    assert with_kafka.run(scenario, nodes=1, settings={"kafka_auto_create_topics": False}) == [0]


@pytest.mark.exhaustive
@with_kafka
async def test_a_moving_replica_is_listed_as_a_reassignment(cluster):
    client = cluster.connect()
    await cluster.create_topic("default/orders", partitions=1, replication_factor=1)
    listing = ListPartitionReassignmentsRequest(topics=None)
    assert (await client.call(listing, 0)).topics == []
    move = admin.MoveReplicaRequest(topic="orders", partition=0, from_node_id=1, to_node_id=3)
    await cluster.nodes[1].services.api.admin.move_replica(move, RequestContext())
    (moving,) = (await client.call(listing, 0)).topics[0].partitions
    assert moving.replicas == [3, 1]
    assert (moving.adding_replicas, moving.removing_replicas) == ([3], [1])
    await asyncio.sleep(30)
    assert (await client.call(listing, 0)).topics == []
