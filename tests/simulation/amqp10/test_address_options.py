"""Checks ActiveMQ's destination options in the addresses of links and messages."""

from node.protocols.amqp10 import filters
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Described
from node.protocols.amqp10.errors import Condition
from tests.simulation.amqp10.client import ends
from tests.simulation.amqp10.harness import bodies_of, fill, ignored_settings, with_amqp10


@with_amqp10(nodes=1)
async def test_options_configure_the_consumer_and_are_no_part_of_the_name(cluster):
    session = await cluster.session()
    for queue, option in (("a", "exclusive=true"), ("b", "priority=5")):
        address = f"{queue}?consumer.{option}&consumer.prefetchSize=1"
        preferred = await session.receiver(address, 9)
        other = await session.receiver(queue, 9)
        await fill(session, "plain", address=queue)
        await fill(session, "link", address=address)
        assert await (await session.sender(None)).send("to", to=address) == p.ACCEPTED
        assert bodies_of(await preferred.take(3)) == ["plain", "link", "to"]
        assert await other.drain(9) == []


@with_amqp10(nodes=1)
async def test_an_address_can_ask_for_a_browser_or_a_durable_subscription(cluster):
    session = await cluster.session()
    durable = "topic://t?consumer.subscriptionName=audit"
    first = await session.client.session()
    await first.receiver(durable)
    await first.end()
    await fill(session, "a", address="q,topic://t")
    for address in (durable, "q?consumer.browser=true", "q?consumer.clientId=a"):
        assert bodies_of(await (await session.receiver(address)).drain(9)) == ["a"]
    assert await ignored_settings(cluster) == {"default/q": ["consumer.clientId"]}


@with_amqp10(nodes=1)
async def test_an_invalid_option_refuses_the_link(cluster):
    session = await cluster.session()
    for query in ("consumer.exclusiv=true", "consumer.priority=high", 2_000 * "&"):
        with ends("link", Condition.INVALID_FIELD):
            await session.receiver(f"q?{query}")


@with_amqp10(nodes=1)
async def test_a_selector_in_the_address_applies_together_with_that_of_the_link(cluster):
    session = await cluster.session()
    sender = await session.sender("q")
    for number in range(4):
        await sender.send(str(number), application={"n": number})
    below_2 = {"jms-selector": Described(filters.SELECTOR[0], "n < 2")}
    both = p.Source(address="q?consumer.selector=n%3E0", filter=below_2)
    for source, expected in (
        (both, ["1"]),
        ("q?consumer.selector=n%3D3", ["3"]),
        ("q", ["0", "2"]),
    ):
        assert bodies_of(await (await session.receiver(source)).drain(9)) == expected


@with_amqp10(nodes=1)
async def test_no_local_in_the_address_applies_to_a_topic_and_is_refused_for_a_queue(cluster):
    session = await cluster.session()
    receiver = await session.receiver("topic://t?consumer.noLocal=true")
    await fill(session, "own", address="topic://t")
    await fill(await cluster.session(), "foreign", address="topic://t")
    assert bodies_of(await receiver.drain(9)) == ["foreign"]
    await session.receiver("q?consumer.noLocal=false")
    with ends("link", Condition.NOT_IMPLEMENTED):
        await session.receiver("q?consumer.noLocal=true")


@with_amqp10(nodes=1)
async def test_a_selector_in_the_address_does_not_delete_a_durable_subscription_without_it(cluster):
    session = await cluster.session()
    plain = "topic://t?consumer.subscriptionName=audit"
    selective = f"{plain}2&consumer.selector=n IS NULL"
    for address in (plain, selective):
        await (await session.receiver(address)).detach(closed=False)
    await fill(session, "kept", address="topic://t")
    with ends("link", Condition.PRECONDITION_FAILED):
        await session.receiver(f"{plain}&consumer.selector=n IS NULL")
    for address in (plain, selective):
        assert bodies_of(await (await session.receiver(address)).drain(9)) == ["kept"]
