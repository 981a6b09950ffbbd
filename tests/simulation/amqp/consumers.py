"""Fills queues, and receives their messages on an AMQP channel."""

import asyncio

from node.protocols.amqp import methods as m
from tests.simulation.api.declared import Declared

QUIET_S = 0.5  # Whatever is going to be delivered arrives within this time.


async def fill(channel, queue, count, *, size=0, arguments=None, **flags):
    """Declares a queue with the messages 0 to count - 1."""
    await channel.declare(queue, arguments, **flags)
    for number in range(count):
        channel.publish(queue, b"%d" % number + b" " * size)
    assert await channel.count(queue) == count


def numbers(messages):
    return [int(message.body) for message in messages]


async def received(channel):
    await asyncio.sleep(QUIET_S)
    return await channel.take(len(channel.pending()))


async def qos(channel, count, *, is_global=False):
    await channel.call(m.BasicQos(prefetch_count=count, is_global=is_global))


async def work(channel, count, *, job_s=0.0):
    messages = []
    for _ in range(count):
        messages += await channel.take()
        await asyncio.sleep(job_s)
        channel.ack(messages[-1].delivery_tag)
    return messages


def buffered_bytes(cluster, node_id):
    return cluster.nodes[node_id].broker.counters.read_ahead_bytes_now


async def hurry(cluster, channel, node_id):
    """Works until the node has leased ahead, and returns the messages that it acknowledged."""
    messages = await work(channel, 1)
    while buffered_bytes(cluster, node_id) < 200:
        messages += await work(channel, 1, job_s=0.002)
    return messages


def queue_of(cluster):
    (queue,) = cluster.leader(Declared(cluster, "q").group_id).store.machine.queues
    return queue
