"""Tests that ACL entries and quotas apply to destinations."""

import asyncio

import pytest

from node.api.names import escape
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1.records_pb2 import Header
from tests.simulation.amqp.client import closes
from tests.simulation.api.secured import batch, refused, root
from tests.simulation.destinations.harness import fails
from tests.simulation.destinations.users import with_users

REPLIES = "temp-queue://ID:a:1"


@with_users
async def test_each_use_needs_its_right(users):
    owner = await users.jms("owner", "admin default/shop*")
    producer = await users.jms("producer", "produce default/shop*")
    consumer = await users.jms("consumer", "consume default/shop.a*")
    await consumer.client.claim_client_id("app")
    names = ["shop.a", "topic://shop.a.events", "topic://shop.b.events"]
    for name in names:
        with fails(Problem.SECURITY):
            await producer.send(name, "cannot create")
        await owner.client.prepare_producer(parse_destination(name))
        with fails(Problem.SECURITY):
            await consumer.send(name, "x")
        for options in ({}, {"is_browser": True}):
            with fails(Problem.SECURITY):
                await producer.subscribe(name, **options)
    with fails(Problem.SECURITY):
        await consumer.subscribe("topic://shop.>", durable_name="wide")
    durable = await consumer.subscribe("topic://shop.a.>", durable_name="d")
    visible = await consumer.subscribe("topic://shop.>,queue://shop.a")
    for name in names:
        await producer.send(name, name)
    assert sorted(await visible.bodies(2)) == names[:2]
    assert await durable.bodies(1) == [names[1]]
    await users.revoke("consumer", "consume default/shop.a*")
    await users.revoke("producer", "produce default/shop*")
    await users.cluster.until(lambda: visible.error, "the revocation")
    with fails(Problem.SECURITY):
        await producer.send("shop.a", "x")


@with_users
async def test_replies_need_no_entry_but_cannot_be_misdirected(users):
    responder = await users.jms("responder", "admin default/*")
    requester = await users.jms("requester", "produce default/requests", connection_id="ID:a")
    replies = parse_destination("temp-queue://ID:a:1")
    await responder.send("requests,topic://secret", "x")
    await requester.client.create_temporary(replies)
    consumer = await requester.subscribe(str(replies))
    await requester.send("requests", "ping", reply_to=replies)
    other = await users.jms("other", "consume default/requests", connection_id="ID:a")
    await other.send(str(replies), "pong")
    assert await consumer.bodies(1) == ["pong"]
    with fails(Problem.INVALID_DESTINATION):
        await other.client.create_temporary(replies)
    with fails(Problem.SECURITY):
        await (await users.jms("stranger")).send(str(replies), "x")
    for address in ("topic://secret", "requests,topic://secret"):
        for properties in ({}, {"reply-to": "requests"}):
            with fails(Problem.SECURITY, "reply-to"):
                await requester.send(
                    "requests", "x", reply_to=parse_destination(address), properties=properties
                )


@pytest.mark.parametrize("kind", ["topic", "queue", "exclusive queue", "exchange"])
@with_users
async def test_a_name_alone_makes_no_temporary_destination(users, *, kind):
    api, user = users.manage, await users.user("user", "admin default/mine*")
    await api.queues.declare_queue(queues.DeclareQueueRequest(name="mine"), user())
    if kind == "topic":
        await api.admin.create_topic(admin.CreateTopicRequest(name=escape(REPLIES)), root())
    elif kind == "exchange":
        await users.user("operator", "admin default/*")
        channel = await users.channel("operator")
        await channel.call(m.ExchangeDeclare(exchange=REPLIES, type="fanout"))
    else:
        await users.user("operator", "admin default/*")
        await (await users.channel("operator")).declare(REPLIES, exclusive=kind != "queue")
    jms = await users.jms("other", "produce default/mine")
    if kind in ("topic", "exchange"):  # A real one of the same name does not open these.
        await jms.client.create_temporary(parse_destination(REPLIES))
    else:
        with fails(Problem.SECURITY):
            await jms.send(REPLIES, "x")
    with refused("PERMISSION_DENIED"):
        await api.publish(batch(escape(REPLIES)), user())
    if kind != "topic":
        with refused("PERMISSION_DENIED"):
            await users.publish(user, REPLIES, REPLIES if kind == "exchange" else "")
    if kind != "exchange":
        address = escape(REPLIES) if kind == "topic" else REPLIES
        headers = [Header(name="reply-to", value=address.encode())]
        with refused("PERMISSION_DENIED", "reply-to"):
            await api.publish(batch("mine", headers=headers), user())


@with_users
async def test_an_amqp_responder_needs_no_entry_even_if_it_is_late(users):
    requester = await users.jms("requester", "produce default/requests")
    await requester.client.create_temporary(parse_destination(REPLIES))
    consumer = await requester.subscribe(REPLIES)
    await users.user("responder", "consume default/requests")
    await users.user("outsider", "admin other/*", "describe default/*")
    channel, outsider = await users.channel("responder"), await users.channel("outsider")
    await channel.call(m.ConfirmSelect())
    channel.publish(REPLIES, b"pong")
    outsider.publish(REPLIES, b"denied")
    with closes("channel", 403):
        await outsider.failure()
    assert await consumer.bodies(1) == ["pong"]
    consumer.subscription.close()
    await requester.client.delete_destination(parse_destination(REPLIES))
    channel.publish(REPLIES, b"late")
    await channel.take(2, m.BasicAck)


@with_users
async def test_a_subscriber_counts_and_purges_only_what_the_caller_may(users):
    owner = await users.jms("owner", "admin default/*")
    await owner.client.claim_client_id("app")
    (await owner.subscribe("topic://a,topic://b", durable_name="d")).subscription.close()
    await owner.send("topic://a,topic://b", "x")
    user = await users.user("user", "consume default/durable*", "consume default/a")
    api, name = users.manage.queues, "durable:app:d"
    info = (await api.get_queue(queues.GetQueueRequest(name=name), user())).queue
    assert (info.ready_messages, info.member_queues) == (1, ["durable:app:d:a"])
    with refused("PERMISSION_DENIED"):
        await api.purge_queue(queues.PurgeQueueRequest(name=name), user())
    info = (await api.get_queue(queues.GetQueueRequest(name=name), root())).queue
    assert info.ready_messages == 2


@with_users
async def test_a_quota_slows_only_its_own_subscriber(users):
    free = await users.jms("free", "admin default/t")
    limited = await users.jms("limited", "consume default/t")
    await users.quota(principal="limited", consume_bytes_per_s=100_000)
    fast, slow = await free.subscribe("topic://t"), await limited.subscribe("topic://t")
    await free.send("topic://t", *[bytes(50_000)] * 20)
    await asyncio.sleep(2)
    assert len(slow.received) < len(fast.received) == 20
    await slow.take(20)
