"""Each protocol refuses to remove what is protected, with an error that is not retried."""

import asyncio

import pytest
from kafka.protocol import admin as wire
from kafka.protocol import consumer

from node.protocols.activemq.openwire import commands as c
from node.protocols.amqp import methods as m
from node.protocols.kafka.errors import KafkaCode
from node.store.metadata.topics.model import RETAINED_TOPIC
from quorumq.v1.admin_pb2 import CreateTopicRequest
from quorumq.v1.policies_pb2 import DeletePolicyRequest, SetPolicyRequest
from tests.conformance.delivery_backends import with_client
from tests.simulation.amqp.client import closes
from tests.simulation.amqp10.management import Management
from tests.simulation.api.adapters import ANYONE
from tests.simulation.kafka.admin import SET, alter
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.management.harness import with_shop
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.openwire.client import JmsClient, Thrown
from tests.simulation.protection.harness import protect, refused
from tests.simulation.redis.harness import ErrorReply
from tests.simulation.sqs.harness import fails

TEXT = "is protected by policy guard. To lift that"
REFUSED = KafkaCode.POLICY_VIOLATION


async def protect_all(clients):
    policy = {"name": "guard", "pattern": "^prod", "settings": {"protected": True}}
    await clients.api.policies.set_policy(SetPolicyRequest(policy=policy), ANYONE)


@with_every_client
async def test_amqp_and_jms(clients):
    await clients.amqp.declare("prod", durable=True)
    await clients.jms.send(c.WireQueue("prod"), "job")
    await protect_all(clients)
    for method in (m.QueuePurge(queue="prod"), m.QueueDelete(queue="prod")):
        channel = await clients.cluster.channel()
        with closes("channel", 406, TEXT):
            await channel.call(method)
    management = await Management.on(clients.amqp10)
    for path in ("/queues/prod", "/queues/prod/messages"):
        status, text = await management.call("DELETE", path)
        assert (status, TEXT in text) == (400, True)
    removal = c.DestinationInfo(clients.jms.id, c.WireQueue("prod"), c.DestinationChange.REMOVE)
    with pytest.raises(Thrown, match=TEXT):
        await clients.jms.call(removal)
    assert await clients.amqp.count("prod") == 1


@with_every_client
async def test_only_a_durable_subscriber_of_a_topic_stays(clients):
    await protect_all(clients)
    stomp = await clients.new_stomp()
    await stomp.subscribe("/topic/prod")
    await stomp.call("UNSUBSCRIBE", id="s")
    jms = JmsClient("ID:host-1-1700000000000-2:1")
    jms.attach(clients.node.openwire, ("10.0.0.3", 1))
    await jms.open(client_id="app")
    (await jms.consume(c.WireTopic("prod"), subscription_name="audit")).close()
    with pytest.raises(Thrown, match=TEXT):
        await jms.call(c.RemoveSubscriptionInfo(jms.id, "audit", "app"))
    await asyncio.sleep(60)
    catalog = clients.node.services._access.catalog
    assert len(catalog.subscriptions_of(catalog.topic_by_name("default/prod").number)) == 1


@with_every_client
async def test_sqs(clients):
    sqs = clients.sqs
    await sqs.create("prod")
    await sqs.send("prod", "job")
    await protect_all(clients)
    for operation in ("PurgeQueue", "DeleteQueue"):
        with fails("UnsupportedOperation", TEXT):
            await sqs.call(operation, "prod")
    with fails("UnsupportedOperation", TEXT):
        await sqs.set("prod", MessageRetentionPeriod="60")
    await sqs.set("prod", VisibilityTimeout="5")
    assert len(await sqs.receive("prod")) == 1


@with_every_client
async def test_redis(clients):
    call = clients.redis.call
    for key in ("other", "prod"):
        await call("XADD", key, "1-1", "a", "b")
    await call("XGROUP", "CREATE", "prod", "workers", "0")
    await call("EXPIRE", "prod", "5")
    await call("XADD", "prod", "MAXLEN", "9", "*", "a", "b")
    await protect_all(clients)
    for command in (
        *("DEL other prod", "FLUSHALL", "RENAME prod free", "RENAME other prod", "EXPIRE prod 0"),
        *("XTRIM prod MAXLEN 0", "XDEL prod 1-1", "XDELEX prod IDS 1 1-1"),
        *("XADD prod MAXLEN 0 * a b", "XACKDEL prod workers IDS 1 1-1"),
        *("XGROUP DESTROY prod workers", "XGROUP SETID prod workers $"),
    ):
        with pytest.raises(ErrorReply, match=f"^ERR .*{TEXT}"):
            await call(*command.split())
    await clients.redis.multi(["XADD", "prod", "MAXLEN", "0", "*", "a", "b"], ["DEL", "prod"])
    await asyncio.sleep(30)
    await call("XGROUP", "SETID", "prod", "workers", "0")
    await call("XADD", "prod", "*", "a", "b")
    assert (await call("XLEN", "prod"), await call("XLEN", "other")) == (3, 1)
    assert await call("PERSIST", "prod") == 1
    await clients.api.policies.delete_policy(DeletePolicyRequest(name="guard"), ANYONE)
    assert await call("DEL", "prod") == 1


