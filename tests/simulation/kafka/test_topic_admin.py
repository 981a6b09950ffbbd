"""Checks the administration of topics and their configs through Kafka requests."""

import asyncio

import pytest
from kafka.protocol import admin as wire

import quorumq
from node.api.context import RequestContext
from node.protocols.kafka.admin.config_types import DEFAULTS
from node.protocols.kafka.errors import KafkaCode as Code
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1 import admin_pb2 as pb
from tests.integration import backups
from tests.simulation.kafka.admin import APPEND, DELETE, SET, SUBTRACT, alter, overrides
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.whole.environment import repeatable_process

New = wire.CreateTopicsRequest.CreatableTopic


def new(name="new", partitions=1, replicas=-1, configs=(), **fields):
    configs = [New.CreatableTopicConfig(name=key, value=value) for key, value in configs]
    return New(
        name=name, num_partitions=partitions, replication_factor=replicas, configs=configs, **fields
    )


def stored(cluster, name="orders"):
    return cluster.brokers()[0].router.catalog.topic_by_name(f"default/{name}")


@with_kafka(nodes=1)
async def test_each_topic_of_a_creation_has_its_own_result(cluster):
    client = cluster.connect()
    await client.create_topic("orders")
    placed = [New.CreatableReplicaAssignment(partition_index=0, broker_ids=[2])]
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
        (new("i", configs=[("message.timestamp.type", "NoSuchTime")]), Code.INVALID_CONFIG),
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


@with_kafka(nodes=1)
async def test_deletion_by_id_spares_a_later_topic_of_that_name(cluster):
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


@pytest.mark.longer
@with_kafka
async def test_partitions_can_only_be_added(cluster):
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


@pytest.mark.longer
@with_kafka
async def test_configs_are_changed_through_one_node_and_read_through_another(cluster):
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
        (("cleanup.policy", APPEND, "never"), Code.INVALID_CONFIG),
        (("segment.bytes", SET, str(2**31)), Code.INVALID_CONFIG),
        (("preallocate", SET, "yes"), Code.INVALID_CONFIG),
        (("compression.type", SET, "brotli"), Code.INVALID_CONFIG),
        (("min.cleanable.dirty.ratio", SET, "1.5"), Code.INVALID_CONFIG),
        (("leader.replication.throttled.replicas", SET, "0-1"), Code.INVALID_CONFIG),
        (("leader.replication.throttled.replicas", SET, "0:1," * 5_000), Code.INVALID_CONFIG),
        (("no.such", DELETE, None), Code.INVALID_CONFIG),
    ]:
        assert await alter(client, ("retention.bytes", DELETE, None), change) == code
    assert await alter(client, ("retention.ms", SET, "5000"), validate_only=True) == 0
    assert await alter(client, ("segment.bytes", SET, "1000000")) == 0
    assert await overrides(other) == {**given, "segment.bytes": "1000000"}
    assert await alter(client, ("retention.ms", "0"), kind=wire.AlterConfigsRequest) == 0
    assert await overrides(other) == {"retention.ms": "0"}
    assert settings_of(stored(cluster)).retention_ms == 1_000
    # Neither of two simultaneous changes is lost.
    throttled = "leader.replication.throttled.replicas"
    changes = (alter(cluster.connect(n), (throttled, APPEND, f"0:{n}")) for n in (1, 2, 3))
    assert await asyncio.gather(*changes) == [0, 0, 0]
    assert sorted((await overrides(other))[throttled].split(",")) == ["0:1", "0:2", "0:3"]


@with_kafka(nodes=1)
async def test_retention_deletes_from_a_compacted_topic_only_with_both_policies(cluster):
    def effect():
        settings = settings_of(stored(cluster))
        return settings.compaction, settings.retention_ms

    client = cluster.connect()
    await client.create_topic("orders", 1, {"retention.ms": "5000", "cleanup.policy": "compact"})
    assert await alter(client, ("retention.ms", SET, "6000")) == 0
    given = {"cleanup.policy": "compact", "retention.ms": "6000"}
    assert (effect(), await overrides(client)) == ((True, 0), given)
    assert await alter(client, ("cleanup.policy", APPEND, "delete")) == 0
    assert await overrides(client) == {**given, "cleanup.policy": "compact,delete"}
    assert effect() == (True, 6_000)
    assert await alter(client, ("cleanup.policy", SUBTRACT, "delete,compact")) == 0
    assert (effect(), await overrides(client)) == ((False, 0), {**given, "cleanup.policy": ""})
    assert await alter(client, ("retention.ms", DELETE, None)) == 0
    assert effect() == (False, 0)
    assert await alter(client, ("cleanup.policy", DELETE, None)) == 0
    assert (effect(), await overrides(client)) == ((False, 604_800_000), {})


