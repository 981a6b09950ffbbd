"""Checks that removing a route, or copying what it has fed, gives records no further readers."""

import asyncio

import pytest

from node.api.auth.forwards import index as forward_index
from node.api.auth.permissions import Action
from node.api.queues.consuming import Disposition
from node.cli.backup import small_topics
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2, mqtt_pb2, policies_pb2, queues_pb2, routing_pb2
from tests.simulation.amqp.client import closes
from tests.simulation.api.declared import Declared
from tests.simulation.api.letters import hold
from tests.simulation.api.secured import root
from tests.simulation.backup.harness import BackupScene
from tests.simulation.destinations.users import with_users
from tests.simulation.mirrors.copied_rights import copy, may
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mqtt.routed import bind, check, exchange, pull, queue, to_queue
from tests.simulation.mqtt.users import NOT_AUTHORIZED, topics, with_mqtt_users

longer = pytest.mark.longer


async def delete_queue(site, name):
    await site.manage.queues.delete_queue(queues_pb2.DeleteQueueRequest(name=name), root())


async def unbind(site, source, **binding):
    request = routing_pb2.UnbindRequest(bindings=[{"source": source, **binding}])
    await site.manage.routing.unbind(request, root())


def forget_routes(site):
    for broker in site.cluster.brokers():
        broker.catalog.route_index = None  # A restart does that.


@pytest.mark.parametrize(("shared", "nodes"), [(True, 1), pytest.param(False, 3, marks=longer)])
@with_mqtt_users
async def test_a_queue_stays_closed_without_its_route(site, *, shared, nodes):
    entries = ["deny consume pay*", "deny consume mqtt-topic:default/keys"]
    await site.user("ann", "consume default/*", *entries)
    await site.user("bob", "consume default/*", "deny consume payroll")
    fed = ["unbound", "orphaned", "dead", "mapped"]
    for name in *fed, "other":
        await queue(site, name, shared)
    await exchange(site, "payments")
    await bind(site, "payments", queue="unbound")
    await unbind(site, "payments", queue="unbound")
    await bind(site, "payments", queue="orphaned")
    deletion = routing_pb2.DeleteExchangeRequest(name="payments")
    await site.manage.routing.delete_exchange(deletion, root())
    await queue(site, "pay", shared, **to_queue("dead"))
    await delete_queue(site, "pay")
    mapping = {"topic_filter": "#", "topic": "mapped"}
    mqtt = site.manage.mqtt_admin
    await mqtt.set_mqtt_mapping(mqtt_pb2.SetMqttMappingRequest(mapping=mapping), root())
    await mqtt.delete_mqtt_mapping(mqtt_pb2.DeleteMqttMappingRequest(mapping=mapping), root())
    forget_routes(site)
    await check(site, closed=fed, readable=["other"])
    await pull(site, "bob", "dead")
    request = admin_pb2.DescribeTopicRequest(name="dead")
    described = await site.manage.admin.describe_topic(request, root())
    assert described.topic.denied_sources == ["default/pay*"]
    for entry in entries:
        await site.revoke("ann", entry)
    await check(site, readable=fed)


@with_mqtt_users(nodes=1)
async def test_such_a_queue_closes_its_later_targets_after_a_restart(site, *, monkeypatch):
    monkeypatch.setattr(forward_index, "_STEPS_PER_TURN", 1)
    await site.user("ann", "consume default/*")
    await queue(site, "tap", dead_letter_exchange="amq.direct")
    await bind(site, "amq.fanout", queue="tap")
    await site.grant("ann", "deny consume amq.fanout")
    await unbind(site, "amq.fanout", queue="tap")
    forget_routes(site)
    await queue(site, "dead")
    await bind(site, "amq.direct", queue="dead")
    await delete_queue(site, "tap")
    await check(site, closed=["dead"])


