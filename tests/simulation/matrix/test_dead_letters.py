"""Tests the routing of dead letters from every protocol, and from and to exclusive queues."""

import asyncio

import pytest

from node.base.records.deaths import deaths_of
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from quorumq.v1.routing_pb2 import PublishRequest
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import (
    AT_LEAST_ONCE,
    AT_MOST_ONCE,
    bind,
    hold,
    outcomes,
    reject,
    reject_new,
)
from tests.simulation.events.harness import events
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import Queue
from tests.simulation.matrix.senders import SENDERS

pytestmark = pytest.mark.longer
ROOM_FOR_ONE = {"x-max-length": 1, "x-overflow": "reject-publish"}


async def declare_exclusive(channel, name, arguments):
    await channel.call(m.QueueDeclare(queue=name, exclusive=True, arguments=arguments))


@with_every_client
async def test_the_letters_of_every_protocol_have_the_key_of_their_queue(clients):
    source = await declared(clients.cluster, dead_letter_exchange="amq.direct")
    failed = await declared(clients.cluster, "failed")
    await bind(clients.cluster, "amq.direct", "failed", key="q")
    for send in SENDERS:
        await send(clients, Queue("q", "q"), send.__name__)
    await reject(source, len(SENDERS))
    assert await outcomes(source, after_s=1) == dict(kept=len(SENDERS))
    assert await failed.values() == [send.__name__.encode() for send in SENDERS]


@with_amqp(nodes=1)
async def test_letters_follow_their_additional_keys(cluster):
    source = await declared(cluster, dead_letter_exchange="amq.direct")
    shown = await declared(cluster, "shown")
    blind = await declared(cluster, "blind")
    await bind(cluster, "amq.direct", "shown", key="cc")
    await bind(cluster, "amq.direct", "blind", key="hidden key")
    headers = {BasicProperty.HEADERS: encode_fields({"CC": ["cc"], "BCC": ["hidden key"]})}
    (await cluster.channel()).publish("q", b"amqp", properties=join_properties(headers))
    request = PublishRequest(records=[{"subject": "q"}], additional_routing_keys=["cc"])
    await source.api.routing.publish(request, ANYONE)
    await reject(source, 2)
    assert await outcomes(source, after_s=1) == dict(kept=2)
    listed = [deaths_of(record).deaths[0].routing_keys for record in await shown.drain()]
    assert listed == [["q", "cc"], ["q", "cc"]]
    (letter,) = await blind.drain()
    assert letter.value == b"amqp"
    assert b"hidden key" not in letter.SerializeToString()


@pytest.mark.parametrize(
    ("settings", "expected", "drops"),
    [
        (AT_MOST_ONCE, dict(kept=3), [2]),
        ({}, dict(kept=1, waiting=2), []),
        (AT_LEAST_ONCE, dict(kept=1, waiting=2), []),
    ],
)
@with_amqp(nodes=1)
async def test_each_exclusive_destination_answers_once(cluster, *, settings, expected, drops):
    channel = await cluster.channel()
    for name, arguments in (("small", ROOM_FOR_ONE), ("large", {})):
        await declare_exclusive(channel, name, arguments)
        await channel.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    source = await declared(cluster, dead_letter_exchange="amq.fanout", **settings)
    await reject_new(source, *numbers(3))
    assert await outcomes(source) == expected
    assert (await Declared(cluster, "large").info()).ready_messages == 3
    assert [one.messages for one in await events(source.api, queue="small")] == drops


@with_amqp(nodes=1)
async def test_the_letters_of_an_exclusive_queue_wait_without_delaying_other_routes(cluster):
    channel = await cluster.channel()
    stuck = await declared(cluster, "stuck")
    await declared(cluster, "free")
    hold(stuck)
    for target in ("stuck", "free", "missing"):
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
        await declare_exclusive(channel, f"to-{target}", {"x-message-ttl": 1, **route})
        channel.publish(f"to-{target}", b"job")
        await asyncio.sleep(1)
    assert await outcomes(Declared(cluster, "to-free"), after_s=0) == dict(kept=1)
    assert await outcomes(Declared(cluster, "to-missing"), after_s=0) == dict(dropped=1)
    assert await outcomes(Declared(cluster, "to-stuck")) == dict(waiting=1)
    hold(stuck, 0)
    assert await outcomes(Declared(cluster, "to-stuck")) == dict(kept=1)
