"""Returns messages to every kind of source, and reads their counts."""

import asyncio
import itertools
import random

import pytest

from node.protocols.amqp.properties import BasicProperty, split_properties
from node.protocols.amqp.tables import decode_table
from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp10.client import Transaction
from tests.simulation.amqp10.harness import bodies_of, fill, with_queue


def counts_of(deliveries):
    return [(one.body, one.message.header.delivery_count) for one in deliveries]


@pytest.mark.longer
@with_queue
async def test_prefetched_messages_return_after_a_rollback(_cluster, session, channel):
    await channel.declare("log", {"x-queue-type": "stream"}, durable=True)
    for address in ("topic://prices", "queue://log", "/queues/log"):
        receiver, bystander = [await session.receiver(address) for _ in range(2)]
        await fill(session, *"abcd", address=address)
        done, seen, *unseen = await receiver.drain(9)
        receiver.settle(done)
        transaction = await Transaction.begin(session)
        receiver.settle(seen, transaction.accepted)
        await transaction.end(fail=True)
        for one in unseen:
            receiver.settle(one, p.RELEASED)
        await fill(session, "e", address=address)
        assert counts_of(await receiver.drain(9)) == [("b", 1), ("c", 0), ("d", 0), ("e", 0)]
        assert bodies_of(await bystander.drain(9)) == [*"abcde"]


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(20))
@with_queue
async def test_a_subscriber_gets_exactly_what_it_has_returned(cluster, session, _, *, seed):
    draw = random.Random(seed)
    await cluster.create_topic("default/prices", partitions=3, replication_factor=1)
    receiver = await session.receiver("topic://prices")
    sender = await session.sender("topic://prices")
    numbers = itertools.count()
    due = {}
    held = []
    for _ in range(20):
        for number in itertools.islice(numbers, draw.randrange(4)):
            padding = {"padding": bytes(draw.choice((0, 100_000)))}
            await sender.send(number, group_id=str(number), application=padding)
            due[number] = 0
        credit = draw.randint(1, 5)
        got = await receiver.drain(credit)
        assert len(got) == min(credit, len(due))
        assert counts_of(got) == [(one.body, due.pop(one.body)) for one in got]
        held += got
        for one in draw.sample(held, len(held) // 2):
            held.remove(one)
            outcome = draw.choice((p.ACCEPTED, p.RELEASED, p.DELIVERY_FAILED))
            receiver.settle(one, outcome)
            if outcome != p.ACCEPTED:
                due[one.body] = one.message.header.delivery_count + (outcome != p.RELEASED)
    assert dict(counts_of(await receiver.drain(99))) == due


@with_queue
async def test_a_release_counts_toward_the_limit_unless_it_is_a_prefetch(cluster, session, channel):
    to_q = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"}
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 2, **to_q}
    await channel.declare("jobs", arguments, durable=True)
    await fill(session, "a", address="/queues/jobs")
    jms = await cluster.session(properties={"product": "QpidJMS"})
    seen = []
    for own in (jms, session, session, session):
        receiver = await own.receiver("/queues/jobs", 1)
        (got,) = await receiver.take()
        seen.append(got.message.annotations.get("x-delivery-count"))
        assert got.message.header.delivery_count == 0
        receiver.settle(got, p.RELEASED)
    assert seen == [None, None, 1, 2]
    (letter,) = await (await session.receiver("/queues/q", 1)).take()
    assert letter.message.annotations["x-first-death-reason"] == "delivery_limit"


@pytest.mark.exhaustive
@with_queue
async def test_a_retry_loop_continues_the_count_of_a_quorum_queue(_cluster, session, channel):
    rejected = p.Rejected()
    for kind, outcomes, expected in (
        ("classic", [rejected] * 2, 0),
        ("quorum", [rejected] * 3, 3),
        ("quorum", [p.DELIVERY_FAILED, p.RELEASED, rejected] * 2, 4),
        ("quorum", [*[p.RELEASED] * 18, rejected], 1),
        ("quorum", [*[p.DELIVERY_FAILED] * 18, rejected], 19),
    ):
        common = {"x-queue-type": kind, "x-dead-letter-exchange": ""}
        for name, target, ttl_ms in ((kind, f"{kind}-wait", 10**6), (f"{kind}-wait", kind, 100)):
            arguments = {"x-dead-letter-routing-key": target, "x-message-ttl": ttl_ms}
            await channel.declare(name, common | arguments, durable=True)
        await fill(session, "job", address=f"/queues/{kind}")
        receiver = await session.receiver(f"/queues/{kind}", len(outcomes) + 1)
        for outcome in (*outcomes, rejected):
            (got,) = await receiver.take()
            receiver.settle(got, outcome)
        assert got.message.header.delivery_count == expected
        assert got.message.annotations.get("x-delivery-count", 0) == expected
        await asyncio.sleep(2)
        fetched = await channel.get(kind, no_ack=True)
        table = decode_table(split_properties(fetched.properties)[BasicProperty.HEADERS])
        assert table.get("x-delivery-count") == (expected + 1 if kind == "quorum" else None)
