"""Checks SNS with the rest of the broker: rights, other protocols, and copies of the catalog."""

import asyncio
import json

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.secured import caller, root, secured
from tests.simulation.backup.harness import with_backups
from tests.simulation.definitions.harness import as_root
from tests.simulation.definitions.test_applying import NOTHING
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.sqs.harness import Sqs, fails
from tests.simulation.sqs.sns_harness import (
    RAW,
    Sns,
    redrive_to,
    refused,
    text,
    topic_arn,
    with_sns,
)

RED = {"FilterPolicy": json.dumps({"colour": ["red", "x" * 5_000]})}


async def set_up(sns):
    """Returns the ARN of a subscription. Another one redrives, because its queue is missing."""
    await sns.create("t", Policy=json.dumps({"Id": "x" * 5_000}))
    await sns.call("TagResource", ResourceArn=topic_arn("t"), Tags=[{"Key": "a", "Value": "b"}])
    await sns.sqs.create("dead")
    await sns.subscribe("t", "missing", **RAW, **redrive_to("dead"))
    return await sns.subscribed("t", "q", **RAW, **RED)


async def described(sns):
    listed = (await sns.call("ListSubscriptions"))["Subscriptions"]
    subscriptions = [await sns.subscription(one["SubscriptionArn"]) for one in listed]
    tags = await sns.call("ListTagsForResource", ResourceArn=topic_arn("t"))
    return await sns.attributes("t"), tags, subscriptions


async def assert_delivers(sns):
    for colour in ("red", "blue"):
        await sns.publish("t", colour, MessageAttributes={"colour": text(colour)})
    assert await sns.bodies("q") == ["red"]
    assert await sns.bodies("dead") == ["red", "blue"]


@pytest.mark.longer
@with_sns
async def test_topics_and_subscriptions_survive_a_restart(sns):
    await set_up(sns)
    before = await described(sns)
    node = sns.cluster.nodes[1]
    await node.crash()
    node.start()
    await asyncio.sleep(10)
    sns = sns.on(1)
    assert await described(sns) == before
    await assert_delivers(sns)


@pytest.mark.longer
@with_backups
async def test_a_backup_has_them(scene):
    sns = Sns(Sqs(scene.cluster))
    await set_up(sns)
    before = await described(sns)
    await scene.create()
    await sns.call("DeleteTopic", "t")
    for queue in ("q", "dead"):
        await sns.sqs.call("DeleteQueue", queue)
    await scene.restore(scene.client)
    assert await described(sns) == before
    await assert_delivers(sns)


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_mirror_follows_them(source, standby):
    sns = Sns(Sqs(source.cluster))
    copy = Sns(Sqs(standby.cluster))
    subscription = await set_up(sns)
    await sns.set(subscription, RawMessageDelivery="false")
    ended = await sns.subscribe("t", "other", **redrive_to("dead"))
    await standby.mirror()
    await standby.caught_up()
    await sns.set(subscription, **RAW)
    await sns.call("Unsubscribe", SubscriptionArn=ended)
    await sns.call("SetTopicAttributes", "t", AttributeName="DisplayName", AttributeValue="new")
    await standby.caught_up()
    assert await described(copy) == await described(sns)
    assert len(standby.catalog.bindings) == len(source.catalog.bindings)
    with refused("InvalidState", "read-only"):
        await copy.publish("t", "early")
    await standby.promote()
    await assert_delivers(copy)


@pytest.mark.longer
@as_root
async def test_an_export_recreates_them(operator):
    sns = Sns(Sqs(operator.cluster, 1, caller(ROOT_TOKEN)))
    subscription = await set_up(sns)
    before = await described(sns)
    exported = await operator.export()
    assert await operator.drift(exported, prunes=True) == set()
    await operator.apply(NOTHING, prunes=True)
    assert await sns.call("ListTopics") == {"Topics": []}
    await operator.apply(exported)
    assert await described(sns) == before
    await sns.set(subscription, FilterPolicy="")
    await operator.apply(exported, prunes=True)
    assert await described(sns) == before
    await assert_delivers(sns)


