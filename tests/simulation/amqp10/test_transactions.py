"""Sends and settles in local transactions, at both kinds of address."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.protocols.amqp import methods as m
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Condition
from tests.simulation.amqp10.client import Transaction, ends, message
from tests.simulation.amqp10.harness import QUEUE, bodies_of, fill, with_queue
from tests.simulation.api.secured import Secured

at_both_addresses = pytest.mark.parametrize("address", [QUEUE, "q"])


@pytest.mark.longer
@at_both_addresses
@with_queue
async def test_sends_and_outcomes_take_effect_together(_cluster, session, channel, *, address):
    await fill(session, "in")
    inputs = await session.receiver(address, 9)
    outputs = [await session.receiver(one) for one in ("out", "/exchange/amq.direct/k")]
    senders = [await session.sender(one) for one in ("out", "/exchanges/amq.direct/k")]
    for attempt, ending in enumerate(("rollback", "detach", "commit")):
        transaction = await Transaction.begin(session)
        (got,) = await inputs.take()
        assert got.message.header.delivery_count == attempt
        inputs.settle(got, transaction.accepted)
        for sender, output in zip(senders, outputs, strict=True):
            assert await sender.send(ending, state=transaction.sending) == transaction.accepted
            assert await output.drain(9) == []
        if ending == "detach":
            await transaction.link.detach()
        else:
            assert await transaction.end(fail=ending == "rollback") == p.ACCEPTED
    assert [bodies_of(await one.drain(9)) for one in outputs] == [["commit"]] * 2
    await session.client.close()
    assert await channel.count("q") == 0


@pytest.mark.longer
@at_both_addresses
@with_queue
async def test_an_unsettled_delivery_stays_after_a_rollback(cluster, session, _channel, *, address):
    await fill(session, "a", "b")
    receiver = await session.receiver(address, 9)
    first, second = await receiver.take(2)
    undone, committed, abandoned = [await Transaction.begin(session) for _ in range(3)]
    receiver.settle(first, undone.accepted, settled=False)
    await undone.end(fail=True)
    assert await receiver.drain(9) == []
    receiver.settle(first, committed.accepted)
    receiver.settle(second, abandoned.accepted)
    await receiver.detach()
    assert await committed.end() == p.ACCEPTED
    await session.client.close()
    receiver = await (await cluster.session()).receiver(address)
    assert bodies_of(await receiver.drain(9)) == ["b"]


@pytest.mark.longer
@at_both_addresses
@with_queue
async def test_a_refused_message_fails_the_commit(_cluster, session, _channel, *, address):
    await fill(session, "in")
    receiver = await session.receiver(address)
    for payload in (b"malformed", b""):  # The first is rejected, and the second ends its link.
        transaction = await Transaction.begin(session)
        (got,) = await receiver.drain(9)
        receiver.settle(got, transaction.accepted)
        sender = await session.sender(address)
        sender.transfer(message("out"), state=transaction.sending)
        sender.transfer(payload, state=transaction.sending)
        assert (await transaction.end()).error.condition == Condition.TRANSACTION_ROLLBACK
    await asyncio.sleep(2)  # After its second failure, the input is delayed.
    assert bodies_of(await receiver.drain(9)) == ["in"]


@with_queue
async def test_ended_and_distributed_transactions_are_refused(_cluster, session, channel):
    transaction = await Transaction.begin(session)
    sender = await session.sender(None)
    sender.transfer(message(to="new,q"), state=transaction.sending)  # The commit has to wait.
    assert await transaction.end() == p.ACCEPTED
    assert await channel.count("q") == 1
    assert (await transaction.end()).error.condition == Condition.UNKNOWN_TRANSACTION
    refused = await transaction.link.send(p.Declare(global_id=b"xid").described())
    assert refused.error.condition == Condition.NOT_IMPLEMENTED
    with ends("link", Condition.UNKNOWN_TRANSACTION):
        await sender.send(to="q", state=transaction.sending)


@pytest.mark.longer
@with_queue(auth=AuthMode.PERMISSIVE)
async def test_destinations_and_transactions_need_the_usual_rights(cluster, anyone, channel):
    await channel.declare("secret")
    durable = p.Source(address="topic://news", durable=2)
    await (await anyone.receiver(durable, name="kept")).detach(closed=False)
    owner = f"client-{anyone.client.socket.get_extra_info('peername')[1]}"
    await anyone.client.close()
    setup = Secured(cluster)
    await setup.user("bob", "produce default/q")
    login = {"user": "bob", "password": setup.tokens["bob"].secret}
    session = await cluster.session(container_id=owner, **login)
    for source in ("q", "missing", p.Source(address="q", distribution_mode="copy"), durable):
        with ends("link", Condition.UNAUTHORIZED_ACCESS):
            await session.receiver(source, name="kept")
    with ends("link", Condition.NOT_FOUND):
        await session.receiver(None, name="kept")
    for target in ("secret", "missing", "topic://news"):
        with ends("link", Condition.UNAUTHORIZED_ACCESS):
            await session.sender(target)
    sender = await session.sender(None)
    for to, reply_to in (
        ("secret", None),
        ("/queues/secret", None),
        ("q", "secret"),
        (QUEUE, "secret"),
    ):
        refused = await sender.send(to=to, reply_to=reply_to)
        assert refused.error.condition == Condition.UNAUTHORIZED_ACCESS
        transaction = await Transaction.begin(session)
        await sender.send(to=to, reply_to=reply_to, state=transaction.sending)
        assert (await transaction.end()).error.condition == Condition.TRANSACTION_ROLLBACK
    assert await sender.send(to="q") == p.ACCEPTED
    assert [await channel.count(one) for one in ("q", "secret")] == [1, 0]


@with_queue
async def test_no_commit_lacks_a_message_that_was_sent_for_it(_cluster, session, channel):
    whole = await session.sender(QUEUE)
    results = {}
    for loss in ("failed link", "failed session", "incomplete", "detached", "deleted queue"):
        await channel.declare("out")
        transaction = await Transaction.begin(session)
        await whole.send(state=transaction.sending)
        other = await session.client.session()
        sender = await other.sender("/queues/out")
        if loss == "failed link":
            sender.transfer(b"")
        elif loss == "failed session":
            other.flow(handle=99)
        elif loss == "deleted queue":
            await channel.call(m.QueueDelete(queue="out"))
        has_more = loss in ("incomplete", "detached")
        sender.transfer(message("lost"), state=transaction.sending, more=has_more)
        if loss == "detached":
            await sender.detach()
        results[loss] = type(await transaction.end())
    assert results == dict.fromkeys(results, p.Rejected)
    assert await channel.count("q") == 0


@at_both_addresses
@with_queue
async def test_no_commit_accepts_a_message_that_has_returned(_cluster, session, _, *, address):
    await fill(session, "in")
    receiver = await session.receiver(address, 1)
    (got,) = await receiver.take()
    transaction = await Transaction.begin(session)
    await (await session.sender(address)).send("out", state=transaction.sending)
    await receiver.detach()
    receiver.settle(got, transaction.accepted)
    assert (await transaction.end()).error.condition == Condition.TRANSACTION_ROLLBACK
    assert bodies_of(await (await session.receiver(address)).drain(9)) == ["in"]
