"""Publishes to a bound stream queue, whose consumers resume from their offsets on any node.

Each consumer gets what the topic holds, once and in order, which includes all confirmed messages.
"""

import asyncio
from functools import partial

from node.protocols.amqp import methods as m
from tests.simulation.amqp import streams
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.features.amqp import open_channel

_NAME = "stream-queue"
_EXCHANGE = "to-stream-queue"
_COLORS = ("red", "blue")


class _Consumer:
    def __init__(self, color):
        self.color = color  # of the messages that it wants, or None for all
        self.received = []

    async def visit(self, world, random, rounds):
        async with open_channel(world, random) as channel:
            offset = self.received[-1][0] + 1 if self.received else "first"
            prefetch = random.choice([2, 100])
            await streams.consume(
                channel, offset, _NAME, prefetch=prefetch, stream_filter=self.color
            )
            for _ in range(rounds):
                self.received += await streams.arrived(channel)
                channel.ack(0, multiple=True)

    async def run(self, world, random):
        while world.is_running:
            with world.tolerating(ClosedByServer):
                await self.visit(world, random, random.randint(1, 8))
            await world.pause(random)


async def operate(world, random):
    is_skipped = world.skips("stream_queues", random, 0.5) and world.focus != "stream_queues"
    if is_skipped or world.changes_site:
        return
    with world.tolerating(ClosedByServer):
        async with open_channel(world, random) as channel:
            await streams.declare(channel, _NAME)
            await channel.call(m.ExchangeDeclare(exchange=_EXCHANGE, type="fanout", durable=True))
            await channel.call(m.QueueBind(queue=_NAME, exchange=_EXCHANGE))
        confirmed = []
        consumers = [_Consumer(None), _Consumer(_COLORS[0])]
        world.after_traffic.append(partial(_check, world, random, confirmed, consumers))
        await asyncio.gather(
            _publish(world, random, confirmed),
            *(one.run(world, world.fork_random()) for one in consumers),
        )


async def _publish(world, random, confirmed):
    while world.is_running:
        with world.tolerating(ClosedByServer):
            async with open_channel(world, random) as channel:
                await channel.call(m.ConfirmSelect())
                color = random.choice(_COLORS)
                body = world.name(color).encode()
                properties = streams.with_headers(stream_filter_value=color)
                channel.publish("", body, exchange=_EXCHANGE, properties=properties)
                (answer,) = await channel.take(kind=(m.BasicAck, m.BasicNack))
                if isinstance(answer, m.BasicAck):
                    confirmed.append(body)
        await asyncio.sleep(random.uniform(0, 0.5))


async def _check(world, random, confirmed, consumers):
    async with world.client.reader(_NAME, follow=False) as reader:
        stored = [(one.offset, one.value) async for one in reader]
    if [body for _, body in stored if body in confirmed] != confirmed:
        world.violations.append(
            ("stream queue", f"{confirmed} were confirmed, but it has {stored}")
        )
    for consumer in consumers:
        owed = [one for one in stored if one[1].decode().startswith(consumer.color or "")]
        for _ in range(len(owed) + 10):
            if len(consumer.received) < len(owed):
                await consumer.visit(world, random, 2)
        world.facts["delivered by a stream queue"] += len(consumer.received)
        if consumer.received:
            world.acted_on("stream_queues", _NAME)
        if consumer.received != owed:
            world.violations.append(("stream queue", f"{consumer.received} arrived, not {owed}"))
