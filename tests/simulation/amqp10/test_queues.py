"""Sends to and receives from named queues, also while their leaders change."""

import asyncio
from uuid import UUID

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Array, Described, Symbol, UByte, encode
from node.protocols.amqp10.errors import Condition
from node.protocols.amqp10.sections import Header, Properties, Section, section
from tests.simulation.amqp10.client import ends, message
from tests.simulation.amqp10.harness import QUEUE, bodies_of, fill, with_amqp10, with_queue
from tests.simulation.api.declared import Declared


@with_queue
async def test_the_bare_message_and_the_footer_return_byte_for_byte(_cluster, session, _channel):
    properties = Properties(message_id=UUID(int=7), reply_to="/queues/a%20b").encode()
    wide = b"\x00\x53\x74\xd1\0\0\0\x0f\0\0\0\x02\xb1\0\0\0\x01n\x70\0\0\0\x01"
    data = section(Section.DATA, b"a")
    sent = [
        data,
        section(Section.DATA, b"bb"),
        data + data,
        data + section(Section.FOOTER, {Symbol("x-sum"): UByte(1)}),
        properties + wide + b"\x00\x53\x75\xb0\0\0\0\x01a",
        properties,
        section(Section.VALUE, "é" * 200),
        section(Section.VALUE, {"k": Array(int, [1, 2])}),
        section(Section.SEQUENCE, [1]) * 2,
        encode(Described(Symbol("amqp:data:binary"), bytes(300_000))),
    ]
    before = Header(priority=3).encode() + section(Section.DELIVERY_ANNOTATIONS, {Symbol("x-a"): 1})
    sender = await session.sender(QUEUE)
    for bare in sent:
        assert await sender.outcome(sender.transfer(before + bare)) == p.ACCEPTED
    receiver = await session.receiver(QUEUE)
    for bare, got in zip(sent, await receiver.drain(99), strict=True):
        spans = got.message.spans
        assert got.payload[spans[Section.MESSAGE_ANNOTATIONS][1] :] == bare
        assert got.message.header == Header(priority=3, first_acquirer=True)
        assert Section.DELIVERY_ANNOTATIONS not in spans


