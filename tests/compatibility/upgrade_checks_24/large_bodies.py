"""Queues keep large messages that were copied before the upgrade and are referred to after it."""

import aio_pika

QUEUES = [f"large-{number}" for number in range(8)]
BODIES = [letter * 1_100_000 for letter in (b"a", b"b", b"c")]


async def check(cluster, client):
    async def publish(body):
        async with await aio_pika.connect(cluster.nodes[1].amqp_url) as connection:
            channel = await connection.channel()
            exchange = await channel.declare_exchange("large", "fanout", durable=True)
            for name in QUEUES:
                queue = await channel.declare_queue(name, durable=True)
                await queue.bind(exchange)
            await exchange.publish(aio_pika.Message(body), "")

    await publish(BODIES[0])
    await publish(BODIES[1])
    yield
    await publish(BODIES[2])
    async with await aio_pika.connect(cluster.nodes[2].amqp_url) as connection:
        channel = await connection.channel()
        for name in QUEUES:
            queue = await channel.get_queue(name)
            assert [(await queue.get(no_ack=True, timeout=30)).body for _ in BODIES] == BODIES
