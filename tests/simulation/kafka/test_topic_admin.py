"""Checks the administration of topics and their configs through Kafka requests."""

import asyncio

import pytest
from kafka.protocol import admin as wire

from node.api.context import RequestContext
from node.metadata.topics.topic_settings import settings_of
from node.protocols.kafka.errors import KafkaCode as Code
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.kafka.harness import simulate

New = wire.CreateTopicsRequest.CreatableTopic
SET, DELETE, APPEND, SUBTRACT = range(4)
TOPIC = {"resource_type": 2, "resource_name": "orders"}


def new(name="new", partitions=1, replicas=-1, configs=(), **fields):
    configs = [New.CreatableTopicConfig(name=key, value=value) for key, value in configs]
    return New(
        name=name, num_partitions=partitions, replication_factor=replicas, configs=configs, **fields
    )


def stored(cluster, name="orders"):
    return cluster.brokers()[0].router.catalog.topic_by_name(f"default/{name}")


async def overrides(client):
    resource = wire.DescribeConfigsRequest.DescribeConfigsResource(**TOPIC, configuration_keys=None)
    (result,) = (await client.call(wire.DescribeConfigsRequest(resources=[resource]), 4)).results
    return {config.name: config.value for config in result.configs if config.config_source == 1}


async def alter(client, *changes, kind=wire.IncrementalAlterConfigsRequest, **fields):
    entry = kind.AlterConfigsResource.AlterableConfig
    resource = kind.AlterConfigsResource(**TOPIC, configs=[entry(*change) for change in changes])
    return (await client.call(kind(resources=[resource], **fields), 1)).responses[0].error_code


def test_each_topic_of_a_creation_has_its_own_result():
    async def scenario(cluster):
        client = cluster.connect()
        await client.create_topic("orders")
        placed = [New.CreatableReplicaAssignment(partition_index=0, broker_ids=[1])]
        cases = [
            (new("orders"), Code.TOPIC_ALREADY_EXISTS),
            (new("a b"), Code.INVALID_TOPIC_EXCEPTION),
            (new("a", 0), Code.INVALID_PARTITIONS),
            (new("b", 1_001), Code.INVALID_PARTITIONS),
            (new("c", 1, 2), Code.INVALID_REPLICATION_FACTOR),
            (new("d", 1, 99), Code.INVALID_REPLICATION_FACTOR),
            (new("e", -1, -1, assignments=placed), Code.INVALID_REPLICA_ASSIGNMENT),
            (new("f", configs=[("no.such", "1")]), Code.INVALID_CONFIG),
            (new("g", configs=[("retention.ms", None)]), Code.INVALID_CONFIG),
            (new("h", configs=[("min.insync.replicas", "3")]), Code.INVALID_CONFIG),
            (new("i", configs=[("message.timestamp.type", "LogAppendTime")]), Code.INVALID_CONFIG),
            (new("good", 2, configs=[("segment.ms", "1"), ("min.insync.replicas", "2")]), 0),
            (new("twice"), Code.INVALID_REQUEST),
        ]
        topics = [topic for topic, _ in cases] + [new("twice")]
        for validate_only in (True, False):
            request = wire.CreateTopicsRequest(topics=topics, validate_only=validate_only)
            response = await client.call(request, 7)
            assert [topic.error_code for topic in response.topics] == [code for _, code in cases]
            assert (stored(cluster, "good") is None) == validate_only
        settings = settings_of(stored(cluster, "good"))
        assert (settings.retention_ms, settings.limits.record_bytes_max) == (604_800_000, 1_048_588)

    simulate(scenario, nodes=1)


def test_deletion_by_id_spares_a_later_topic_of_that_name():
    async def scenario(cluster):
        async def delete(version, **fields):
            response = await client.call(wire.DeleteTopicsRequest(**fields), version)
            return response.responses[0].error_code

        def by_id(topic):
            return [wire.DeleteTopicsRequest.DeleteTopicState(name=None, topic_id=topic.topic_id)]

        client = cluster.connect()
        first = await client.create_topic("orders")
        assert await delete(3, topic_names=["orders"]) == 0
        assert await delete(3, topic_names=["orders"]) == Code.UNKNOWN_TOPIC_OR_PARTITION
        second = await client.create_topic("orders")
        assert await delete(6, topics=by_id(first)) == Code.UNKNOWN_TOPIC_ID
        assert await delete(6, topics=by_id(second)) == 0
        assert stored(cluster) is None

    simulate(scenario, nodes=1)


