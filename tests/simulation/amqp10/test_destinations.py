"""Uses ActiveMQ's destinations as Qpid JMS does."""

import asyncio

import pytest

from node.protocols.amqp10 import filters
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Byte, Described, Int, Symbol
from node.protocols.amqp10.errors import Condition
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp10.client import ends
from tests.simulation.amqp10.harness import QUEUE, bodies_of, fill, with_amqp10, with_queue
from tests.simulation.amqp10.management import Management
from tests.simulation.api.declared import Declared
from tests.simulation.connections.test_amqp_clients import listed

NO_LOCAL = {"no-local": Described(filters.NO_LOCAL[0], "NoLocalFilter{}")}


def selector(text):
    return {"any-key": Described(Symbol(filters.SELECTOR[1]), text)}


def topic(name, **fields):
    return p.Source(address=name, capabilities=("topic",), **fields)


@with_queue
async def test_an_anonymous_producer_reaches_every_kind_of_address(_cluster, session, _channel):
    sources = topic("VirtualTopic.a"), "topic://VirtualTopic.>", "Consumer.A.VirtualTopic.a"
    subscribers = [await session.receiver(one) for one in sources]
    sender = await session.sender(None)
    for to in ("q", QUEUE, QUEUE, "queue://q", "topic://VirtualTopic.a"):
        assert await sender.send(to, to=to) == p.ACCEPTED
    await sender.send("marked", to="VirtualTopic.a", annotations={"x-opt-jms-dest": Byte(1)})
    for to in (None, "/typo/q", "temp-queue://gone"):
        assert isinstance(await sender.send(to=to), p.Rejected)
    for one in subscribers:
        assert bodies_of(await one.drain(9)) == ["topic://VirtualTopic.a", "marked"]
    receiver = await session.receiver("q")
    assert bodies_of(await receiver.drain(1)) == ["q"]
    assert bodies_of(await receiver.drain(9)) == [QUEUE, QUEUE, "queue://q"]


@with_queue
async def test_browsers_and_consumers_apply_selectors(_cluster, session, _channel):
    sender = await session.sender("q")
    for number in range(4):
        await sender.send(str(number), subject="order", application={"n": Int(number)})
    wanted = selector("n > 1 AND JMSType = 'order' AND JMSDeliveryMode = 'NON_PERSISTENT'")
    offered = {**wanted, "other": Described(Symbol("unknown"), 1)}
    for address, mode in (("q", "copy"), ("q", None), (QUEUE, None)):
        source = p.Source(address=address, filter=offered, distribution_mode=mode)
        receiver = await session.receiver(source)
        assert receiver.reply.source.filter == wanted
        assert bodies_of(await receiver.drain(9)) == ["2", "3"]
        await receiver.detach()
    with ends("link", Condition.INVALID_FIELD):
        await session.receiver(p.Source(address="q", filter=selector("n >")))
    with ends("link", Condition.NOT_IMPLEMENTED):
        await session.receiver(p.Source(address="t", capabilities=("topic", "shared")))


@with_queue
async def test_a_durable_subscription_lasts_until_its_link_is_closed(cluster, other, _channel):
    identity = {"container_id": "app", "desired_capabilities": ("sole-connection-for-container",)}
    session = await cluster.session(**identity)
    with ends("connection", Condition.INVALID_FIELD, "already connected"):
        await cluster.session(**identity)
    source = topic("news", durable=2, filter={**NO_LOCAL, **selector("n IS NULL")})
    await (await session.receiver(source, name="all")).detach(closed=False)
    await fill(session, "own", address="topic://news")
    await session.client.close()
    await fill(other, "foreign", address="topic://news")
    session = await cluster.session(**identity)
    receiver = await session.receiver(None, name="all")
    assert receiver.reply.source.filter["jms-selector"].value == "n IS NULL"
    assert bodies_of(await receiver.drain(9)) == ["foreign"]
    await receiver.detach()
    with ends("link", Condition.NOT_FOUND):
        await session.receiver(None, name="all")


@with_queue
async def test_a_temporary_destination_ends_with_its_link(cluster, session, _channel):
    other = await cluster.session()
    for kind in ("temporary-queue", "temporary-topic"):
        creator = await session.sender(p.Target(dynamic=True, capabilities=(kind,)))
        address = creator.reply.target.address
        receiver = await session.receiver(address)
        await fill(other, "reply", address=address)
        assert bodies_of(await receiver.drain(9)) == ["reply"]
        with ends("link", Condition.NOT_FOUND):
            await other.receiver(address)
        await creator.detach()
        with ends("link", Condition.NOT_FOUND):
            await other.sender(address)


