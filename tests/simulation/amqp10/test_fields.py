"""Checks that each field which affects deliveries is honoured or reported, at any address."""

import asyncio

import pytest

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Condition
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp10.client import ends, message
from tests.simulation.amqp10.harness import QUEUE, bodies_of, fill, ignored_settings, with_queue
from tests.simulation.amqp10.management import Management
from tests.simulation.amqp10.test_destinations import NO_LOCAL, selector

pytestmark = pytest.mark.longer


@with_queue
async def test_a_link_keeps_its_order_across_the_addresses_of_a_queue(_cluster, session, _channel):
    sender = await session.sender(None)
    for name in ("q", "created-by-jms"):
        addresses = [name, f"/queues/{name}", f"/queues/{name}", f"queue://{name}"] * 3
        with session.client.in_one_write():
            sent = [sender.transfer(message(n, to=to)) for n, to in enumerate(addresses)]
        for delivery in sent:
            assert await sender.outcome(delivery) == p.ACCEPTED
        assert bodies_of(await (await session.receiver(name)).drain(99)) == list(range(12))


@with_queue
async def test_the_subject_is_the_jms_type_at_any_address(_cluster, session, _channel):
    for address in ("q", QUEUE):
        sender = await session.sender(address)
        await sender.send("other", subject="refund", application={"type": "order"})
        await sender.send("plain", subject="order")
        await sender.send("namesake", subject="order", application={"subject": "refund"})
    receiver = await session.receiver(p.Source(address="q", filter=selector("JMSType = 'order'")))
    assert bodies_of(await receiver.drain(9)) == ["plain", "namesake"] * 2


@with_queue
async def test_a_headers_exchange_matches_annotations_but_no_properties(_cluster, session, _):
    wanted = {"x-match": "any-with-x", "subject": "a", "x-zone": "a", "x-key": "a"}
    await (await Management.on(session)).bind("amq.headers", "q", "", wanted)
    sender = await session.sender("/exchanges/amq.headers")
    assert await sender.send(subject="a", group_id="a") == p.RELEASED
    assert await sender.send(application={"subject": "a"}) == p.ACCEPTED
    for name in ("x-zone", "x-key"):
        assert await sender.send(annotations={name: "a"}) == p.ACCEPTED


@with_queue
async def test_a_dead_letter_is_routed_by_its_death_and_annotations(_cluster, session, _channel):
    management = await Management.on(session)
    await management.declare("jobs", {"x-dead-letter-exchange": "amq.headers"})
    wanted = {"x-last-death-queue": "jobs", "x-why": "late", "subject": "a"}
    await management.bind("amq.headers", "q", "", {"x-match": "all-with-x", **wanted})
    sender = await session.sender("/queues/jobs")
    await sender.send("property", subject="a")
    await sender.send("header", application={"subject": "a"})
    receiver = await session.receiver("/queues/jobs", 2)
    discarded = p.Modified(undeliverable_here=True, message_annotations={"x-why": "late"})
    for one in await receiver.take(2):
        receiver.settle(one, discarded)
    (letter,) = await (await session.receiver(QUEUE, 1)).take()
    assert (letter.body, letter.message.annotations["x-why"]) == ("header", "late")


@with_queue
async def test_an_absolute_expiry_time_overrides_the_ttl_at_a_destination(cluster, session, _):
    sender = await session.sender("jobs")
    now_ms = cluster.nodes[1].clock.wall_ms()
    await sender.send("past", header=Header(ttl=60_000), absolute_expiry_time=now_ms - 1)
    await sender.send("future", header=Header(ttl=1), absolute_expiry_time=now_ms + 60_000)
    await asyncio.sleep(1)
    assert bodies_of(await (await session.receiver("jobs")).drain(9)) == ["future"]