@pytest.mark.longer
@with_mqtt_users(nodes=1)
async def test_a_redrive_closes_its_destination_as_far_as_its_source_is_denied(site):
    await site.user("ann", "consume default/*", "deny consume pay")
    for name in "dead", "all", "from-pay", "from-shop":
        await queue(site, name)
    for name in "pay", "shop":
        await queue(site, name, **to_queue("dead"))
    for source, destination in ("", "all"), ("pay", "from-pay"), ("shop", "from-shop"):
        request = admin_pb2.RedriveRequest(
            dead_letter_topic="dead",
            source_topic=source,
            destination_topic=destination,
            destination_subscription="queue",
        )
        await site.manage.admin.redrive(request, root())
        await asyncio.sleep(3)
    await check(site, closed=["all", "from-pay"], readable=["from-shop", "shop"])


@pytest.mark.longer
@pytest.mark.parametrize("deleted", ["mapping", pytest.param("queue", marks=longer)])
@with_mqtt_users(nodes=1)
async def test_sessions_withhold_the_messages_of_a_deleted_mapping(site, *, deleted):
    await site.user("ann", "consume default/*", "deny consume pay")
    await queue(site, "pay")
    mapping = {"topic_filter": "pay", "topic": "pay", "direction": mqtt_pb2.MQTT_DIRECTION_OUT}
    mqtt = site.manage.mqtt_admin
    await mqtt.set_mqtt_mapping(mqtt_pb2.SetMqttMappingRequest(mapping=mapping), root())
    for user, topic_filter in ("ann", "#"), ("root", "$share/g/#"):
        client = await site.resume(user, user)
        await client.subscribe(topic_filter)
        await client.disconnect()
    request = routing_pb2.PublishRequest(records=[{"subject": "pay"}])
    await site.manage.routing.publish(request, root())
    await asyncio.sleep(2)
    await (await site.connect("root", "device")).publish("open")
    if deleted == "mapping":
        await mqtt.delete_mqtt_mapping(mqtt_pb2.DeleteMqttMappingRequest(mapping=mapping), root())
    else:
        await delete_queue(site, "pay")
    ann = await site.resume("ann", "ann")
    assert await topics(ann) == ["open"]
    assert await ann.subscribe("$share/g/#") == NOT_AUTHORIZED
    await check(site, closed=["mqtt-session-root"])
    assert await topics(await site.resume("root", "root")) == ["pay", "open"]


@with_users(nodes=1)
async def test_the_rejections_of_a_queue_without_a_target_close_activemq_dlq(users):
    await users.user("ann", "consume default/*", "deny consume pay")
    await queue(users, "pay")
    worker = await users.jms("worker", "produce pay", "consume pay")
    await worker.send("pay", "SECRET")
    consumer = await worker.subscribe("pay")
    consumer.subscription.settle((await consumer.take())[0].tag, Disposition.REJECT)
    await worker.flush()
    await delete_queue(users, "pay")
    await check(users, closed=["ActiveMQ.DLQ"])
    await users.grant("ann", "consume ActiveMQ.DLQ")
    assert "SECRET" in await pull(users, "ann", "ActiveMQ.DLQ", 1_000)


@with_users(nodes=1)
async def test_an_exclusive_queue_stays_closed_too(users):
    await users.user("ann", "admin default/*", "deny consume pay")
    channel = await users.channel("ann")
    await channel.declare("own", exclusive=True)
    await queue(users, "pay", **to_queue("own"))
    await delete_queue(users, "pay")
    with closes("channel", 403, "were routed"):
        await channel.get("own")


