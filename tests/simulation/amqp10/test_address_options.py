"""Checks ActiveMQ's destination options in the addresses of links and messages."""

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Condition
from tests.simulation.amqp10.client import ends
from tests.simulation.amqp10.harness import bodies_of, fill, with_amqp10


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
async def test_an_option_that_cannot_be_honoured_refuses_the_link(cluster):
    session = await cluster.session()
    for address, condition in (
        ("q?consumer.exclusiv=true", Condition.INVALID_FIELD),
        ("q?consumer.priority=high", Condition.INVALID_FIELD),
        ("q?" + 2_000 * "&", Condition.INVALID_FIELD),
        ("q?consumer.selector=n%3D1", Condition.NOT_IMPLEMENTED),
        ("q?consumer.browser=true", Condition.NOT_IMPLEMENTED),
    ):
        with ends("link", condition):
            await session.receiver(address)
