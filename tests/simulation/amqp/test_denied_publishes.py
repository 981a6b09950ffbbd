"""Tests that a denied publish ends in the reason, and the grants that the manual recommends."""

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp.confirms import ConfirmSequence
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.test_reply_addresses import properties
from tests.simulation.amqp.test_server_named_queues import with_teams


async def two_teams(teams):
    await teams.user("billing", "admin default/billing*", "produce default/shop.replies")
    grants = "consume default/billing.events", "produce default/billing.rpc"
    await teams.user("shop", "admin default/shop*", *grants)
    billing, shop = await teams.channel("billing"), await teams.channel("shop")
    await billing.declare("billing.rpc")
    return billing, shop


@pytest.mark.parametrize("exchange", ["", "amq.topic"])
@with_teams
async def test_no_nack_hides_the_denial_of_a_reply_address(teams, *, exchange):
    billing, shop = await two_teams(teams)
    await teams.grant("shop", "produce default/amq.topic")
    foreign = (await billing.declare(exclusive=True)).queue
    await shop.call(m.ConfirmSelect())
    for address in ("", foreign):
        shop.publish("billing.rpc", exchange=exchange, properties=properties(address))
    with closes("channel", 403, "named in reply-to"):
        await shop.failure()
    assert not shop.pending(m.BasicNack)
    assert all(ack.delivery_tag == 1 for ack in shop.pending(m.BasicAck))


def test_later_confirms_do_not_cover_a_denied_message():
    frames = ConfirmSequence(1).frames(1, [True, None, True, True])
    assert frames == b"".join(ConfirmSequence(1).frames(n, [True]) for n in (1, 3, 4))


@with_teams
async def test_the_recommended_grants_allow_events_and_requests_but_nothing_else(teams):
    billing, shop = await two_teams(teams)
    await billing.call(m.ExchangeDeclare(exchange="billing.events", type="topic"))
    await billing.consume("billing.rpc", no_ack=True)
    queues = [(await shop.declare(name)).queue for name in ("shop.replies", "")]
    for name in (*queues, "amq.rabbitmq.reply-to"):
        await shop.consume(name, no_ack=True)
    for name in queues:
        shop.publish("billing.rpc", properties=properties(name))
        await billing.take()
        billing.publish(name, b"reply")
        assert (await shop.take())[0].body == b"reply"
    await shop.call(m.QueueBind(queue=queues[1], exchange="billing.events", routing_key="#"))
    billing.publish("paid", b"event", exchange="billing.events")
    assert (await shop.take())[0].body == b"event"
    for method in (
        m.BasicGet(queue="billing.rpc"),
        m.QueueBind(queue="shop.replies", exchange="amq.topic"),
    ):
        with closes("channel", 403):
            await (await teams.channel("shop")).call(method)
