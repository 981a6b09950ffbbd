"""Checks the counts and keys of the messages that nobody received."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.mqtt_pb2 import DeleteMqttMappingRequest, SetMqttMappingRequest
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.declared import declared
from tests.simulation.api.secured import refused, root
from tests.simulation.events.harness import events, native
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.mqtt.users import with_mqtt_users


@with_api(nodes=1)
async def test_an_exchange_counts_until_it_is_deleted(cluster):
    routing = api_of(cluster).routing
    declaration = pb.DeclareExchangeRequest(name="x", config={"type": "EXCHANGE_TYPE_DIRECT"})

    async def publish(*keys):
        request = pb.PublishRequest(exchange="x", records=[{"subject": key} for key in keys])
        await routing.publish(request, native())

    async def unroutable():
        found = (await routing.get_exchange(pb.GetExchangeRequest(name="x"), native())).exchange
        return found.unroutable.messages, "".join(found.unroutable.recent_keys)

    await routing.declare_exchange(declaration, native())
    await declared(cluster)
    binding = {"source": "x", "queue": "q", "routing_key": "q"}
    await routing.bind(pb.BindRequest(bindings=[binding]), native())
    await publish(*"abqcd")
    assert await unroutable() == (4, "dcba")
    await publish(*"efff")
    catalog = cluster.brokers()[0].catalog
    version = catalog.version
    await asyncio.sleep(12)
    assert catalog.version == version, "a write in the background has invalidated caches"
    listed = await routing.list_exchanges(pb.ListExchangesRequest(prefix="x"), native())
    assert listed.exchanges[0].unroutable.messages == 8
    assert await unroutable() == (8, "fedcb")

    await routing.delete_exchange(pb.DeleteExchangeRequest(name="x"), native())
    with refused("EXCHANGE_NOT_FOUND", "anonymous deleted it"):
        await unroutable()
    await routing.declare_exchange(declaration, native())
    assert await unroutable() == (0, "")
    await publish("z")
    assert await unroutable() == (1, "z")


@pytest.mark.longer
@with_mqtt(nodes=3)
async def test_mqtt_counts_what_no_node_has_a_receiver_for(cluster):
    await (await cluster.connect("near", 1)).subscribe("near", 1)
    await (await cluster.connect("far", 2)).subscribe("far", 1)
    offline = await cluster.resume("offline", 3)
    await offline.subscribe("stored", 1)
    await offline.disconnect()
    for node_id in (1, 3):
        sender = await cluster.connect(f"sender{node_id}", node_id)
        await sender.publish("stored")
        await sender.publish("kept", b"1", retain=True)
        for qos in (0, 1, 2):
            for topic in ("near", "far", f"lost/{qos}"):
                await sender.publish(topic, qos=qos)
    (event,) = await events(api_of(cluster, 2))
    assert (event.messages, event.recent_keys) == (6, ["lost/2", "lost/1", "lost/0"])


@with_amqp(nodes=1)
async def test_amqp_counts_only_committed_messages(cluster):
    channel = await cluster.channel()
    await channel.call(m.TxSelect())
    for key, ending in (("undone", m.TxRollback), ("kept", m.TxCommit)):
        channel.publish(key, b"job", exchange="amq.direct")
        await channel.call(ending())
    (event,) = await events(api_of(cluster))
    assert (event.name, event.messages, event.recent_keys) == ("amq.direct", 1, ["kept"])
    counters = cluster.brokers()[0].counters
    assert counters.unroutable_by_exchange == {"default/amq.direct": 1}


@with_mqtt_users
async def test_an_exchange_counts_mapped_mqtt_messages_once_and_keeps_no_topics(site):
    ann = await site.user("ann", "admin default/*", "deny consume mqtt-topic:default/dev/#")
    request = SetMqttMappingRequest(mapping={"topic_filter": "#", "exchange": "amq.topic"})
    await site.manage.mqtt_admin.set_mqtt_mapping(request, root())
    device = await site.resume("root", "device")
    for qos in (0, 1, 2):
        await device.publish("dev/7", b"1", qos=qos, retain=qos == 1)
    removal = DeleteMqttMappingRequest(mapping=request.mapping)
    await site.manage.mqtt_admin.delete_mqtt_mapping(removal, root())
    for who in (ann, root):
        (event,) = await events(site.manage, who, exchange="amq.topic", operation="Unroutable")
        assert (event.messages, event.recent_keys) == (3, [])
