"""Checks how OpenWire connections open, stay alive, fail over and end."""

import asyncio
from contextlib import suppress

import pytest

from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import encode_frame
from node.protocols.activemq.openwire.connection import NEGOTIATION_S_MAX
from node.protocols.activemq.openwire.primitive_maps import read_map
from quorumq.v1 import connections_pb2, security_pb2
from tests.simulation.api.secured import Secured, root
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.openwire.client import (
    TEMPORARY_ADVISORIES,
    JmsClient,
    Thrown,
    text_of,
    wire_format,
)
from tests.simulation.openwire.harness import with_openwire

QUEUE = c.WireQueue("orders")


def changes(dispatches):
    return [(one.message.structure.destination, one.message.structure.change) for one in dispatches]


@with_openwire
async def test_the_node_offers_no_encoding_option_and_names_the_clients_exceptions(cluster):
    for release, version, package in (("5.19.9", 10, "javax"), ("6.3.3", 13, "jakarta")):
        client = await cluster.connect(offer=wire_format(release, version=version))
        offer, broker = client.others
        assert (offer.version, broker.name) == (min(version, 12), "quorumq-1")
        options = read_map(offer.options)
        names = ("TightEncodingEnabled", "CacheEnabled", "StackTraceEnabled")
        assert [options[name] for name in names] == [False] * 3
        with pytest.raises(Thrown, match=rf"^{package}\.jms\.InvalidDestinationException"):
            await client.consume(None)


@pytest.mark.longer
@with_openwire
async def test_keep_alives_flow_and_a_silent_client_is_disconnected(cluster):
    client, mute = (
        await cluster.connect(offer=wire_format(inactivity_ms=3_000)),
        cluster.socket(),
    )
    for _ in range(10):
        client.tell(c.KeepAliveInfo())
        await asyncio.sleep(2.0)
    assert not client.is_closed
    assert client.others.count(c.KeepAliveInfo()) >= 20 / 1.5
    await asyncio.sleep(NEGOTIATION_S_MAX)
    assert (client.is_closed, mute.is_closed) == (True, True)


@with_openwire
async def test_bad_input_closes_only_its_own_connection(cluster):
    greeting = encode_frame(wire_format())
    before_login = [
        b"GET / HTTP/1.1\r\n\r\n",
        encode_frame(wire_format(version=9)),
        encode_frame(c.KeepAliveInfo()),
        greeting + encode_frame(c.SessionInfo()),
        greeting + b"\0\x10\0\0\x1c",
    ]
    after_login = [
        b"\0\0\0\0\0",
        b"\xff\xff\xff\xff\x1c",
        b"\x7f\0\0\0\x1c",
        b"\0\x10\0\0\x05",
        b"\0\0\0\x06\x63\0\0\0\0\0",
        b"\0\0\0\x07\x1c\0\0\0\0\0\x01",
        b"\0\0\0\x07\x16\0\0\0\0\0\x01",
        greeting,
    ]
    bystander = await cluster.connect()
    for data in before_login + after_login:
        client = cluster.socket() if data in before_login else await cluster.connect()
        client.write(data)
        await asyncio.sleep(0.1)
        assert client.is_closed, data
        if data in after_login:
            assert "not valid OpenWire" in client.errors[0]
    bridge = cluster.socket()
    bridge.write(greeting + encode_frame(c.BrokerInfo(is_network=True)))
    await bridge.closed()
    assert "does not support networks of brokers" in bridge.errors[0]
    await bystander.send(QUEUE, "a")
    assert len(cluster.nodes[1].openwire.connections) == 1


@pytest.mark.longer
@pytest.mark.parametrize("text", ["a\ud800", "a\0", "é" * 20_000], ids=["half", "nul", "long"])
def test_any_java_string_is_accepted_or_refused_without_a_bug(text):
    async def scenario(cluster):
        client = await cluster.connect(client_id="app")
        consumer = await client.consume(QUEUE)
        consumer_id = c.ConsumerId("c", 9, 9)
        commands = [
            *(client.message(kind(text)) for kind in (c.WireQueue, c.WireTopic, c.WireTempQueue)),
            client.message(QUEUE, properties={text: text}),
            client.message(QUEUE, reply_to=c.WireTempQueue(text), user_id=text, group_id=text),
            client.message(QUEUE, original_destination=c.WireQueue(text), jms_type=text),
            client.message(QUEUE, message_id=c.MessageId(None, c.ProducerId(text))),
            c.DestinationInfo(client.id, c.WireTempQueue(text)),
            c.RemoveSubscriptionInfo(client.id, text, text),
            c.OpenConsumer(consumer_id, destination=c.WireQueue(text)),
            c.OpenConsumer(consumer_id, destination=QUEUE, selector=f"a = '{text}'"),
            c.OpenConsumer(consumer_id, destination=c.WireTopic("t"), subscription_name=text),
        ]
        for command in commands:
            with suppress(Thrown):
                await client.call(command)
            client.tell(c.RemoveInfo(consumer_id))
        await client.send(QUEUE, "last")
        got = await consumer.rest()
        assert text_of(got[-1]) == "last"
        await client.call(consumer.ack_command(got, c.AckType.POISON, poison_cause=cause))
        for fields in ({"client_id": text[:99]}, {"user": text[:99], "password": text[:99]}):
            with suppress(Thrown):
                await cluster.connect(**fields)
        odd = cluster.socket(client=JmsClient(text[:99]))
        with suppress(Thrown):
            await odd.open(is_fault_tolerant=True)
            await odd.consume(QUEUE)
            await odd.send(QUEUE, "")
        wanted = connections_pb2.ListConsumersRequest()
        listed = await cluster.nodes[1].services.api.admin.list_consumers(wanted, RequestContext())
        assert listed.consumers

    cause = c.Throwable(text, text)
    with_openwire.run(scenario)


