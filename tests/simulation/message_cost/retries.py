"""Describes AMQP workers that fail every message, as the benchmark's patterns do. They have a
prefetch count of 1, and are connected to the queue's leader. `measure` ignores its `protocol`."""

import asyncio
from dataclasses import dataclass

from node.protocols.amqp import methods as amqp
from tests.simulation.amqp.consumers import fill, qos
from tests.simulation.message_cost.clients import QueueClients
from tests.simulation.message_cost.meter import cost_of

_QUORUM = {"x-queue-type": "quorum"}
_TO_DEAD = {
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "dead",
    "x-dead-letter-strategy": "at-least-once",
    "x-overflow": "reject-publish",
}


@dataclass(frozen=True)
class Requeues:
    """Each worker requeues a message, and waits for the next delivery."""

    workers: int
    messages: int

    async def measure(self, cluster, protocol=None):
        node_id = await _filled(cluster, self.workers, {"x-delivery-limit": -1})

        async def requeue(channel):
            (message,) = await channel.take()
            channel.send(amqp.BasicNack(delivery_tag=message.delivery_tag, requeue=True))

        return await _cost_of_workers(cluster, node_id, self, requeue)


@dataclass(frozen=True)
class DeadLetters:
    """Each worker rejects a message of a backlog, and then acknowledges a dead letter. The two
    queues are in different Raft groups."""

    workers: int
    messages: int

    async def measure(self, cluster, protocol=None):
        await QueueClients(cluster, "dead").create()
        node_id = await _filled(cluster, 3 * self.messages, _TO_DEAD)
        letters = await cluster.channel(node_id)
        await qos(letters, 100)
        await letters.consume("dead")
        one_at_a_time = asyncio.Lock()

        async def reject(channel):
            (message,) = await channel.take()
            channel.send(amqp.BasicReject(delivery_tag=message.delivery_tag, requeue=False))
            async with one_at_a_time:
                (letter,) = await letters.take()
            letters.ack(letter.delivery_tag)

        return await _cost_of_workers(cluster, node_id, self, reject)


async def _filled(cluster, messages, arguments):
    """Creates the workers' queue, and returns the id of its leader."""
    cluster.clients.latency_s = lambda _endpoint: 0.0001
    channel = await cluster.channel()
    await fill(channel, "jobs", messages, arguments=_QUORUM | arguments, durable=True)
    return await QueueClients(cluster, "jobs").leader_id()


async def _cost_of_workers(cluster, node_id, shape, operation):
    channels = [await cluster.channel(node_id) for _ in range(shape.workers)]
    for channel in channels:
        await qos(channel, 1)
        await channel.consume("jobs")

    async def work(channel):
        for _ in range(shape.messages // shape.workers):
            await operation(channel)

    async def play():
        await asyncio.gather(*map(work, channels))

    await play()
    return await cost_of(cluster, play(), messages=shape.messages)
