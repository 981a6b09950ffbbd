"""Publishes over AMQP 1.0, and consumes with standing credit or with drains.

Some clients use ActiveMQ's destinations instead of RabbitMQ's addresses, and some use transactions.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import NamedTuple

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Condition
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp10.client import Ended, Transaction, address_of, message
from tests.simulation.whole.ledger import now

_OUTCOMES = {"ack": p.ACCEPTED, "reject": p.Rejected(), "retry": p.DELIVERY_FAILED}
_NAME = "AMQP 1.0"
_DESTINATION = "AMQP 1.0 destination"
_TRANSACTION = "AMQP 1.0 transaction"


class _Style(NamedTuple):
    uses_destinations: bool = False
    is_transacted: bool = False


def _draw_style(world, random):
    """Leaves `random` unchanged, so the chances here affect only the seeds that meet them."""
    own = Random(repr(random.getstate()))
    return _Style(own.random() < 0.4, own.random() < 0.35)


@asynccontextmanager
async def _open_session(world, random):
    client = world.cluster.socket10((await world.some_node(random)).node_id)
    try:
        await client.open()
        yield await client.session(first_id=random.choice([0, p.UINT_MAX - 2]))
    finally:
        client.drop()


class _Producer:
    """Sends to one route. Destinations have no exchanges, and their keys are message groups."""

    def __init__(self, route, style):
        self.route = route
        self.is_destination = style.uses_destinations and not route.exchange
        self.name = _DESTINATION if self.is_destination else _NAME
        if self.is_destination:
            self.address = f"queue://{route.key}"
            self.options = ["priority", "delay_ms"]
        else:
            self.address = address_of(route.key, route.exchange)
            self.options = ["priority", "ttl_ms", *["delay_ms"] * route.is_delayed]

    def encoded(self, one):
        header = Header(durable=True, priority=one.priority, ttl=one.ttl_ms or None)
        if self.is_destination:
            delay = {"x-opt-delivery-delay": one.delay_ms} if one.delay_ms else {}
            return message(one.value, header=header, annotations=delay, group_id=one.key.decode())
        delay = {"x-delay": one.delay_ms} if one.delay_ms else {}
        return message(one.value, header=header, application={"x-key": one.key.decode(), **delay})


async def produce(world, random, route):
    style = _draw_style(world, random)
    producer = _Producer(route, style)
    with world.tolerating(Ended):
        async with _open_session(world, random) as session:
            if style.is_transacted:
                for _ in world.rounds(random):
                    await _transact(world, random, session, producer)
                    await world.pause(random)
            else:
                await _publish(world, random, session, producer)


async def _publish(world, random, session, producer):
    sender = await session.sender(producer.address)
    for batch in world.batches(random, producer.route, producer.name, *producer.options):
        deliveries = [sender.transfer(producer.encoded(one)) for one in batch]
        for one, delivery in zip(batch, deliveries, strict=True):
            if (outcome := await sender.outcome(delivery)) == p.ACCEPTED:
                one.confirm()
                world.facts["accepted over AMQP 1.0"] += 1
            elif not producer.route.may_refuse:
                world.tolerate(f"{outcome} for {one}")
            elif not world.has_faults:
                one.refuse(is_full=True)
        await world.pause(random)


async def _transact(world, random, session, producer, link=None, got=(), handlings=()):
    """Sends a batch, and accepts what `link` has got, in one transaction."""
    entry = world.begin_transaction(_TRANSACTION)
    entry.acknowledge(handlings)
    transaction = await Transaction.begin(session)
    for delivery in got:
        link.settle(delivery, transaction.accepted)
    sender = await session.sender(producer.address)
    batch = world.draw_batch(random, producer.route, producer.name, *producer.options)
    entry.send(batch)
    for one in batch:
        sender.transfer(producer.encoded(one), state=transaction.sending)
    # The node has taken back the deliveries of a link that it has ended.
    if random.random() < 0.15 or (link and link.ended):
        entry.aborted()
        await transaction.end(fail=True)
        return
    entry.committing()
    if (outcome := await transaction.end()) == p.ACCEPTED:
        entry.committed()
        world.facts["AMQP 1.0 transaction committed"] += 1
        world.facts["AMQP 1.0 transaction committed with inputs"] += bool(got)
        return
    if is_rolled_back := outcome.error.condition == Condition.TRANSACTION_ROLLBACK:
        entry.aborted()
    was_redriven = any(world.ledger.was_redriven(one.queue) for one in handlings)
    if not (is_rolled_back and (producer.route.may_refuse or was_redriven)):
        world.tolerate(f"{outcome} for {entry}")


async def consume(world, random, queue):
    with world.tolerating(Ended):
        async with _open_session(world, random) as session:
            try:
                await _receive(world, random, queue, session)
            except Ended as ended:
                if ended.error is None or "exclusive" not in ended.error.description:
                    raise
            # Otherwise, the connection breaks with whatever the consumer still holds.
            if random.random() < 0.8 and not session.ended:
                await session.end()
    world.interrupt(queue)


async def _receive(world, random, queue, session):
    style = _draw_style(world, random)
    name = world.name(_DESTINATION if style.uses_destinations else _NAME)
    address = f"queue://{queue.name}" if style.uses_destinations else address_of(queue.name)
    opened_at = taken_at = now()
    link = await session.receiver(address)
    credit = random.choice([1, 3, 20])
    drains = random.random() < 0.3
    ends_at = min(world.ends_at, now() + random.uniform(0.3, 2.5))
    while now() < ends_at:
        link.flow(credit, drain=drains)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await link.until(lambda: link.deliveries)
        got = await link.take(len(link.deliveries))
        values = [one.content for one in got]
        handlings = world.received(queue, name, values, asked_at=opened_at, buffered_since=taken_at)
        taken_at = now()
        if style.is_transacted and got:
            producer = _Producer(random.choice(world.layout.routes), style)
            await _transact(world, random, session, producer, link, got, handlings)
        else:
            await _settle(world, random, link, got, handlings)
        if link.ended:
            raise link.ended


async def _settle(world, random, link, got, handlings):
    await world.work_on(random, handlings, *_OUTCOMES)
    # A node returns the messages of a connection before it tells the client.
    _, port = link.client.socket.get_extra_info("peername")
    for delivery, one in zip(got, handlings, strict=True):
        if link.ended or port in world.evicted_ports:
            one.leased_until = one.received_at
        else:
            link.settle(delivery, _OUTCOMES[one.action])
