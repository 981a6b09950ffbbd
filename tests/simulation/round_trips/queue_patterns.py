"""Plays what the consumers of a queue do besides acknowledging. Each pattern takes a Scene."""

import asyncio
from functools import partial

from node.protocols.amqp import methods as amqp
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import create
from tests.simulation.amqp.consumers import fill, qos
from tests.simulation.consume import reserve_harness
from tests.simulation.groups.harness import coordinator_for
from tests.simulation.round_trips.clients import PROTOCOLS

_QUORUM = {"x-queue-type": "quorum"}
_TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
_BACKLOG = 600
_FAST = {"warm_up": 200, "times": 200, "pause_s": 0.001}


async def _amqp_worker(scene, backlog=0, arguments=None):
    channel = await scene.cluster.channel(scene.node_id)
    await fill(channel, "t", backlog, arguments=_QUORUM | (arguments or {}), durable=True)
    await scene.place("t")
    await qos(channel, 1)
    return channel


async def _published(channel):
    channel.publish("t", b"job")
    (message,) = await channel.take()
    await asyncio.sleep(0.001)
    return message


async def requeue(scene):
    channel = await _amqp_worker(scene)
    await channel.consume("t")

    async def operation():
        message = await _published(channel)
        with scene.waiting():
            channel.send(amqp.BasicNack(delivery_tag=message.delivery_tag, requeue=True))
            (message,) = await channel.take()
        assert message.redelivered
        channel.ack(message.delivery_tag)

    await scene.repeat(operation)


async def dead_letter(scene, *, follows_ack=False):
    watcher = await scene.cluster.channel(scene.node_id)
    await watcher.declare("dead", _QUORUM, durable=True)
    channel = await _amqp_worker(scene, arguments=_TO_DEAD)
    await scene.place("dead")
    await watcher.consume("dead", no_ack=True)
    await qos(channel, 1 + follows_ack)
    await channel.consume("t")

    async def operation():
        message = await _published(channel)
        if follows_ack:  # The leader defers it, and the rejection has to wait for its answer.
            channel.ack((await _published(channel)).delivery_tag)
            await asyncio.sleep(0.001)
        with scene.waiting():
            channel.send(amqp.BasicReject(delivery_tag=message.delivery_tag, requeue=False))
            await watcher.take()

    await scene.repeat(operation)


async def confirmed_ack(protocol, scene):
    if protocol == "Kafka":
        scene.node_id = await coordinator_for(scene.cluster, "g")
    clients = PROTOCOLS[protocol](scene.cluster, scene.node_id)
    await clients.create()
    await scene.place("t")
    await clients.open()

    async def operation():
        with scene.waiting():
            await clients.send()
        await asyncio.sleep(0.011)
        with scene.waiting():
            message = await clients.receive()
        await asyncio.sleep(0.011)
        with scene.waiting():
            await clients.acknowledge(message)

    await scene.repeat(operation)
    await clients.close()


async def get_and_count(scene):
    channel = await _amqp_worker(scene, _BACKLOG)
    left = _BACKLOG

    async def operation():
        nonlocal left
        left -= 1
        with scene.waiting():
            channel.ack((await channel.get("t")).delivery_tag)
            assert await channel.count("t") == left

    await scene.repeat(operation, **_FAST)


async def worker(scene, arguments=None, *, requeues_every=0):
    """Drains a backlog with a prefetch count of 1."""
    channel = await _amqp_worker(scene, _BACKLOG, arguments)
    await channel.consume("t")
    (message,) = await channel.take()

    async def operation():
        nonlocal message
        number = int(message.body)
        is_requeued = requeues_every and number % requeues_every == 0 and not message.redelivered
        with scene.waiting():
            if is_requeued:
                channel.send(amqp.BasicNack(delivery_tag=message.delivery_tag, requeue=True))
            else:
                channel.ack(message.delivery_tag)
            (message,) = await channel.take()
        assert int(message.body) == (number if is_requeued else number + 1)

    await scene.repeat(operation, **_FAST)


async def native_worker(scene, config=None, *, releases_every=0):
    """Drains a backlog with a window of 1, and does not wait for the results of its settlements."""
    await create(scene.cluster, 1, "t", partitions=1)
    await reserve_harness.fill(scene.cluster, _BACKLOG, config)
    await scene.place("t")
    consumer = reserve_harness.Worker(scene.cluster, scene.node_id)

    async def operation():
        is_released = releases_every and consumer.done % releases_every == 0
        await consumer.work(1, **({"release": pb.Release()} if is_released else {}))
        with scene.waiting():
            await consumer.next_job()

    async with consumer:
        await scene.repeat(operation, **_FAST | {"pause_s": 0})


PATTERNS = {
    "AMQP: publish, requeue and receive again": requeue,
    "AMQP: publish, reject and receive the dead letter": dead_letter,
    "AMQP: acknowledge, then reject and receive the dead letter": partial(
        dead_letter, follows_ack=True
    ),
    "AMQP: get, acknowledge and read the depth": get_and_count,
    **{
        f"{protocol}: send, receive and acknowledge": partial(confirmed_ack, protocol)
        for protocol in PROTOCOLS
        if protocol != "AMQP"
    },
    "Worker": worker,
    "Worker that requeues one message in 20": partial(worker, requeues_every=20),
    "Worker under a length limit of 2,000": partial(worker, arguments={"x-max-length": 2_000}),
    "Worker on a full queue": partial(worker, arguments={"x-max-length": _BACKLOG}),
    "Worker under a limit of 1 MB": partial(worker, arguments={"x-max-length-bytes": 10**6}),
    "Worker as the single active consumer": partial(
        worker, arguments={"x-single-active-consumer": True}
    ),
    "Worker under a TTL of 900 ms": partial(worker, arguments={"x-message-ttl": 900}),
    "Native worker": native_worker,
    "Native worker that releases one message in 20": partial(native_worker, releases_every=20),
    "Native worker as the single active consumer": partial(
        native_worker, config={"single_active_consumer": True}
    ),
    "Native worker with tenants": partial(native_worker, config={"tenant_header": "tenant"}),
}
