"""Checks that a deny of `consume` follows the messages that the default exchange routes by their
own keys."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1 import routing_pb2
from tests.simulation.amqp.client import closes
from tests.simulation.api.secured import root
from tests.simulation.destinations.users import with_users
from tests.simulation.mqtt.routed import bind, check, exchange, queue

DELAYING = {"x-dead-letter-exchange": "", "x-message-ttl": 1}


async def send(users, name, key):
    request = routing_pb2.PublishRequest(
        exchange=name, records=[{"subject": key, "value": b"SECRET"}]
    )
    await users.manage.routing.publish(request, root())
    await asyncio.sleep(3)


async def channels(users):
    await users.user("ann", "admin default/*", "deny consume pay")
    await users.user("bob", "admin default/*")
    return await users.channel("ann"), await users.channel("bob")


@pytest.mark.parametrize("is_exclusive", [False, True])
@with_users(nodes=1)
async def test_a_dead_letter_closes_the_queue_that_its_key_names(users, *, is_exclusive):
    ann, bob = await channels(users)
    await queue(users, "work")
    await queue(users, "other")
    await bob.declare("pay", exclusive=is_exclusive, arguments=DELAYING)
    await bob.call(m.QueueBind(queue="pay", exchange="amq.fanout"))
    await send(users, "amq.fanout", "work")
    await bob.call(m.QueueDelete(queue="pay"))
    with closes("channel", 403, "routed"):
        await ann.get("work")
    assert (await bob.get("work")).body == b"SECRET"
    if not is_exclusive:
        await check(users, readable=["other"])


@pytest.mark.parametrize("owner", ["ann", "bob"])
@with_users(nodes=1)
async def test_an_exclusive_queue_gets_the_letter_and_is_closed(users, *, owner):
    ann, bob = await channels(users)
    channel = ann if owner == "ann" else bob
    await channel.declare("work", exclusive=True)
    await bob.declare("pay", arguments=DELAYING)
    await bind(users, "amq.fanout", queue="pay")
    await send(users, "amq.fanout", "work")
    if owner == "bob":
        assert (await bob.get("work")).body == b"SECRET"
    else:
        with closes("channel", 403, "routed"):
            await ann.get("work")


@pytest.mark.parametrize("shared", [False, True])
@with_users(nodes=1)
async def test_the_default_exchange_as_an_alternate_closes_every_queue(users, *, shared):
    ann, bob = await channels(users)
    await queue(users, "work", shared)
    await exchange(users, "shop", alternate_exchange="")
    await check(users, readable=["work"])
    await exchange(users, "pay", alternate_exchange="")
    await send(users, "pay", "work")
    await queue(users, "later", shared)
    with closes("channel", 403, "routed"):
        await ann.get("work")
    assert (await bob.get("work")).body == b"SECRET"
    deletion = routing_pb2.DeleteExchangeRequest(name="pay")
    await users.manage.routing.delete_exchange(deletion, root())
    await queue(users, "last", shared)
    await check(users, closed=["work", "later"], readable=["last"])
