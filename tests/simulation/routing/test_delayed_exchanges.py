"""Tests exchanges that delay a message by its header `x-delay`."""

import asyncio

import pytest

from node.messaging.queues.transient.budget import TransientBudget
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties, split_properties
from node.protocols.amqp.tables import decode_table, encode_fields
from quorumq.v1.records_pb2 import Header
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import Declared
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import service_of


def after(delay, expiration=None):
    values = {BasicProperty.HEADERS: encode_fields({"x-delay": delay})}
    if expiration is not None:
        values[BasicProperty.EXPIRATION] = expiration
    return {"exchange": "later", "properties": join_properties(values)}


def delay_of(message):
    return decode_table(split_properties(message.properties)[BasicProperty.HEADERS])["x-delay"]


async def declare_later(channel, *queues, kind="fanout"):
    arguments = {"x-delayed-type": kind}
    await channel.call(
        m.ExchangeDeclare(exchange="later", type="x-delayed-message", arguments=arguments)
    )
    for queue in queues:
        await channel.call(m.QueueBind(queue=queue, exchange="later"))


async def fetched(channel, queue):
    messages = []
    while message := await channel.get(queue, no_ack=True):
        messages.append(message)
    return messages


@pytest.mark.parametrize("flags", [{"durable": True}, {"exclusive": True}])
@with_amqp(nodes=1)
async def test_messages_arrive_when_due_and_their_ttls_begin_then(cluster, *, flags):
    channel = await confirming(cluster)
    await channel.declare("q", {"x-message-ttl": 3_000}, **flags)
    await declare_later(channel, "q")
    channel.publish("", b"last", mandatory=True, **after(10_000))
    channel.publish("", b"expires", **after(8_000, b"1000"))
    channel.publish("", b"text", **after("5000", b"2000"))
    channel.publish("", b"float", **after(4_500.5))
    for value in (0, -5_000, "soon", None):
        channel.publish("", b"prompt", **after(value))
    assert await confirmed(channel, 8) == [True] * 8
    assert not channel.pending(m.BasicReturn)
    assert [delay_of(one) for one in await fetched(channel, "q")] == [0, -5_000, "soon", None]
    await asyncio.sleep(4)
    assert await channel.count("q") == 0
    assert (await Declared(cluster, "q").info()).delayed_messages == 4
    await asyncio.sleep(2)
    due = {one.body: delay_of(one) for one in await fetched(channel, "q")}
    assert due == {b"float": -4_500, b"text": -5_000}
    await asyncio.sleep(6)
    assert [one.body for one in await fetched(channel, "q")] == [b"last"]


@pytest.mark.longer
@pytest.mark.parametrize("flags", [{"durable": True}, {"exclusive": True}])
@with_amqp(nodes=1)
async def test_a_dead_letter_is_delayed_once_and_only_behind_the_delayed_exchange(
    cluster, *, flags
):
    channel = await confirming(cluster)
    await channel.declare("work", {"x-dead-letter-exchange": "amq.fanout"}, durable=True)
    await channel.declare("retry", {"x-dead-letter-exchange": "later"}, **flags)
    await channel.declare("audit", durable=True)
    await declare_later(channel, "retry", "audit")
    await channel.call(m.ExchangeBind(source="amq.fanout", destination="later"))
    await channel.call(m.QueueBind(queue="audit", exchange="amq.fanout"))

    async def reject(queue):
        message = await channel.get(queue)
        channel.send(m.BasicReject(delivery_tag=message.delivery_tag))
        await asyncio.sleep(2)
        return await channel.count("retry"), await channel.count("audit")

    channel.publish("work", b"job", **after(5_000) | {"exchange": ""})
    await confirmed(channel, 1)
    assert await reject("work") == (0, 1)
    await asyncio.sleep(4)
    assert await reject("retry") == (1, 2)
    assert [delay_of(one) for one in await fetched(channel, "audit")] == [5_000, -5_000]


@with_amqp(nodes=1)
async def test_an_exclusive_queue_refuses_delayed_messages_beyond_its_memory(cluster):
    service = service_of(cluster, 1)
    service.budget = TransientBudget(service.counters, queue_bytes_max=2_000)
    channel = await confirming(cluster)
    await channel.declare("q", exclusive=True)
    await declare_later(channel, "q")
    for _ in range(2):
        channel.publish("", bytes(1_000), **after(60_000))
    assert await confirmed(channel, 2) == [True, False]
    await channel.call(m.QueueDelete(queue="q"))
    assert service.counters.transient_bytes_now == 0


@with_amqp(nodes=1)
async def test_declarations_need_a_routing_type_and_must_agree(cluster):
    await declare_later(await cluster.channel(), kind="topic")
    with closes("channel", 406, "invalid arg 'x-delayed-type'"):
        await declare_later(await cluster.channel(), kind="x-delayed-message")
    with closes("channel", 406, "inequivalent arg 'type'"):
        await declare_later(await cluster.channel(), kind="direct")
    with closes("channel", 406, "inequivalent arg 'delayed'"):
        await (await cluster.channel()).call(m.ExchangeDeclare(exchange="later", type="topic"))


@pytest.mark.longer
def test_a_delay_survives_its_leader():
    async def scenario(cluster):
        caller, queue = RoutingCaller(cluster), Declared(cluster, "q")
        await caller.queues("q")
        await caller.exchange("later", delayed=True)
        await caller.bind("later", "q")
        await caller.reached("later", value=b"1", headers=[Header(name="x-delay", value=b"20000")])
        await queue.avoid_leader().stop()
        await asyncio.sleep(10)
        assert await queue.values() == []
        await asyncio.sleep(11)
        assert await queue.values() == [b"1"]

    with_api.run(scenario)


@pytest.mark.longer
@with_backups
async def test_a_backup_keeps_the_settings_and_the_waiting_messages(scene):
    routing = scene.client.routing
    declared = await routing.declare_exchange(
        "later", "consistent-hash", delayed=True, hash_header="tenant"
    )
    await routing.declare_queue("q")
    await routing.bind("later", queue="q", routing_key="1")
    await routing.publish("later", b"1", headers={"x-delay": 120_000})
    await scene.create()
    async with scene.restored() as restored:
        assert (await restored.routing.get_exchange("later")).config == declared.exchange.config
        assert await drain(restored, "q") == []
        await asyncio.sleep(120)
        assert await drain(restored, "q") == [b"1"]


@pytest.mark.parametrize(("flags", "left"), [({"durable": True}, 0), ({"exclusive": True}, 1)])
@with_amqp(nodes=1)
async def test_a_purge_discards_delayed_messages_except_in_an_exclusive_queue(
    cluster, *, flags, left
):
    channel = await cluster.channel()
    await channel.call(m.QueueDeclare(queue="q", **flags))
    await declare_later(channel, "q")
    channel.publish("", b"job", **after(5_000))
    await asyncio.sleep(1)
    await channel.call(m.QueuePurge(queue="q"))
    await asyncio.sleep(10)
    assert len(await fetched(channel, "q")) == left
