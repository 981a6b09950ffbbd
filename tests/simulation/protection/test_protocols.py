"""Tests what a protection means in each protocol beyond single calls, which ../removals has."""

import asyncio

import pytest
from kafka.protocol import consumer

from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.openwire import commands as c
from node.protocols.kafka.errors import KafkaCode
from quorumq.v1.admin_pb2 import CreateTopicRequest
from quorumq.v1.policies_pb2 import DeletePolicyRequest, SetPolicyRequest
from tests.simulation.api.adapters import ANYONE
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.management.harness import with_shop
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.openwire.client import JmsClient, Thrown
from tests.simulation.redis.harness import ErrorReply

TEXT = "is protected by policy guard. To lift that"
REFUSED = KafkaCode.POLICY_VIOLATION


async def protect_all(clients):
    policy = {"name": "guard", "pattern": "^prod", "settings": {"protected": True}}
    await clients.api.policies.set_policy(SetPolicyRequest(policy=policy), ANYONE)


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
async def test_redis(clients):
    call = clients.redis.call
    for key in ("other", "prod"):
        await call("XADD", key, "1-1", "a", "b")
    await call("XGROUP", "CREATE", "prod", "workers", "0")
    await call("EXPIRE", "prod", "5")
    await call("XADD", "prod", "MAXLEN", "9", "*", "a", "b")
    await protect_all(clients)
    with pytest.raises(ErrorReply, match=f"^ERR .*{TEXT}"):
        await call("DEL", "other", "prod")
    await clients.redis.multi(["XADD", "prod", "MAXLEN", "0", "*", "a", "b"], ["DEL", "prod"])
    await asyncio.sleep(30)
    await call("XGROUP", "SETID", "prod", "workers", "0")
    await call("XADD", "prod", "*", "a", "b")
    assert (await call("XLEN", "prod"), await call("XLEN", "other")) == (3, 1)
    with pytest.raises(RequestRefused, match="would delete 3 messages"):
        await clients.api.policies.delete_policy(DeletePolicyRequest(name="guard"), ANYONE)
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
