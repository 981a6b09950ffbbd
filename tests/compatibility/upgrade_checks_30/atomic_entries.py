"""Transactions within a shared group commit once before, during and after the upgrade."""

import aio_pika

# There are more queues than shared groups, so some steps stay within one group.
QUEUES = [f"atomic-{number}" for number in range(7)]
STEPS = [(QUEUES[0], QUEUES[0])]
for other in QUEUES[1:]:
    STEPS += [(QUEUES[0], other), (other, QUEUES[0])]


async def _pass_around(node):
    """Moves the only message through all queues, and adds a byte to it in each transaction."""
    async with await aio_pika.connect(node.amqp_url) as connection:
        channel = await connection.channel(publisher_confirms=False)
        for source, target in STEPS:
            job = await (await channel.get_queue(source)).get(timeout=30)
            async with channel.transaction():
                await job.ack()
                await channel.default_exchange.publish(aio_pika.Message(job.body + b"x"), target)


async def check(cluster, client):
    async with await aio_pika.connect(cluster.nodes[1].amqp_url) as connection:
        channel = await connection.channel()
        for name in QUEUES:
            await channel.declare_queue(name, durable=True)
        await channel.default_exchange.publish(aio_pika.Message(b""), QUEUES[0])
    await _pass_around(cluster.nodes[1])
    yield
    await _pass_around(cluster.nodes[1])
    yield
    await _pass_around(cluster.nodes[3])
    ready = [(await client.routing.get_queue(name)).ready_messages for name in QUEUES]
    assert ready == [1] + [0] * (len(QUEUES) - 1)
    (job,) = await client.pull(QUEUES[0], "queue", 1, wait_ms=30_000)
    assert job.record.value == b"x" * 3 * len(STEPS)
