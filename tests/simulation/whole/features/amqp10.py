"""Publishes over AMQP 1.0, and consumes with standing credit or with drains."""

import asyncio
from contextlib import asynccontextmanager, suppress

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp10.client import Ended, address_of, message
from tests.simulation.whole.ledger import now

_OUTCOMES = {"ack": p.ACCEPTED, "reject": p.Rejected(), "retry": p.DELIVERY_FAILED}


@asynccontextmanager
async def _open_session(world, random):
    client = world.cluster.socket10((await world.some_node(random)).node_id)
    try:
        await client.open()
        yield await client.session(first_id=random.choice([0, p.UINT_MAX - 2]))
    finally:
        client.drop()


def _encoded(one):
    delay = {"x-delay": one.delay_ms} if one.delay_ms else {}
    header = Header(durable=True, priority=one.priority, ttl=one.ttl_ms or None)
    return message(one.value, header=header, application={"x-key": one.key.decode(), **delay})


async def produce(world, random, route):
    with world.tolerating(Ended):
        async with _open_session(world, random) as session:
            sender = await session.sender(address_of(route.key, route.exchange))
            delays = ["delay_ms"] * route.is_delayed
            for batch in world.batches(random, route, "AMQP 1.0", "priority", "ttl_ms", *delays):
                deliveries = [sender.transfer(_encoded(one)) for one in batch]
                for one, delivery in zip(batch, deliveries, strict=True):
                    if (outcome := await sender.outcome(delivery)) == p.ACCEPTED:
                        one.confirm()
                        world.facts["accepted over AMQP 1.0"] += 1
                    elif not route.may_refuse:
                        world.tolerate(f"{outcome} for {one}")
                    elif not world.has_faults:
                        one.refuse(is_full=True)
                await world.pause(random)


async def consume(world, random, queue):
    with world.tolerating(Ended):
        async with _open_session(world, random) as session:
            try:
                await _receive(world, random, queue, session)
            except Ended as ended:
                if ended.error is None or "exclusive use" not in ended.error.description:
                    raise
            # Otherwise, the connection breaks with whatever the consumer still holds.
            if random.random() < 0.8 and not session.ended:
                await session.end()
    world.interrupt(queue)


async def _receive(world, random, queue, session):
    name = world.name("AMQP 1.0")
    opened_at = taken_at = now()
    link = await session.receiver(address_of(queue.name))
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
        await world.work_on(random, handlings, *_OUTCOMES)
        # A node returns the messages of a connection before it tells the client.
        _, port = session.client.socket.get_extra_info("peername")
        for delivery, one in zip(got, handlings, strict=True):
            if link.ended or port in world.evicted_ports:
                one.leased_until = one.received_at
            else:
                link.settle(delivery, _OUTCOMES[one.action])
        if link.ended:
            raise link.ended
