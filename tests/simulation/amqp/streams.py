"""Declares, fills and consumes stream queues on a channel."""

import asyncio

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties, split_properties
from node.protocols.amqp.tables import decode_table, encode_fields


def arguments(**given):
    """`max_age="1h"` stands for the argument `x-max-age`."""
    return {f"x-{key.replace('_', '-')}": one for key, one in given.items() if one is not None}


async def declare(channel, queue="log", **given):
    return await channel.declare(queue, arguments(queue_type="stream", **given), durable=True)


def with_headers(**headers):
    return join_properties({BasicProperty.HEADERS: encode_fields(arguments(**headers))})


async def fill(channel, *bodies, key="log", exchange="", **headers):
    """Stores each message as a batch, through a channel with confirms."""
    for body in bodies:
        channel.publish(key, body, exchange=exchange, properties=with_headers(**headers))
        await channel.take(kind=m.BasicAck)


async def consume(channel, offset="first", queue="log", *, prefetch=1_000, **given):
    await channel.call(m.BasicQos(prefetch_count=prefetch))
    return await channel.consume(queue, arguments=arguments(stream_offset=offset, **given))


def headers_of(delivery):
    return decode_table(split_properties(delivery.properties)[BasicProperty.HEADERS])


def offset_of(delivery):
    return headers_of(delivery)["x-stream-offset"]


async def arrived(channel):
    """Returns the offsets and bodies that the channel has received a moment later."""
    await asyncio.sleep(0.5)
    return [(offset_of(one), one.body) for one in await channel.take(len(channel.pending()))]


async def read(cluster, offset="first", queue="log", **given):
    """Returns the bodies that a new consumer gets."""
    channel = await cluster.channel()
    await consume(channel, offset, queue, **given)
    found = await arrived(channel)
    await channel.client.close()
    return [body for _, body in found]