async def commit(admin, offset):
    topic = consumer.OffsetCommitRequest.OffsetCommitRequestTopic
    partition = topic.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
    topics = [topic(name="prod", partitions=[partition])]
    request = consumer.OffsetCommitRequest(
        group_id=admin.group, member_id="", generation_id_or_member_epoch=-1, topics=topics
    )
    return (await admin.call(request, 8, lambda answer: answer.topics[0].partitions[0])).error_code


@with_every_client
async def test_the_first_kafka_group_cannot_skip_waiting_records(clients):
    config = {"retention_consumed": True, "protected": True}
    await clients.api.admin.create_topic(CreateTopicRequest(name="prod", config=config), ANYONE)
    for _ in range(3):
        await clients.redis.call("XADD", "prod", "*", "a", "b")
    connection = KafkaCluster.connect(clients.cluster, client_id="admin")
    tool = ShareAdmin(clients.cluster, "readers", connection)
    assert await commit(tool, 3) == REFUSED
    topic = consumer.OffsetFetchRequest.OffsetFetchRequestTopic(name="prod", partition_indexes=[0])
    answer = await tool.call(consumer.OffsetFetchRequest(group_id="readers", topics=[topic]), 7)
    assert answer.topics[0].partitions[0].committed_offset == 0
    with pytest.raises(ErrorReply, match="is protected"):
        await clients.redis.call("XGROUP", "CREATE", "prod", "g", "$")


@with_every_client
async def test_kafka(clients):
    kafka = clients.kafka
    await kafka.create_topic("prod")
    for _ in range(3):
        await clients.redis.call("XADD", "prod", "*", "a", "b")
    await protect_all(clients)
    (deleted,) = (await kafka.call(wire.DeleteTopicsRequest(topic_names=["prod"]), 5)).responses
    assert (deleted.error_code, TEXT in deleted.error_message) == (REFUSED, True)
    topic = wire.DeleteRecordsRequest.DeleteRecordsTopic
    cut = topic(name="prod", partitions=[topic.DeleteRecordsPartition(partition_index=0, offset=2)])
    answer = await kafka.call(wire.DeleteRecordsRequest(topics=[cut], timeout_ms=5_000), 2)
    assert answer.topics[0].partitions[0].error_code == REFUSED
    assert await alter(kafka, ("retention.ms", SET, "1000"), name="prod") == REFUSED
    assert await alter(kafka, ("retention.ms", SET, "86400000"), name="prod") == 0

    reader = ShareAdmin(clients.cluster, "readers")
    tool = ShareAdmin(
        clients.cluster, "readers", KafkaCluster.connect(clients.cluster, client_id="admin")
    )
    assert [await commit(reader, offset) for offset in (1, 2)] == [0, 0]
    assert [await commit(tool, offset) for offset in (3, 1)] == [REFUSED, 0]
    assert await reader.delete() == "POLICY_VIOLATION"
    topic = consumer.OffsetDeleteRequest.OffsetDeleteRequestTopic
    named = topic(name="prod", partitions=[topic.OffsetDeleteRequestPartition(partition_index=0)])
    answer = await reader.call(consumer.OffsetDeleteRequest(group_id="readers", topics=[named]), 0)
    assert answer.topics[0].partitions[0].error_code == REFUSED

    shares = ShareAdmin(clients.cluster)
    assert await shares.reset(0, topic="prod") == ["NONE"]
    assert await shares.reset(2, topic="prod") == ["POLICY_VIOLATION"]
    assert await shares.delete_offsets("prod") == "POLICY_VIOLATION"
    assert await shares.offsets() == [(0, 3)]


@with_client(nodes=1)
async def test_retained_mqtt_messages(_cluster, client):
    await client.admin.create_topic(RETAINED_TOPIC, compaction=True)
    await client.send(RETAINED_TOPIC, b"on", key=b"lamp")
    await protect(client, name=RETAINED_TOPIC)
    with refused():
        await client.mqtt.delete_retained("#")


@pytest.mark.longer
@with_shop
async def test_the_management_api(_cluster, api):
    await api.put("queues/shop/other")
    await api.put("queues/shop/prod")
    await api.put("policies/shop/guard", pattern="^prod", definition={"protected": True})
    assert (await api.get("policies/shop/guard"))["definition"] == {"protected": True}
    for path in ("queues/shop/prod", "queues/shop/prod/contents", "vhosts/shop"):
        assert TEXT in await api.refusal("DELETE", path)
    assert len(await api.get("queues/shop")) == 2
    await api.require("DELETE", "policies/shop/guard")
    await api.require("DELETE", "vhosts/shop")