def test_partitions_can_only_be_added():
    async def scenario(cluster):
        async def grow(count, name="orders", **fields):
            topic = wire.CreatePartitionsRequest.CreatePartitionsTopic(name=name, count=count)
            request = wire.CreatePartitionsRequest(topics=[topic], **fields)
            return (await cluster.connect(1).call(request, 3)).results[0].error_code

        await cluster.connect(2).create_topic("orders", 2)
        assert [await grow(count) for count in (-1, 2, 1_001)] == [Code.INVALID_PARTITIONS] * 3
        assert await grow(3, "none") == Code.UNKNOWN_TOPIC_OR_PARTITION
        assert await grow(9, validate_only=True) == 0
        assert await grow(5) == 0
        assert stored(cluster).partitions == 5

    simulate(scenario)


def test_configs_are_changed_through_one_node_and_read_through_another():
    async def scenario(cluster):
        client, other = cluster.connect(1), cluster.connect(2)
        await client.create_topic("orders")
        assert await overrides(other) == {}
        given = {
            "retention.ms": "-1",
            "retention.bytes": "5000000",
            "max.message.bytes": "2000000",
            "delete.retention.ms": "0",
            "min.compaction.lag.ms": "7000",
        }
        assert await alter(client, *((key, SET, value) for key, value in given.items())) == 0
        assert await overrides(other) == given
        for change, code in [
            (("retention.ms", SET, "soon"), Code.INVALID_CONFIG),
            (("retention.ms", SET, "-2"), Code.INVALID_CONFIG),
            (("retention.ms", SET, None), Code.INVALID_REQUEST),
            (("retention.ms", APPEND, "1"), Code.INVALID_CONFIG),
            (("cleanup.policy", SUBTRACT, "delete"), Code.INVALID_CONFIG),
        ]:
            assert await alter(client, ("retention.bytes", DELETE, None), change) == code
        assert await alter(client, ("retention.ms", SET, "5000"), validate_only=True) == 0
        assert await alter(client, ("segment.bytes", SET, "1000000")) == 0
        assert await overrides(other) == given
        assert await alter(client, ("retention.ms", "0"), kind=wire.AlterConfigsRequest) == 0
        assert await overrides(other) == {"retention.ms": "1000"}

    simulate(scenario)


def test_retention_deletes_from_a_compacted_topic_only_with_both_policies():
    async def scenario(cluster):
        def effect():
            settings = settings_of(stored(cluster))
            return settings.compaction, settings.retention_ms

        client = cluster.connect()
        await client.create_topic(
            "orders", 1, {"retention.ms": "5000", "cleanup.policy": "compact"}
        )
        assert await alter(client, ("retention.ms", SET, "6000")) == 0
        assert (effect(), await overrides(client)) == ((True, 0), {"cleanup.policy": "compact"})
        assert await alter(client, ("cleanup.policy", APPEND, "delete")) == 0
        assert await overrides(client) == {"cleanup.policy": "delete,compact", "retention.ms": "-1"}
        assert await alter(client, ("retention.ms", SET, "7000")) == 0
        assert effect() == (True, 7_000)
        assert await alter(client, ("cleanup.policy", DELETE, None)) == 0
        assert effect() == (False, 7_000)

    simulate(scenario, nodes=1)


def test_a_native_topic_keeps_the_settings_that_a_change_does_not_name():
    async def scenario(cluster):
        config = pb.TopicConfig(batch_bytes_max=2 << 20, retention_bytes=1 << 30)
        request = pb.CreateTopicRequest(name="orders", config=config)
        await cluster.nodes[1].services.api.admin.create_topic(request, RequestContext())
        client, before = cluster.connect(), settings_of(stored(cluster))
        assert await alter(client, ("segment.ms", "1"), kind=wire.AlterConfigsRequest) == 0
        after = settings_of(stored(cluster))
        assert (after.retention_ms, after.retention_bytes, after.limits) == (0, 0, before.limits)
        for size, batch_bytes_max in ((1_000, 2 << 20), (3 << 20, 3 << 20)):
            assert await alter(client, ("max.message.bytes", SET, str(size))) == 0
            assert settings_of(stored(cluster)).limits.batch_bytes_max == batch_bytes_max

    simulate(scenario, nodes=1)


@pytest.mark.longer
def test_a_change_through_an_outdated_node_is_not_lost():
    async def scenario(cluster):
        client, outdated = cluster.connect(1), cluster.connect(2)
        await outdated.create_topic("orders", 1, {"retention.ms": "-1"})
        cluster.network.isolate(2, cluster.nodes)
        assert await alter(client, ("retention.ms", SET, "3600000")) == 0
        asyncio.get_running_loop().call_later(3, cluster.network.heal)
        assert await alter(outdated, ("retention.ms", SET, "-1")) == 0
        assert await overrides(client) == {"retention.ms": "-1"}

    simulate(scenario)