@pytest.mark.longer
@with_openwire(auth=AuthMode.REQUIRED)
async def test_logins_and_rights_apply_and_operators_see_the_connection(cluster):
    setup = Secured(cluster)
    request = security_pb2.CreateUserRequest(name="ada", password="correct-horse")
    await setup.manage.security.create_user(request, root())
    for login in ({}, {"user": "ada", "password": "wrong"}):
        refused = cluster.socket()
        with pytest.raises(Thrown, match=r"^java\.lang\.SecurityException"):
            await refused.open(**login)
        await refused.closed()
    ada = await cluster.connect(user="ada", password="correct-horse")
    with pytest.raises(Thrown, match="SecurityException"):
        await ada.send(QUEUE, "a")
    await ada.call(c.RemoveInfo(ada.id))
    with pytest.raises(Thrown, match="cannot change its user"):
        await ada.call(c.OpenConnection(ada.id, user=":token", password=ROOT_TOKEN))
    await ada.closed()
    client = await cluster.connect(user=":token", password=ROOT_TOKEN, client_id="app")
    await client.send(QUEUE, "a")
    await (await client.consume(QUEUE)).receive()
    admin = setup.manage.admin
    wanted = connections_pb2.ListConnectionsRequest(filter={"protocol": "openwire"})
    (listed,) = (await admin.list_connections(wanted, root())).connections
    assert (listed.client_name, listed.held_messages) == ("app", 1)
    await client.socket.connection.evict("an operator has closed it")
    await client.closed()
    assert "an operator has closed it" in client.errors[0]


@pytest.mark.longer
@with_openwire(nodes=3)
async def test_a_reply_crosses_nodes_through_an_announced_temporary_queue(cluster):
    asker, server = await cluster.connect(1), await cluster.connect(2)
    topic = await asker.temporary(c.WireTempTopic)
    advisories = await server.consume(TEMPORARY_ADVISORIES, session=-1)
    assert changes(await advisories.rest()) == [(topic, 0)]
    requests = await server.consume(QUEUE)
    replies = await asker.consume(queue := await asker.temporary())
    await asker.send(QUEUE, "question", reply_to=queue)
    request = await requests.receive()
    assert (queue, 0) in changes(advisories.dispatches)
    await server.send(request.message.reply_to, "answer")
    assert text_of(await replies.receive()) == "answer"
    await asker.close()
    assert set(changes(await advisories.rest())[-2:]) == {(queue, 1), (topic, 1)}
    with pytest.raises(Thrown, match="InvalidDestinationException"):
        await server.send(queue, "late")


@pytest.mark.longer
@with_openwire
async def test_an_unknown_reply_address_is_announced_before_its_request_and_forgotten_later(
    cluster,
):
    client = await cluster.connect()
    advisories = await client.consume(TEMPORARY_ADVISORIES, session=-1)
    live, *unknown = [await client.temporary(), *(c.WireTempQueue(f"x:{n}") for n in range(65))]
    requests = await client.consume(QUEUE)
    for reply_to in (live, *unknown):
        await client.send(QUEUE, "", reply_to=reply_to)
        await requests.receive()
        assert (reply_to, 0) in changes(advisories.dispatches)
    assert [one for one, change in changes(advisories.dispatches) if change] == unknown[:1]


@pytest.mark.longer
@pytest.mark.parametrize("ending", ["crash", "stop"])
@with_openwire(nodes=3)
async def test_a_client_that_fails_over_keeps_its_id_and_stores_repeated_sends_once(
    cluster, *, ending
):
    client = await cluster.connect(1, is_fault_tolerant=True, client_id="app")
    messages = [client.message(QUEUE, text) for text in "abcdef"]
    await client.call(messages[0])
    queue = await client.temporary()
    for message in messages[1:4]:
        client.ask(message)
    await asyncio.sleep(0.002)
    await getattr(cluster.nodes[1], ending)()
    await cluster.fail_over(client, 2, client_id="app")
    await client.call(c.DestinationInfo(client.id, queue))
    client.tell(c.Response())
    for message in messages:
        await client.call(message)
    assert "".join(map(text_of, await (await client.consume(QUEUE)).rest())) == "abcdef"
    await (await cluster.connect(3)).send(queue, "reply")
    assert text_of(await (await client.consume(queue)).receive()) == "reply"
    assert client.errors == []
