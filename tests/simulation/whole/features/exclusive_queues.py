"""Binds an exclusive AMQP queue beside the replicated ones, as a subscriber does."""

import asyncio
from collections import Counter

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.features.amqp import open_channel
from tests.simulation.whole.ledger import now


async def operate(world, random):
    # A new binding of a consistent-hash exchange could take the route from its queue.
    routes = [route for route in world.layout.routes if route.exchange and not route.weights]
    if not routes or world.skips("exclusive_queues", random, 0.5):
        return
    route = random.choice(routes)
    await world.some_time(random, latest=0.4)
    with world.tolerating(ClosedByServer):
        async with open_channel(world, random) as channel:
            refuses = route.has_full_subscriber = random.random() < 0.3
            limit = {"x-max-length": 1, "x-overflow": "reject-publish"} if refuses else {}
            name = (await channel.declare("", limit, exclusive=True)).queue
            bind = m.QueueBind(queue=name, exchange=route.last_exchange, routing_key=route.key)
            await channel.call(bind)
            bound_at = now()
            world.acted_on("exclusive_queues", name, route.exchange)
            await world.some_time(random)
            if refuses:
                world.facts["exclusive queue that refuses"] += 1
            else:
                await _check(world, channel, name, route, bound_at)


async def _check(world, channel, name, route, bound_at):
    """While its connection lasts, the queue delivers each confirmed message once."""
    owed = [
        message
        for message in world.ledger.messages.values()
        if message.route is route and bound_at < message.sent_at and message.confirmed_at < now()
    ]
    asked_at = now()
    await channel.consume(name, no_ack=True)
    await asyncio.sleep(0.1)
    await channel.count(name)  # This raises if the queue has been lost with its node.
    counts = Counter(one.body for one in channel.pending())
    world.facts["delivered by an exclusive queue"] += counts.total()
    for message in owed:
        count, is_due = (
            counts[message.value],
            message.confirmed_at + message.delay_ms / 1000 < asked_at,
        )
        if count and now() < message.sent_at + message.delay_ms / 1000:
            world.violations.append(("exclusive queue", f"{message} arrived before it was due"))
        # Exclusive queues do not deduplicate, and clients repeat messages that have dedup ids.
        if (count == 0 and is_due and not message.ttl_ms) or (count > 1 and not message.dedup_id):
            world.violations.append(("exclusive queue", f"{message} arrived {count} times"))