@pytest.mark.exhaustive
@with_queue
async def test_annotations_schedule_a_message_and_are_not_passed_on(cluster, session, _channel):
    receiver = await session.receiver("jobs", 9)
    sender = await session.sender("jobs")
    now_ms = cluster.nodes[1].clock.wall_ms()
    twice_more = {"x-opt-delivery-period": 2_000.0, "x-opt-delivery-repeat": 2}
    times = {"creation_time": now_ms, "absolute_expiry_time": now_ms + 1_500}
    assert await sender.send("periodic", annotations=twice_more, **times) == p.ACCEPTED
    for one in await receiver.take(3):
        assert (one.message.annotations, one.message.properties.absolute_expiry_time) == ({}, None)
    await sender.send("cron", annotations={"x-opt-delivery-cron": "* * * * *"})
    assert bodies_of(await receiver.take(2)) == ["cron", "cron"]


@with_queue
async def test_link_properties_and_stream_filters_apply_at_a_destination(_, session, channel):
    await session.receiver("q", 9)
    properties = {"rabbitmq:priority": 5, "rabbitmq:consumer-timeout": 3_000}
    preferred = await session.receiver("q", 9, properties=properties)
    await asyncio.sleep(1)  # The leader learns of the credit.
    await fill(session, "a", "b")
    assert bodies_of(await preferred.take(2)) == ["a", "b"]
    with ends("link", Condition.RESOURCE_LIMIT_EXCEEDED, "3000 ms"):
        await preferred.failure()
    await channel.declare("log", {"x-queue-type": "stream"}, durable=True)
    source = p.Source(address="queue://log", filter={"rabbitmq:stream-filter": "eu"})
    receiver = await session.receiver(source)
    sender = await session.sender("log")
    for region in ("us", "eu"):
        await sender.send(region, annotations={"x-stream-filter-value": region})
    assert bodies_of(await receiver.drain(9)) == ["eu"]


@with_queue
async def test_annotations_without_effect_are_reported_once(cluster, session, channel):
    await (await Management.on(session)).bind("amq.fanout", "q")
    sender = await session.sender(None)
    hourly = {"x-opt-delivery-cron": "0 * * * *"}
    assert await sender.send(to="/queues/missing", annotations=hourly) == p.RELEASED
    for to, annotations in 2 * (
        (QUEUE, hourly),
        ("/exchanges/amq.fanout", {"x-opt-delivery-delay": "soon"}),
        ("q", {"x-opt-delivery-period": "often", "x-cc": ["other"]}),
    ):
        assert await sender.send(to=to, annotations=annotations) == p.ACCEPTED
    assert await channel.count("q") == 6
    assert await ignored_settings(cluster) == {
        "default/q": ["x-cc", "x-opt-delivery-cron", "x-opt-delivery-period"],
        "default/amq.fanout": ["x-opt-delivery-delay"],
    }


@with_queue
async def test_a_consumers_settings_without_effect_are_reported(cluster, session, _channel):
    offset = {"rabbitmq:stream-offset-spec": "first"}
    properties = {"priority": "high", "rabbitmq:consumer-timeout": -1}
    later = {"x-opt-delivery-time": cluster.nodes[1].clock.wall_ms() + 900_000}
    for address in (QUEUE, "new", "topic://t"):
        source = p.Source(address=address, filter=NO_LOCAL | offset)
        receiver = await session.receiver(source, 2, properties=properties)
        await fill(await cluster.session(), "a", address=address)
        receiver.settle(*await receiver.take(), p.Modified(message_annotations=later))
        assert bodies_of(await receiver.take()) == ["a"]
    await session.receiver(p.Source(address="/exchange/amq.topic/a", capabilities=("shared",)))
    of_queues = ["no-local", *properties, *offset, "x-opt-delivery-time in an outcome"]
    assert await ignored_settings(cluster) == {
        "default/q": of_queues,
        "default/new": of_queues,
        "default/t": [*properties, *offset],
        "default/amq.topic": ["the capability shared"],
    }
