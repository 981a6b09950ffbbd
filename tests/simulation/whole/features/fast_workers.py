"""Sends bursts, and works them off fast enough with a window of 1 that leaders lease ahead."""

import asyncio

from quorumq.errors import LeaseLost, QuorumqError
from tests.simulation.whole.features.native_streams import send
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now

_BURST_MESSAGES = 40


async def produce(world, random, route):
    if route.exchange or route.may_refuse or random.random() < 0.6:
        return
    with world.tolerating(QuorumqError):
        producer = await world.client.producer(route.key, delivery_timeout_ms=10_000).start()
        try:
            batch = []
            for _ in range(_BURST_MESSAGES):
                world.new_message(route, "native burst", b"a", batch)
            await asyncio.gather(*(send(world, producer, message) for message in batch))
        finally:
            producer.abort()


async def consume(world, random, queue):
    name, opened_at, done = world.name("fast worker"), now(), []
    consumer = world.client.consumer(
        queue.name, SUBSCRIPTION, window_records=1, session_timeout_ms=5_000
    )
    with world.tolerating(QuorumqError):
        async with consumer:
            ends_at = min(world.ends_at, now() + random.uniform(0.3, 1.5))
            while now() < ends_at:
                taken_at = now()
                for record in await consumer.getmany(1, timeout_ms=300):
                    (one,) = world.received(
                        queue, name, [record.value], asked_at=opened_at, buffered_since=taken_at
                    )
                    await asyncio.sleep(0.005)
                    one.action, one.acted_at = "ack", now()
                    record.ack()
                    done.append((record, one))
            world.facts["worker fast enough for a reserve"] += len(done) >= 25
            for record, one in done:
                try:
                    await record.settled()
                except LeaseLost as error:
                    world.lost_lease(one, error)
                else:
                    one.confirm()
    world.interrupt(queue)
