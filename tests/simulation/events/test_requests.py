"""Checks the events of what operators and the clients of each protocol remove or change."""

import asyncio
from dataclasses import replace

import pytest

from node.api.admin.connections.activity import ClientActivity
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2, routing_pb2
from tests.accounts import terms
from tests.simulation.admin.test_accounts import account_of
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.declared import declared
from tests.simulation.api.secured import TOPIC, refused, root, secured
from tests.simulation.events.harness import events, history, native, why_missing
from tests.simulation.groups import harness as groups
from tests.simulation.kafka import test_share_admin as kafka
from tests.simulation.kafka.test_share_admin import with_shares
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.policies.harness import delete_policy, request_for, set_policy


@with_api(nodes=1)
async def test_each_removal_of_an_operator_is_counted(cluster):
    api, queue = api_of(cluster), await declared(cluster)
    named = {"topic": "q", "subscription": "queue"}
    await queue.publish(*[b"job"] * 20)
    cancel = admin.CancelRecordsRequest(**named, records=[{"offset": 0}, {"offset": 99}])
    await api.admin.cancel_records(cancel, native())
    await api.admin.seek(
        admin.SeekRequest(**named, start={"offset": 6}, allow_data_loss=True), native()
    )
    await api.admin.purge(admin.PurgeRequest(**named), native())
    await queue.publish(*[b"job"] * 3)
    await queue.get()
    with refused("OPERATION_CONFLICT"):
        await api.queues.delete_queue(
            queues_pb2.DeleteQueueRequest(name="q", if_empty=True), native()
        )
    await api.admin.delete_topic(admin.DeleteTopicRequest(name="q"), native())

    expected = [("CancelRecords", 1), ("Seek", 5), ("Purge", 14), ("DeleteTopic", 3)]
    assert await history(api, queue="q", page_size=3) == expected
    assert await history(api, topic="q", operation="seek") == [("Seek", 5)]
    assert await history(api, queue="other") == await history(api, namespace="other") == []
    assert (await why_missing(api, "q")).endswith("UTC with 3 messages: DeleteTopic")
    assert "deleted" not in await why_missing(api, "other")
    for wrong in ({"subscription": "queue"}, {"page_token": "MTp4"}, {"page_size": 1_001}):
        with refused("BAD_REQUEST"):
            await events(api, **wrong)


@with_api(nodes=1)
async def test_only_real_changes_of_limits_are_recorded(cluster):
    api, queue = api_of(cluster), await declared(cluster)
    for length in (5, 5, 7):
        await queue.declare(policy={"length_max": length})
    for is_dry in (True, False):
        config = {"retention_ms": 60_000}
        request = admin.AlterTopicRequest(name="q", config=config, validate_only=is_dry)
        await api.admin.alter_topic(request, native())
        await set_policy(cluster, "^q", message_ttl_ms=9_000, validate_only=is_dry)
    for _ in range(2):
        await delete_policy(cluster)
    assert [(one.operation, one.count, one.detail) for one in await events(api)] == [
        ("DeclareQueue", 1, "length_max: unset -> 5"),
        ("DeclareQueue", 1, "length_max: 5 -> 7"),
        ("AlterTopic", 1, "retention_ms: unset -> 60000"),
        ("SetPolicy", 1, "pattern=^q, message_ttl_ms=9000"),
        ("DeletePolicy", 1, "its limits no longer apply"),
    ]


@pytest.mark.longer
@with_every_client
async def test_the_clients_of_other_protocols_are_named(clients):
    for create in (creators.amqp_classic, creators.sqs_standard, creators.redis):
        queue = await create(clients, create.__name__)
        for _ in range(5):
            await senders.redis(clients, queue, "job")
    await clients.amqp.call(m.QueuePurge(queue="amqp_classic"))
    await clients.sqs.call("DeleteQueue", QueueUrl=await clients.sqs.create("sqs_standard"))
    await clients.redis.call("XTRIM", "redis", "MAXLEN", 4)
    await clients.redis.call("XDEL", "redis", await clients.redis.call("XADD", "redis", "*", 1, 1))
    await clients.redis.call("XGROUP", "SETID", "redis", "work", "$")
    await clients.redis.call("XADD", "new", "*", 1, 1)
    await clients.redis.call("RENAME", "new", "newer")
    await clients.redis.call("DEL", "redis")
    await clients.redis.call("EXPIRE", "newer", 1)
    await asyncio.sleep(3)

    found = await events(clients.api)
    assert [(one.operation, one.name, one.messages) for one in found] == [
        ("PurgeQueue", "amqp_classic", 5),
        ("DeleteQueue", "sqs_standard", 5),
        ("TrimEntries", "redis", 1),
        ("DeleteEntries", "redis", 1),
        ("LengthLimit", "redis::work", 1),
        ("Seek", "redis::work", 4),
        ("RenameTopic", "new", 0),
        ("DeleteTopic", "redis", 4),
        ("KeyExpiry", "newer", 1),
    ]
    callers = [(one.principal, one.protocol, one.host) for one in found]
    assert callers[0] == ("anonymous", "amqp", "10.0.0.1")
    assert callers[-2:] == [("anonymous", "redis", "10.0.0.2"), ("", "", "")]