@with_kafka(nodes=1)
async def test_a_native_topic_keeps_the_settings_that_a_change_does_not_name(cluster):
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


@pytest.mark.parametrize("is_compacted", [False, True])
@with_kafka(nodes=1)
async def test_a_change_of_policy_gives_a_native_topic_no_retention(cluster, *, is_compacted):
    request = pb.CreateTopicRequest(name="orders", config={"compaction": is_compacted})
    await cluster.nodes[1].services.api.admin.create_topic(request, RequestContext())
    client = cluster.connect()
    for policy in ["compact"] * (not is_compacted) + ["compact,delete", "delete"]:
        assert await alter(client, ("cleanup.policy", SET, policy)) == 0
        assert settings_of(stored(cluster)).retention_ms == 0


@with_kafka(nodes=1)
async def test_every_config_reads_back_as_set_after_a_restart(cluster):
    given = {**DEFAULTS, "retention.bytes": "10", "min.cleanable.dirty.ratio": "0.10"}
    created = await cluster.connect().create_topic("orders", 1, given)
    assert {one.name: one.value for one in created.configs if one.config_source == 1} == given
    await cluster.nodes[1].stop()
    cluster.nodes[1].start()
    await cluster.until(lambda: cluster.nodes[1].kafka and stored(cluster), "the topic")
    client = cluster.connect()
    assert await overrides(client) == given
    assert await alter(client, kind=wire.AlterConfigsRequest) == 0
    assert await overrides(client) == {}
    assert await alter(client, *given.items(), kind=wire.AlterConfigsRequest) == 0
    assert await overrides(client) == given


@with_kafka(nodes=1)
async def test_a_native_change_replaces_only_the_config_of_its_setting(cluster):
    async def change(*reset, **config):
        mask = {"paths": [*reset, *config]}
        request = pb.AlterTopicRequest(name="orders", config=config, update_mask=mask)
        return (await admin.alter_topic(request, RequestContext())).topic.config

    client, admin = cluster.connect(), cluster.nodes[1].services.api.admin
    given = {"cleanup.policy": "delete", "retention.ms": "5000", "segment.ms": "60000"}
    await client.create_topic("orders", 1, given)
    config = await change(dedup_window_count=5)
    assert await overrides(client) == given
    # A native program can create the topic again from its description.
    again = pb.CreateTopicRequest(name="orders", config=config)
    assert (await admin.create_topic(again, RequestContext())).already_existed
    await change(retention_ms=9_000, compaction=True)
    changed = {**given, "cleanup.policy": "delete,compact", "retention.ms": "9000"}
    assert await overrides(client) == changed
    await change("retention_ms", "compaction")
    assert await overrides(client) == {"cleanup.policy": "delete", "segment.ms": "60000"}
    assert await alter(client, *given.items(), kind=wire.AlterConfigsRequest) == 0
    assert await overrides(client) == given
    assert settings_of(stored(cluster)).retention_ms == 5_000


@pytest.mark.longer
def test_configs_are_restored_with_their_topic(tmp_path):
    given = {"cleanup.policy": "compact", "retention.ms": "604800000", "segment.ms": "60000"}

    def connect(cluster):
        return quorumq.connect([cluster.nodes[1].client_endpoint], channels=cluster.clients.channel)

    async def back_up(cluster):
        await cluster.connect().create_topic("orders", 1, given)
        async with connect(cluster) as client:
            await backups.create(client, tmp_path)

    async def restore(cluster):
        async with connect(cluster) as client:
            await backups.restore(client, tmp_path)
        return await overrides(cluster.connect())

    with repeatable_process(1):
        with_kafka.run(back_up, nodes=1)
        assert with_kafka.run(restore, nodes=1, seed=2) == given


@pytest.mark.longer
@with_kafka
async def test_a_change_through_an_outdated_node_is_not_lost(cluster):
    client, outdated = cluster.connect(1), cluster.connect(2)
    await outdated.create_topic("orders", 1, {"retention.ms": "-1"})
    cluster.network.isolate(2, cluster.nodes)
    assert await alter(client, ("retention.ms", SET, "3600000")) == 0
    asyncio.get_running_loop().call_later(3, cluster.network.heal)
    assert await alter(outdated, ("retention.ms", SET, "-1")) == 0
    assert await overrides(client) == {"retention.ms": "-1"}