@with_queue
async def test_each_outcome_has_its_effect(_cluster, session, channel):
    await channel.declare("jobs", {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"})
    outcomes = {
        "accepted": p.ACCEPTED,
        "released": p.RELEASED,
        "modified": p.Modified(),
        "failed": p.DELIVERY_FAILED,
        "default": None,
        "rejected": p.Rejected(),
        "elsewhere": p.Modified(undeliverable_here=True),
    }
    await fill(session, *outcomes, address="/queues/jobs")
    receiver = await session.receiver("/queues/jobs")
    for one in await receiver.drain(9):
        receiver.settle(one, p.Received(section_number=0, section_offset=0), settled=False)
        receiver.settle(one, outcomes[one.body])
    again = {one.body: one.message.header for one in await receiver.drain(9)}
    counts = {"released": 0, "modified": 0, "failed": 1, "default": 1}
    assert again == {name: Header(delivery_count=count) for name, count in counts.items()}
    assert bodies_of(await (await session.receiver(QUEUE, 9)).take(2)) == ["rejected", "elsewhere"]


@pytest.mark.longer
@with_queue
async def test_unsettled_messages_return_unless_the_client_ends_with_another_default(
    cluster, session, channel
):
    await fill(session, "a")
    for count, ending in enumerate(("detach", "end", "close", "drop")):
        own = await cluster.session()
        receiver = await own.receiver(QUEUE, 1)
        assert (await receiver.take())[0].message.header.delivery_count == count
        if ending == "drop":
            own.client.drop()
        else:
            await {"detach": receiver.detach, "end": own.end, "close": own.client.close}[ending]()
            assert await channel.count("q") == 1
    accepting = p.Source(address=QUEUE, default_outcome=p.ACCEPTED)
    crashing = await (await cluster.session()).receiver(accepting, 1)
    await crashing.take()
    crashing.client.drop()
    receiver = await session.receiver(accepting, 1)
    await receiver.take()
    await receiver.detach()
    assert await channel.count("q") == 0
    assert cluster.nodes[1].amqp.deliveries.unacknowledged == 0


@with_queue
async def test_refusals_and_deletions_reach_their_link(_cluster, session, channel):
    await channel.declare("full", {"x-max-length": 1, "x-overflow": "reject-publish"})
    sender = await session.sender("/queues/full")
    assert await sender.send("a") == p.ACCEPTED
    sender.transfer(message("dropped"), settled=True)
    assert (await sender.send("b")).error.condition == Condition.RESOURCE_LIMIT_EXCEEDED
    strict = await session.sender("/queues/full", source=p.Source(outcomes=p.OUTCOMES[:1]))
    with ends("link", Condition.RESOURCE_LIMIT_EXCEEDED):
        await strict.send("c")
    receiver = await session.receiver("/queues/full")
    await channel.call(m.QueueDelete(queue="full"))
    with ends("link", Condition.RESOURCE_DELETED):
        await receiver.failure()
    assert await sender.send("d") == p.RELEASED


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(12))
@with_amqp10
async def test_credit_and_drains_are_exact_while_the_leader_fails(cluster, *, seed):
    queue = Declared(cluster, "q")
    await queue.declare()
    leader = queue.leader_node
    session = await cluster.session(leader.node_id % 3 + 1)
    await fill(session, *range(10))
    receiver = await session.receiver(QUEUE)
    assert bodies_of(await receiver.drain(3)) == [0, 1, 2]
    draining = asyncio.create_task(receiver.drain(20))
    await asyncio.sleep(seed * 0.0005)
    await leader.crash()
    assert bodies_of(await draining) == list(range(3, 10))
    assert receiver.delivery_count == 23
    await fill(session, 10, 11, 12)
    receiver.flow(2)
    assert bodies_of(await receiver.take(2)) == [10, 11]
    answer = await receiver.echo(0)
    assert (answer.delivery_count, answer.link_credit, answer.available) == (25, 0, 1)


@pytest.mark.longer
@with_amqp10
async def test_a_message_is_accepted_only_when_a_majority_has_it(cluster):
    queue = Declared(cluster, "q")
    await queue.declare()
    session = await cluster.session(queue.leader_node.node_id)
    sender = await session.sender(QUEUE)
    await sender.send("first")
    followers = [node for node in cluster.nodes.values() if node is not queue.leader_node]
    for node in followers:
        await node.crash()
    delivery = sender.transfer(message("second"))
    await asyncio.sleep(5)
    assert not session.outcomes
    followers[0].start()
    assert await sender.outcome(delivery) == p.ACCEPTED


@pytest.mark.exhaustive
@with_amqp10
async def test_what_a_lost_majority_leaves_in_doubt_gets_no_outcome(cluster):
    queue = Declared(cluster, "q")
    await queue.declare()
    leader = queue.leader_node
    waiting, leaving = [
        await (await cluster.session(leader.node_id)).sender(QUEUE) for _ in range(2)
    ]
    await waiting.send("first")
    for node in [one for one in cluster.nodes.values() if one is not leader]:
        await node.crash()
    delivery = waiting.transfer(message("second"))
    leaving.transfer(message("third"), settled=True)
    with ends("connection", Condition.INTERNAL_ERROR, "could not be completed"):
        await leaving.client.close()
    with ends("connection", Condition.CONNECTION_FORCED):
        await waiting.outcome(delivery)


@pytest.mark.longer
@with_queue
async def test_a_standby_consumer_is_drained_without_messages(_cluster, session, channel):
    await channel.declare("one", {"x-single-active-consumer": True})
    active, standby = [await session.receiver("/queues/one") for _ in range(2)]
    await fill(session, "a", address="/queues/one")
    assert await standby.drain(5) == []
    await active.detach()
    assert bodies_of(await standby.drain(5)) == ["a"]


@pytest.mark.parametrize("address", [QUEUE, "q"])
@with_queue
async def test_a_released_message_has_had_its_first_acquirer(cluster, session, _, *, address):
    await fill(session, "released", "new", address=address)
    receiver = await session.receiver(address, 1)
    receiver.settle(*await receiver.take(), p.RELEASED)
    await receiver.detach()
    again = await (await (await cluster.session()).receiver(address)).drain(9)
    is_first = {one.body: one.message.header.first_acquirer for one in again}
    assert is_first == {"released": False, "new": True}


@pytest.mark.longer
@with_amqp10
async def test_a_connection_continues_while_an_attach_waits(cluster):
    session, leaving = await cluster.session(), await cluster.session()
    replies = await session.receiver(p.Source(dynamic=True), 1)
    sender = await session.sender(replies.reply.source.address)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    wanted = {"role": p.RECEIVER, "source": p.Source(address="/queue/new"), "target": p.Target()}
    waiting = session.attach(**wanted)
    waiting.flow(1)
    leaving.attach(**wanted)
    async with asyncio.timeout(3):
        assert await sender.send("meanwhile") == p.ACCEPTED
        assert bodies_of(await replies.take()) == ["meanwhile"]
    assert waiting.reply is None
    leaving.client.drop()
    for node_id in (2, 3):
        cluster.nodes[node_id].start()
    await fill(session, "later", address="/queue/new")
    assert bodies_of(await waiting.take()) == ["later"]
    await session.client.close()
    await asyncio.sleep(5)
    channel = await cluster.channel()
    assert (await channel.call(m.QueueDeclare(queue="new", passive=True))).consumer_count == 0
