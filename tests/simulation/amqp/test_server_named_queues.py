"""Tests that a queue that the server names belongs to its creator."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.secured import Secured, batch, refused, root

WILDCARD = "admin default/amq.gen-*"


class Teams(Secured):
    async def channel(self, user, **options):
        return await self.cluster.channel(user=user, password=self.tokens[user].secret, **options)

    async def listed(self, who):
        response = await self.manage.queues.list_queues(pb.ListQueuesRequest(), who())
        return [queue.name for queue in response.queues]


@with_amqp(nodes=1, auth=AuthMode.REQUIRED).extend
async def with_teams(cluster):
    yield Teams(cluster)


@pytest.mark.parametrize("exclusive", [False, True])
@with_teams
async def test_the_creator_and_the_responder_need_no_wildcard(teams, *, exclusive):
    billing = await teams.user("billing", "consume default/amq.topic")
    await teams.user("shop", "admin default/shop*")
    channel, responder = await teams.channel("billing"), await teams.channel("shop")
    name = (await channel.declare(exclusive=exclusive)).queue
    assert await teams.listed(billing) == [name]
    await channel.call(m.QueueBind(queue=name, exchange="amq.topic", routing_key="#"))
    await channel.call(m.QueuePurge(queue=name))
    await channel.consume(name, no_ack=True)
    await responder.call(m.ConfirmSelect())
    responder.publish(name, b"reply")
    assert (await channel.take())[0].body == b"reply"
    for _ in range(2):
        await channel.call(m.QueueDelete(queue=name))
    responder.publish(name, b"late")
    await responder.take(2, m.BasicAck)
    with closes("channel", 404):
        await channel.declare(name, passive=True)


@pytest.mark.parametrize("exclusive", [False, True])
@with_teams
async def test_a_wildcard_does_not_open_the_queue_to_another_team(teams, *, exclusive):
    await teams.user("billing", WILDCARD)
    shop = await teams.user("shop", WILDCARD, "admin default/a*")
    name = (await (await teams.channel("billing")).declare(exclusive=exclusive)).queue
    assert await teams.listed(shop) == []
    for method in (
        m.QueueDeclare(queue=name, passive=True),
        m.BasicConsume(queue=name),
        m.BasicGet(queue=name),
        m.QueuePurge(queue=name),
        m.QueueDelete(queue=name),
        m.QueueBind(queue=name, exchange="amq.topic"),
        m.QueueUnbind(queue=name, exchange="amq.topic"),
    ):
        with closes("channel", 403):
            await (await teams.channel("shop")).call(method)
    api, queue = teams.manage, {"topic": name, "subscription": "queue"}
    binding = routing.Binding(source="amq.topic", queue=name)
    for call in (
        api.receive(messaging.PullRequest(**queue), shop()),
        anext(api.fetch(messaging.ReadRequest(topic=name), shop())),
        api.admin.browse_records(admin.BrowseRecordsRequest(**queue), shop()),
        api.admin.trace_record(admin.TraceRecordRequest(topic=name), shop()),
        api.admin.delete_topic(admin.DeleteTopicRequest(name=name), shop()),
        api.admin.create_subscription(
            admin.CreateSubscriptionRequest(topic=name, name="spy"), shop()
        ),
        api.routing.declare_queue(pb.DeclareQueueRequest(name=name), shop()),
        api.routing.bind(routing.BindRequest(bindings=[binding]), shop()),
        api.queues.find(name, shop()),
        api.queues.delete(name, shop()),
    ):
        with refused("PERMISSION_DENIED"):
            await call
    assert not (await api.admin.list_topics(admin.ListTopicsRequest(), shop())).topics
    assert await teams.listed(root) == [name]


@with_teams
async def test_ownership_outlasts_a_restart_and_yields_to_administrators(teams):
    billing = await teams.user("billing", "admin default/billing*")
    shop = await teams.user("shop", WILDCARD)
    name = (await (await teams.channel("billing")).declare()).queue
    await teams.cluster.nodes[1].crash()
    teams.cluster.nodes[1].start()
    await asyncio.sleep(10)
    assert (await teams.listed(billing), await teams.listed(shop)) == ([name], [])
    await teams.manage.admin.get_metadata(admin.GetMetadataRequest(topics=[name]), shop())
    await teams.manage.publish(batch(name), shop())
    for number, topic in enumerate(("cluster", "*/*", "default/*", f"default/{name}")):
        operator = await teams.user(f"operator{number}", f"admin {topic}")
        assert await teams.listed(operator) == [name]
    with refused("PERMISSION_DENIED"):
        request = admin.CreateSubscriptionRequest(topic=name, name="more")
        await teams.manage.admin.create_subscription(request, billing())
    await teams.revoke("billing", "admin default/billing*")
    assert await teams.listed(billing) == []
    deleted = await teams.manage.queues.delete_queue(pb.DeleteQueueRequest(name=name), operator())
    assert deleted.deleted_messages == 1


@with_teams
async def test_an_outsider_to_the_namespace_can_neither_create_nor_reply(teams):
    await teams.user("billing", "admin default/billing*")
    await teams.user("outsider", "admin other/*", "describe default/*")
    name = (await (await teams.channel("billing")).declare()).queue
    for exclusive in (False, True):
        with closes("channel", 403):
            await (await teams.channel("outsider")).declare(exclusive=exclusive)
    channel = await teams.channel("outsider")
    channel.publish(name)
    with closes("channel", 403):
        await channel.failure()


@with_teams
async def test_a_topic_with_such_a_name_follows_the_entries(teams):
    billing = await teams.user("billing", "consume default/billing*")
    shop = await teams.user("shop", "produce default/shop*")
    wide = await teams.user("wide", WILDCARD)
    api, channel = teams.manage, await teams.channel("billing")
    name = (await channel.declare()).queue
    await channel.call(m.QueueDelete(queue=name))
    await api.admin.create_topic(admin.CreateTopicRequest(name=name), root())
    for who in (shop, billing):
        with refused("PERMISSION_DENIED"):
            await api.publish(batch(name), who())
    with refused("PERMISSION_DENIED"):
        await api.queues.declare_queue(pb.DeclareQueueRequest(name=name), billing())
    await api.publish(batch(name), wide())


@with_teams
async def test_a_queue_of_an_earlier_release_follows_the_wildcard(teams):
    name = "amq.gen-JzTY20BRgKO-HjmUJj0wLg"
    await teams.manage.queues.declare_queue(pb.DeclareQueueRequest(name=name), root())
    await teams.user("billing", WILDCARD)
    channel = await teams.channel("billing")
    await channel.consume(name)
    channel.publish(name, b"old")
    assert (await channel.take())[0].body == b"old"
