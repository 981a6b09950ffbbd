"""Produces and consumes over the streams of the Python client."""

import asyncio

from quorumq import RecordOptions
from quorumq.errors import LeaseLost, QuorumqError
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import ALL_OPTIONS


async def produce(world, random, route):
    if route.exchange:
        return
    with world.tolerating(QuorumqError):
        producer = await world.client.producer(route.key, delivery_timeout_ms=10_000).start()
        try:
            for batch in world.batches(random, route, "native stream", *ALL_OPTIONS):
                await asyncio.gather(*(send(world, producer, message) for message in batch))
                if producer.closed or any(one.met_full_queue for one in batch):
                    return
                await world.pause(random)
        finally:
            producer.abort()


async def send(world, producer, message):
    options = RecordOptions(
        priority=message.priority, delay_ms=message.delay_ms or None, ttl_ms=message.ttl_ms or None
    )
    try:
        await producer.send_and_wait(
            message.value, key=message.key, dedup_id=message.dedup_id or None, options=options
        )
    except QuorumqError as error:
        world.failed(message, error)
    else:
        message.confirm()


async def consume(world, random, queue):
    name, opened_at = world.name("native stream"), now()
    consumer = world.client.consumer(
        queue.name, SUBSCRIPTION, window_records=random.choice([1, 3, 20]), session_timeout_ms=5_000
    )
    with world.tolerating(QuorumqError):
        async with consumer:
            ends_at, taken_at = min(world.ends_at, now() + random.uniform(0.3, 2.5)), now()
            while now() < ends_at:
                records = await consumer.getmany(100, timeout_ms=300)
                values = [record.value for record in records]
                handlings = world.received(
                    queue, name, values, asked_at=opened_at, buffered_since=taken_at
                )
                taken_at = now()
                if records:
                    await world.work_on(random, handlings, "ack", "reject", "retry", "release")
                    await _settle(world, random, records, handlings)
    world.interrupt(queue)


async def _settle(world, random, records, handlings):
    for record, one in zip(records, handlings, strict=True):
        if one.action == "retry":
            record.retry(delay_ms=random.choice([None, 300]))
        else:
            getattr(record, "dead_letter" if one.action == "reject" else one.action)()
    for record, one in zip(records, handlings, strict=True):
        try:
            await record.settled()
        except LeaseLost as error:
            world.lost_lease(one, error)
        else:
            one.confirm()
