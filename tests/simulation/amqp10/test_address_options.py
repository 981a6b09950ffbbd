"""Checks ActiveMQ's destination options in the addresses of links and messages."""

from node.protocols.amqp10 import performatives as p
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
    for address in (durable, "q?consumer.browser=true", "q?consumer.selector=n%3D1"):
        assert bodies_of(await (await session.receiver(address)).drain(9)) == ["a"]
    assert await ignored_settings(cluster) == {"default/q": ["consumer.selector"]}


@with_amqp10(nodes=1)
async def test_an_invalid_option_refuses_the_link(cluster):
    session = await cluster.session()
    for query in ("consumer.exclusiv=true", "consumer.priority=high", 2_000 * "&"):
        with ends("link", Condition.INVALID_FIELD):
            await session.receiver(f"q?{query}")