@pytest.mark.longer
@secured
async def test_a_subscription_needs_the_rights_of_a_binding(setup):
    admin = Sns(Sqs(setup.cluster, 1, root))
    others = await set_up(admin)
    sns = Sns(Sqs(setup.cluster, 2, await setup.user("app", "admin default/own*")))
    assert (await sns.call("GetCallerIdentity"))["Arn"].endswith(":user/app")
    await sns.create("own-topic")
    await sns.sqs.create("own")
    for call in (
        sns.create("new"),
        sns.attributes("t"),
        sns.publish("t", "m"),
        sns.subscribe("t", "own"),
        sns.subscribe("own-topic", "q"),
        sns.subscribe("own-topic", "missing"),
        sns.subscribe("own-topic", "own", **redrive_to("dead")),
        sns.subscription(others),
    ):
        with refused("AuthorizationError"):
            await call
    assert await sns.call("ListTopics") == {"Topics": [{"TopicArn": topic_arn("own-topic")}]}

    await setup.grant("app", "consume default/t")
    assert await sns.create("t") == topic_arn("t")
    own = await sns.subscribe("t", "own")
    listed = (await sns.call("ListSubscriptions"))["Subscriptions"]
    assert [one["SubscriptionArn"] for one in listed] == [own]
    for call in (
        sns.call("Unsubscribe", SubscriptionArn=others),
        sns.publish("t", "m"),
        sns.subscribe("t", "q"),
        sns.call("DeleteTopic", "t"),
        sns.call("UntagResource", ResourceArn=topic_arn("t"), TagKeys=["a"]),
    ):
        with refused("AuthorizationError"):
            await call


@pytest.mark.longer
@secured
async def test_deny_entries_follow_subscriptions_and_their_redrives(setup):
    admin = Sns(Sqs(setup.cluster, 1, root))
    rights = "consume default/*", "deny consume default/t"
    reader = Sqs(setup.cluster, 1, await setup.user("reader", *rights))
    await set_up(admin)
    for queue in ("missing", "unrelated"):
        await admin.sqs.create(queue)
    writer = await setup.user("writer", "produce default/t", "deny produce default/dead")
    with refused("AuthorizationError"):
        await Sns(Sqs(setup.cluster, 1, writer)).publish("t", "m")
    await admin.publish("t", "secret")
    for has_topic in (True, False):
        await asyncio.sleep(5)
        assert await reader.receive("unrelated") == []
        for queue in ("q", "dead", "missing"):
            with fails("AccessDenied"):
                await reader.receive(queue)
        if has_topic:
            await admin.call("DeleteTopic", "t")


@with_amqp(nodes=1)
async def test_amqp_publishes_to_a_topic_and_consumes_a_subscribed_queue(cluster):
    sns = Sns(Sqs(cluster))
    await sns.create("t")
    await sns.subscribed(
        "t", "raw", **RAW, FilterPolicyScope="MessageBody", FilterPolicy='{"n":[1]}'
    )
    await sns.subscribed("t", "wrapped")
    channel = await cluster.channel()
    for body in (b'{"n":1}', b'{"n":2}'):
        channel.publish("", body, exchange="t")
    await channel.call(m.TxSelect())
    channel.publish("", b'{"n":1,"tx":1}', exchange="t")
    await channel.call(m.TxCommit())
    envelopes = map(json.loads, await sns.bodies("wrapped"))
    assert [one["Message"] for one in envelopes] == ['{"n":1}', '{"n":2}', '{"n":1,"tx":1}']
    await sns.publish("t", '{"n": 1}')
    await channel.consume("raw")
    received = await channel.take(3)
    assert [one.body for one in received] == [b'{"n":1}', b'{"n":1,"tx":1}', b'{"n": 1}']


@with_amqp(nodes=1)
async def test_a_filter_reads_a_large_amqp_body(cluster):
    sns = Sns(Sqs(cluster))
    await sns.create("t")
    policy = {"FilterPolicyScope": "MessageBody", "FilterPolicy": '{"n":[1]}'}
    await sns.subscribed("t", "raw", **RAW, **policy)
    bodies = [json.dumps({"n": n, "padding": "x" * 100_000}).encode() for n in (2, 1)]
    channel = await cluster.channel()
    await channel.consume("raw")
    for body in bodies:
        channel.publish("", body, exchange="t")
    (received,) = await channel.take(1)
    assert received.body == bodies[1]