@pytest.mark.longer
@pytest.mark.parametrize("is_exclusive", [False, True])
@with_users
async def test_dead_letters_that_outlast_their_route_stay_closed(users, *, is_exclusive):
    await users.user("ann", "admin default/*", "deny consume pay")
    await users.user("bob", "admin default/*")
    ann = await users.channel("ann")
    bob = await users.channel("bob")
    await bob.declare("pay", exclusive=is_exclusive)
    await queue(users, "stuck")
    await bind(users, "amq.fanout", queue="stuck")
    hold(Declared(users.cluster, "stuck"))
    settings = {"dead_letter_exchange": "amq.fanout", "message_ttl_ms": 1}
    policy = {"name": "dead", "pattern": "^pay$", "settings": settings}
    policies = users.manage.policies
    setting = policies_pb2.SetPolicyRequest(policy=policy, allow_data_loss=True)
    await policies.set_policy(setting, root())
    request = routing_pb2.PublishRequest(records=[{"subject": "pay", "value": b"SECRET"}])
    await users.manage.routing.publish(request, root())
    await asyncio.sleep(2)
    deletion = policies_pb2.DeletePolicyRequest(name="dead", allow_data_loss=True)
    await policies.delete_policy(deletion, root())
    await queue(users, "spare")
    await bind(users, "amq.fanout", queue="spare")
    await ann.declare("own", exclusive=True)
    await ann.call(m.QueueBind(queue="own", exchange="amq.fanout"))
    await unbind(users, "amq.fanout", queue="stuck")
    await asyncio.sleep(21)
    assert await ann.get("own") is None
    with closes("channel", 403, "routed"):
        await ann.get("spare")
    assert (await bob.get("spare")).body == b"SECRET"


@pytest.mark.longer
@pytest.mark.parametrize("placement", ["shared", pytest.param("dedicated", marks=longer)])
@two_sites(nodes=1)
async def test_restored_and_mirrored_copies_stay_closed(east, west, *, placement, monkeypatch):
    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    routing, security = east.client.routing, east.client.security
    await security.create_user("ann")
    await security.grant("ann", "consume", topic="*/*")
    await routing.declare_exchange("pay", "fanout", durable=True)
    await routing.declare_queue("audit", stream=True, durable=True, placement=placement)
    await routing.declare_queue("other")
    await routing.bind("pay", queue="audit")
    scene = BackupScene(east.cluster, east.client)
    await scene.create()
    await scene.restore(east.client, {"audit": "before-the-deny"})
    await security.grant("ann", "consume", topic="default/pay", deny=True)
    await scene.create()
    await routing.delete_queue("audit")
    await routing.delete_exchange("pay")
    await scene.restore(east.client, {"audit": "after-the-route"})
    await copy(west)
    await west.promote()
    for site in east, west:
        assert may(site, "ann", Action.CONSUME, "default/other")
        for name in "before-the-deny", "after-the-route":
            assert not may(site, "ann", Action.CONSUME, f"default/{name}")


@pytest.mark.longer
@pytest.mark.parametrize("listed_max", [0, 64], ids=["packed", "listed"])
@two_sites(nodes=1)
async def test_a_restore_applies_newer_entries_to_the_routes_in_the_backup(
    east, west, *, listed_max, monkeypatch
):
    monkeypatch.setattr(small_topics, "LISTED_MAX", listed_max)
    routing = east.client.routing
    fed = ["bound", "unrouted", "dead", "dead-by-policy", "mapped"]
    for name in *fed, "other", "payroll":
        await routing.declare_queue(name)
    await routing.declare_exchange("pay", "direct", durable=True, alternate_exchange="amq.fanout")
    await routing.declare_queue("between", **to_queue("dead"))
    await routing.bind("pay", queue="between")
    await routing.bind("pay", queue="bound")
    await routing.bind("amq.fanout", queue="unrouted")
    await routing.bind("amq.direct", queue="other")
    await east.client.policies.set_policy("p", "^payroll$", **to_queue("dead-by-policy"))
    await east.client.mqtt.set_mapping("keys/#", topic="mapped", direction="in")
    scene = BackupScene(east.cluster, east.client)
    await scene.create()
    security = west.client.security
    await security.create_user("ann")
    await security.grant("ann", "consume", topic="*/*")
    for resource in "default/pay*", "mqtt-topic:default/keys/#":
        await security.grant("ann", "consume", topic=resource, deny=True)

    names = {name: f"copy-{name}" for name in (*fed, "other")} | {"dead": "dead"}
    await scene.restore(west.client, names)

    readable = [one for one in names.values() if may(west, "ann", Action.CONSUME, f"default/{one}")]
    assert readable == ["copy-other"]