@pytest.mark.longer
@with_shares
async def test_the_changes_of_a_kafka_group_name_its_subscription(cluster):
    group = await kafka.filled(cluster)
    assert await group.reset(0) == await group.reset(1) == ["NONE"]
    assert await group.configure(share_delivery_count_limit=3) == "NONE"
    assert await group.delete() == "NONE"
    found = await events(api_of(cluster))
    assert [(one.operation, one.subscription, one.messages, one.detail) for one in found] == [
        ("AlterShareGroupOffsets", "workers", 1, ""),
        ("AlterGroupConfigs", "workers", 0, "share.delivery.count.limit: unset -> 3"),
        ("DeleteGroup", "workers", 2, ""),
    ]


@pytest.mark.longer
@secured
async def test_a_caller_sees_only_the_events_of_its_resources(setup):
    api = setup.api
    worker = await setup.user("worker", "consume shop/jobs queue")
    viewer = await setup.user("viewer", "describe shop/*")
    barred = await setup.user("barred", "admin cluster", "deny describe shop/jobs")
    stranger = await setup.user("stranger", "admin other/*")
    for name in ("queue", "other"):
        request = admin.DeleteSubscriptionRequest(topic=TOPIC, name=name)
        await setup.manage.admin.delete_subscription(request, root())
    await api.policies.set_policy(request_for(namespace="shop", length_max=5), root())
    lost = routing_pb2.PublishRequest(
        namespace="shop", exchange="amq.topic", records=[{"subject": "secret"}]
    )
    await api.routing.publish(lost, root())

    async def seen(who):
        return {one.name: one for one in await events(api, who, all_namespaces=True)}

    everything, described = await seen(root), await seen(viewer)
    assert list(everything) == list(described) == ["jobs", "jobs::other", "rules", "amq.topic"]
    assert (everything["jobs"].host, described["jobs"].host) == ("10.0.0.1", "")
    assert everything["amq.topic"].recent_keys == ["secret"]
    assert not described["amq.topic"].recent_keys
    assert list(await seen(worker)) == ["jobs"]
    assert not {"jobs", "jobs::other"} & set(await seen(barred))
    assert not await seen(stranger)
    lookup = queues_pb2.GetQueueRequest(namespace="shop", name="jobs")
    with refused("SUBSCRIPTION_NOT_FOUND", "root deleted it"):
        await api.queues.get_queue(lookup, replace(worker(), is_call=True))


@with_api(nodes=1)
async def test_a_deleted_queue_counts_what_its_consumers_held(cluster):
    api, queue = api_of(cluster), await declared(cluster)
    await queue.publish(*[b"job"] * 5)
    await queue.get(2)
    await api.queues.delete_queue(queues_pb2.DeleteQueueRequest(name="q"), native())
    assert await history(api, queue="q") == [("DeleteQueue", 5)]


@with_every_client
async def test_the_removals_of_a_redis_group_are_found_by_the_name_of_the_stream(clients):
    call = clients.redis.call
    await creators.redis(clients, "s")
    ids = [await call("XADD", "s", "*", 1, 1) for _ in range(3)]
    await call("XREADGROUP", "GROUP", "work", "ann", "STREAMS", "s", ">")
    await call("XACKDEL", "s", "work", "IDS", 2, ids[0], "1-1")
    for consumer in ("ann", "nobody"):
        await call("XGROUP", "DELCONSUMER", "s", "work", consumer)
    expected = [("DeleteEntries", 1), ("DeleteConsumer", 2)]
    assert await history(clients.api, queue="s") == expected


@with_api(nodes=1)
async def test_a_reset_by_a_kafka_tool_is_told_from_the_commits_of_consumers(cluster):
    await groups.filled_topic(cluster, partitions=1, records=10)
    member, outsider = groups.SimulatedMember(cluster), groups.SimulatedMember(cluster)
    await outsider.commit(1)
    await member.enter()
    await member.commit(2)
    await member.leave()
    tool = replace(native(), client=ClientActivity(name="adminclient-1"))
    await groups.SimulatedMember(cluster, context=lambda: tool).commit(7)
    await outsider.commit(8)
    account = await account_of(cluster, "orders", "billing")
    assert terms(account) == dict(received=10, acknowledged=3, seek=5, waiting=2)
    assert await history(api_of(cluster)) == [("ResetOffsets", 5), ("OffsetCommit", 0)]


@pytest.mark.longer
@secured
async def test_an_account_needs_the_right_to_describe_its_subscription(setup):
    worker = await setup.user("worker", "consume shop/jobs queue")
    barred = await setup.user("barred", "admin cluster", "deny describe shop/jobs")

    def describe(name, who):
        request = admin.DescribeSubscriptionRequest(topic=TOPIC, name=name)
        return setup.api.admin.describe_subscription(request, who())

    assert (await describe("queue", worker)).account.since_ms
    for name, who in (("other", worker), ("queue", barred)):
        with refused("PERMISSION_DENIED"):
            await describe(name, who)