@pytest.mark.longer
@with_queue
async def test_a_delayed_message_arrives_when_due_and_as_sent(cluster, session, _channel):
    for address in ("jobs", "topic://news", QUEUE):
        receiver = await session.receiver(address)
        sender = await session.sender(address)
        due_ms = cluster.nodes[1].clock.wall_ms() + 6_000
        for delay in ({"x-opt-delivery-time": due_ms}, {"x-opt-delivery-delay": 4_000}):
            await sender.send(*delay, annotations=delay, message_id="same")
        refused = await sender.send(annotations={"x-opt-delivery-delay": 2**53})
        assert refused.error.condition == Condition.INVALID_FIELD
        assert await receiver.drain(9) == []
        receiver.flow(2)
        got = await receiver.take(2)
        assert bodies_of(got) == ["x-opt-delivery-delay", "x-opt-delivery-time"]
        assert got[0].message.properties.message_id == "same"
        assert got[0].message.application_properties == {}


@pytest.mark.longer
@with_queue
async def test_a_group_stays_with_one_consumer(cluster, session, _channel):
    receivers = [await session.receiver("jobs", 20) for _ in range(2)]
    sender = await session.sender("jobs")
    for group in "aabbab":
        await sender.send(group, group_id=group)
    await asyncio.sleep(1)
    assert sorted("".join(bodies_of(one.deliveries)) for one in receivers) == ["aaa", "bbb"]
    assert ["jobs"] in [one.sources for one in await listed(cluster)]


@pytest.mark.longer
@with_queue
async def test_a_dead_letter_no_longer_expires(cluster, session, _channel):
    ends_ms = cluster.nodes[1].clock.wall_ms() + 60_000
    sender = await session.sender("jobs")
    await sender.send(
        {"k": 1}, header=Header(durable=True, ttl=60_000), absolute_expiry_time=ends_ms
    )
    receiver = await session.receiver("jobs", 9)
    seen = []
    for outcome in (p.RELEASED, p.DELIVERY_FAILED, p.Rejected()):
        (got,) = await receiver.take()
        seen.append((got.message.header.first_acquirer, got.message.header.delivery_count))
        assert got.message.properties.absolute_expiry_time == ends_ms
        receiver.settle(got, outcome)
    assert seen == [(True, 0), (False, 0), (False, 1)]
    (letter,) = await (await session.receiver("ActiveMQ.DLQ", 1)).take()
    assert (letter.body, letter.message.header.ttl) == ({"k": 1}, None)
    assert letter.message.properties.absolute_expiry_time is None


@pytest.mark.longer
@with_amqp10
async def test_a_drain_waits_for_the_next_leader(cluster):
    queue = Declared(cluster, "jobs")
    await queue.declare()
    await fill(await cluster.session(), "a", "b", address="jobs")
    leader = queue.leader_node.node_id
    receiver = await (await cluster.session(leader % 3 + 1)).receiver("jobs")
    await cluster.nodes[leader].crash()
    assert bodies_of(await receiver.drain(9)) == ["a", "b"]


@with_queue
async def test_a_group_id_binds_nothing_in_a_declared_queue(_cluster, session, _channel):
    sender = await session.sender(QUEUE)
    for body in "abc":
        await sender.send(body, group_id="billing")
    await (await session.receiver(QUEUE, 1)).take()
    other = p.Source(address=QUEUE, filter=selector("JMSXGroupID = 'billing'"))
    assert bodies_of(await (await session.receiver(other)).drain(9)) == ["b", "c"]


@with_queue
async def test_a_browser_sees_nothing_that_was_acknowledged_before(_cluster, session, _channel):
    for address in ("q", QUEUE):
        receiver = await session.receiver(address, 2)
        await fill(session, "a", "b")
        for one in await receiver.take(2):
            await asyncio.sleep(0.0001)
            receiver.settle(one)
        browser = await session.receiver(p.Source(address="q", distribution_mode="copy"))
        assert await browser.drain(9) == []


@pytest.mark.longer
@with_queue
async def test_a_drain_does_not_wait_for_the_messages_of_others(_cluster, session, _channel):
    management = await Management.on(session)
    single = {"x-single-active-consumer": True}
    await management.declare("single", single)
    await management.declare("own-single", single, exclusive=True)
    await management.declare("own", exclusive=True)
    for name in ("q", "single", "own", "own-single"):
        await fill(session, "a", "b", address=f"/queues/{name}")
        await (await session.receiver(f"/queues/{name}", 1)).take()
    selecting = [p.Source(address=one, filter=selector("n = 1")) for one in (QUEUE, "/queues/own")]
    for source in (*selecting, "single", "/queues/single", "/queues/own-single"):
        receiver = await session.receiver(source)
        async with asyncio.timeout(0.2):
            assert await receiver.drain(1) == []
