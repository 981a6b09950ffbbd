"""Checks the rules of sessions and links: windows, credit, transfers and settlement."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.protocols.amqp.options import MESSAGE_BYTES_MAX
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Condition
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp.test_amqp_pressure import MIB
from tests.simulation.amqp10.client import ends, message
from tests.simulation.amqp10.harness import QUEUE, bodies_of, fill, with_queue
from tests.simulation.api.secured import Secured
from tests.simulation.connections.test_amqp_clients import listed


@with_queue
async def test_ids_and_counts_wrap_around(_cluster, first, channel):
    start = p.UINT_MAX - 1
    session = await first.client.session(first_id=start)
    wire = session.client.socket.connection._sessions[session.channel].wire
    wire.next_delivery = wire._next_outgoing = session.next_incoming_id = start
    sender = await session.sender(QUEUE, initial_delivery_count=start)
    for delivery in [sender.transfer(message(n)) for n in range(4)]:
        assert await sender.outcome(delivery) == p.ACCEPTED
    answer = await sender.echo(0)
    assert (answer.next_incoming_id, answer.delivery_count) == (2, 2)
    receiver = await session.receiver(QUEUE)
    taken = await receiver.drain(p.UINT_MAX // 2)
    assert [one.id for one in taken] == [start, p.UINT_MAX, 0, 1]
    receiver.settle(taken[1], last=taken[3])
    await receiver.drain(p.UINT_MAX // 2)
    receiver.settle(taken[0], p.RELEASED)
    assert bodies_of(await receiver.drain(5)) == [0]
    assert receiver.flows[-1].delivery_count == 3
    await receiver.detach()
    assert await channel.count("q") == 1


@with_queue
async def test_a_closed_window_holds_back_frames_and_the_end_of_a_drain(cluster, other, _channel):
    await fill(other, bytes(1_000), b"next", bytes(2_000))
    session = await (await cluster.connect10(max_frame_size=512)).session(window=2)
    receiver = await session.receiver(p.Source(address=QUEUE, default_outcome=p.ACCEPTED))
    receiver.flow(2, drain=True)
    await asyncio.sleep(3)
    assert (session.next_incoming_id, list(receiver.deliveries), receiver.flows) == (2, [], [])
    session.flow()
    await receiver.until(lambda: receiver.flows)
    assert bodies_of(receiver.deliveries) == [bytes(1_000), b"next"]
    receiver.flow(1)
    await session.until(lambda: session.next_incoming_id == 6)
    await receiver.detach()
    assert bodies_of(await (await other.receiver(QUEUE)).drain(9)) == [bytes(2_000)]
    assert cluster.nodes[1].amqp.budget.sending.total == 0


@with_queue
async def test_transfers_may_interleave_between_links_or_be_aborted(_cluster, session, _channel):
    one, two = [await session.sender(QUEUE) for _ in range(2)]
    payload = message("whole")
    delivery = one.transfer(payload[:4], more=True)
    two.transfer(message("aborted"), more=True)
    session.write_frame(p.Transfer(handle=one.handle, more=True), payload[4:])
    session.write_frame(p.Transfer(handle=two.handle, more=True, aborted=True))
    session.write_frame(p.Transfer(handle=one.handle))
    assert await one.outcome(delivery) == await two.send("after") == p.ACCEPTED
    assert bodies_of(await (await session.receiver(QUEUE)).drain(9)) == ["whole", "after"]
    assert not session.outcomes


@with_queue
async def test_either_end_may_settle_first(_cluster, session, channel):
    sender = await session.sender(QUEUE, rcv_settle_mode=p.SETTLES_SECOND)
    await sender.send("a")
    await sender.outcome(sender.transfer(message("b"), rcv_settle_mode=p.SETTLES_FIRST))
    assert [one.settled for one in session.dispositions] == [False, True]
    receiver = await session.receiver(QUEUE, 1, rcv_settle_mode=p.SETTLES_SECOND)
    receiver.settle(*await receiver.take(), settled=False)
    (answer,) = await session.until(lambda: session.dispositions[2:])
    assert answer == p.Disposition(role=p.SENDER, first=0, last=0, settled=True, state=p.ACCEPTED)
    presettled = await session.receiver(QUEUE, 1, snd_settle_mode=p.SENDS_SETTLED)
    assert (await presettled.take())[0].is_settled
    await session.end()
    assert await channel.count("q") == 0


@with_queue
async def test_a_message_that_is_too_large_for_a_receiver_stays(_cluster, session, channel):
    await fill(session, b"small", bytes(500))
    for mode in (p.SENDS_SETTLED, p.SENDS_UNSETTLED):
        receiver = await session.receiver(QUEUE, 5, max_message_size=400, snd_settle_mode=mode)
        with ends("link", Condition.MESSAGE_SIZE_EXCEEDED):
            await receiver.failure()
        assert await channel.count("q") == 1


@pytest.mark.longer
@with_queue
async def test_a_bad_transfer_detaches_only_its_link(cluster, session, channel):
    for condition, payload, fields in [
        (Condition.INVALID_FIELD, message(), {"delivery_id": None}),
        (Condition.INVALID_FIELD, message(), {"delivery_tag": bytes(33)}),
        (Condition.INVALID_FIELD, message(), {"rcv_settle_mode": p.SETTLES_SECOND}),
        (Condition.INVALID_FIELD, message(), {"more": True}),
        (Condition.NOT_IMPLEMENTED, message(), {"message_format": 1}),
        (Condition.NOT_IMPLEMENTED, message(), {"resume": True}),
        (Condition.DECODE_ERROR, message() + Header().encode(), {"settled": True}),
        (Condition.MESSAGE_SIZE_EXCEEDED, bytes(MESSAGE_BYTES_MAX + 1), {}),
    ]:
        sender = await session.sender(QUEUE)
        sender.transfer(payload, **fields)
        with ends("link", condition):
            await sender.send("ignored")
    with ends("link", Condition.INVALID_FIELD):
        await (await session.sender(QUEUE, snd_settle_mode=p.SENDS_SETTLED)).send()
    with ends("link", Condition.NOT_IMPLEMENTED):
        await session.sender(QUEUE, unsettled={b"tag": None})
    assert await channel.count("q") == 0
    assert cluster.nodes[1].amqp.budget.receiving.total == 0


@with_queue
async def test_a_bad_handle_or_window_ends_only_its_session(_cluster, first, channel):
    await fill(first, "a")
    windows = first.windows()
    for condition, body in [
        (Condition.UNATTACHED_HANDLE, p.Transfer(handle=7, delivery_id=0, delivery_tag=b"")),
        (Condition.UNATTACHED_HANDLE, p.Flow(**windows, handle=7)),
        (Condition.UNATTACHED_HANDLE, p.Detach(handle=7)),
        (Condition.HANDLE_IN_USE, p.Attach(name="again", handle=0, role=p.SENDER)),
        (Condition.WINDOW_VIOLATION, p.Flow(**windows, next_incoming_id=9)),
        (Condition.INVALID_FIELD, p.Disposition(role=p.RECEIVER, first=5, last=4)),
    ]:
        session = await first.client.session()
        await (await session.receiver(QUEUE, 1)).take()
        session.write_frame(body)
        session.write_frame(body)
        with ends("session", condition):
            await session.failure()
        assert await channel.count("q") == 1


@with_queue
async def test_a_name_is_stolen_and_links_are_limited(_cluster, session, _channel, *, monkeypatch):
    monkeypatch.setattr("node.protocols.amqp10.session.LINKS_MAX", 3)
    first = await session.sender(None, name="same")
    second = await (await session.client.session()).sender(None, name="same")
    with ends("link", Condition.STOLEN):
        await first.failure()
    for twin in [await session.sender(QUEUE, name="same") for _ in range(2)]:
        assert await twin.send() == p.ACCEPTED
    with ends("session", Condition.RESOURCE_LIMIT_EXCEEDED):
        await session.sender(QUEUE)
    assert await second.send(to=QUEUE) == p.ACCEPTED


@pytest.mark.exhaustive
@with_queue
async def test_many_messages_share_their_dispositions(_cluster, session, channel):
    sender = await session.sender(QUEUE)
    for _ in range(12):
        await sender.until(lambda: sender.credit >= 500)
        with session.client.in_one_write():
            deliveries = [sender.transfer(message()) for _ in range(500)]
        await sender.outcome(deliveries[-1])
    assert len(session.dispositions) < 40
    receiver = await session.receiver(QUEUE, 6_000)
    taken = await receiver.take(6_000)
    with session.client.in_one_write():
        for delivery in taken[1:300] + taken[301:600]:
            receiver.settle(delivery)
    most = p.Disposition(role=p.RECEIVER, first=600, last=1 << 30, settled=True, state=p.ACCEPTED)
    session.write_frame(most)
    await receiver.detach()
    assert await channel.count("q") == 2


@pytest.mark.longer
@with_queue(auth=AuthMode.PERMISSIVE)
async def test_a_blocked_publisher_gets_no_credit_and_delays_no_other_link(cluster, session, _):
    await fill(session, bytes(2_000))
    sender, greedy = [await session.sender(QUEUE) for _ in range(2)]
    await Secured(cluster).quota(namespace="default", stored_bytes_max=1_000)
    await asyncio.sleep(5)
    waiting = [sender.transfer(message(bytes(1_000))) for _ in range(sender.credit)]
    for _ in range(greedy.credit + 1):
        greedy.transfer(message())
    with ends("link", Condition.TRANSFER_LIMIT_EXCEEDED):
        await greedy.failure()
    assert len(await (await session.receiver(QUEUE)).drain(9)) == 1
    assert (sender.credit, session.outcomes) == (0, {})
    assert "blocked" in [one.state for one in await listed(cluster)]
    await Secured(cluster).quota(namespace="default", stored_bytes_max=1 << 40)
    assert await sender.outcome(waiting[-1]) == await sender.send() == p.ACCEPTED
    assert cluster.nodes[1].amqp.budget.receiving.total == 0


@pytest.mark.exhaustive
@with_queue
async def test_large_messages_of_many_connections_take_turns(cluster, _session, _channel):
    senders = [await (await cluster.session()).sender(QUEUE) for _ in range(16)]
    outcomes = await asyncio.gather(*(one.send(bytes(12 * MIB)) for one in senders))
    assert outcomes == [p.ACCEPTED] * len(senders)
