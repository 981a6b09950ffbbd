"""Plays transactions that acknowledge a message of `t`, publish to `out`, or do both.

Each pattern takes a Scene, and waits for the commit.
"""

import asyncio
from functools import partial
from itertools import count
from unittest.mock import patch

from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as amqp
from node.protocols.amqp10 import performatives as amqp10
from tests.simulation.amqp.consumers import fill, qos
from tests.simulation.amqp10.client import Transaction
from tests.simulation.amqp10.harness import Amqp10Cluster
from tests.simulation.coordinator.harness import (
    COMMIT,
    COMMITTED,
    Client,
    ack,
    records,
)
from tests.simulation.entries.harness import leading
from tests.simulation.openwire.client import JmsClient
from tests.simulation.shared.harness import lead_on
from tests.simulation.stomp.harness import StompCluster

_JOBS = 20


async def _queues(scene, *, groups=1, jobs=_JOBS):
    """Returns an AMQP channel that has declared both queues, and filled `t`."""
    channel = await scene.cluster.channel(scene.node_id)
    arguments = {"x-queue-type": "quorum"}
    with patch("node.store.metadata.shared.apply.SHARED_GROUPS", groups):
        await channel.declare("out", arguments, durable=True)
        await fill(channel, "t", jobs, arguments=arguments, durable=True)
    await scene.place("t", "out")
    return channel


async def _lead_coordinators_here(scene):
    """Gives the coordinators the node that leads the queues."""
    for group_id in scene.cluster.brokers()[0].catalog.transactions_topic().group_ids:
        await scene.cluster.until(partial(scene.cluster.leader, group_id), "leader")
        await lead_on(scene.cluster, group_id, leading(scene.cluster, "t")[0])


async def amqp_commit(scene, *, acknowledges, outputs, groups=1):
    channel = await _queues(scene, groups=groups)
    await qos(channel, 1)
    if acknowledges:
        await channel.consume("t")
    await channel.call(amqp.TxSelect())

    async def operation():
        if acknowledges:
            channel.ack((await channel.take())[0].delivery_tag)
        for _ in range(outputs):
            channel.publish("out", b"result")
        with scene.waiting():
            await channel.call(amqp.TxCommit())

    if groups > 1:
        await operation()
        await _lead_coordinators_here(scene)
    await scene.repeat(operation)


async def simultaneous_commits(scene, *, groups):
    """Eight workers commit at the same moment."""
    await _queues(scene, groups=groups, jobs=8 * _JOBS)
    workers = [await scene.cluster.channel(scene.node_id) for _ in range(8)]
    for worker in workers:
        await qos(worker, 1)
        await worker.consume("t")
        await worker.call(amqp.TxSelect())

    async def operation():
        for worker in workers:
            worker.ack((await worker.take())[0].delivery_tag)
            worker.publish("out", b"result")
        with scene.waiting():
            await asyncio.gather(*(worker.call(amqp.TxCommit()) for worker in workers))

    if groups > 1:
        await operation()
        await _lead_coordinators_here(scene)
    await scene.repeat(operation)


async def transacted_worker(scene):
    """Also waits for its next job, with a prefetch count of 1."""
    channel = await _queues(scene, jobs=600)
    await qos(channel, 1)
    await channel.consume("t")
    await channel.call(amqp.TxSelect())
    (message,) = await channel.take()

    async def operation():
        nonlocal message
        channel.ack(message.delivery_tag)
        channel.publish("out", b"result")
        with scene.waiting():
            await channel.call(amqp.TxCommit())
            (message,) = await channel.take()

    await scene.repeat(operation, warm_up=200, times=200, pause_s=0.001)


async def openwire_commit(scene):
    await _queues(scene)
    client = JmsClient("ID:host-1-1700000000000-1:1")
    client.attach(scene.cluster.nodes[scene.node_id].openwire, ("10.0.0.1", 1))
    await client.open(client_id="worker")
    consumer = await client.consume(openwire.WireQueue("t"))

    async def operation():
        transaction, _ = client.begin()
        consumer.ack(await consumer.take(1), transaction=transaction)
        client.tell(client.message(openwire.WireQueue("out"), "result", transaction=transaction))
        with scene.waiting():
            await client.commit(transaction)

    await scene.repeat(operation)


async def amqp10_commit(scene):
    await _queues(scene)
    client = await Amqp10Cluster.socket10(scene.cluster, scene.node_id).open()
    session = await client.session()
    receiver = await session.receiver("t", _JOBS)
    sender = await session.sender("out")

    async def operation():
        transaction = await Transaction.begin(session)
        receiver.settle((await receiver.take())[0], transaction.accepted)
        with scene.waiting():
            await sender.send("result", state=transaction.sending)
            assert await transaction.end() == amqp10.ACCEPTED

    await scene.repeat(operation)


async def stomp_commit(scene):
    await _queues(scene)
    client = StompCluster.socket(scene.cluster, scene.node_id)
    await client.open()
    await client.subscribe("/queue/t", "client-individual")

    async def operation():
        (message,) = await client.take()
        with scene.waiting():
            await client.call("BEGIN", transaction="x")
            await client.ack(message, transaction="x")
            await client.publish("/queue/out", b"result", transaction="x")
            await client.call("COMMIT", transaction="x")

    await scene.repeat(operation)


async def native_commit(scene):
    await _queues(scene)
    client = Client(scene.cluster, scene.node_id)
    receipts = []
    for _ in range(_JOBS):
        receipts += (await client.pull("t", "queue", max_records=1)).values()
    numbers = count(1)

    async def operation():
        step = {"acks": [ack(receipts.pop())], "number": next(numbers), "end": COMMIT}
        with scene.waiting():
            assert await client.run(records("out", b"result"), **step) == COMMITTED

    await operation()
    await _lead_coordinators_here(scene)
    await scene.repeat(operation)


_forward = partial(amqp_commit, acknowledges=True, outputs=1)
PATTERNS = {
    "AMQP: commit a publish": partial(amqp_commit, acknowledges=False, outputs=1),
    "AMQP: commit two publishes": partial(amqp_commit, acknowledges=False, outputs=2),
    "AMQP: commit an acknowledgement": partial(amqp_commit, acknowledges=True, outputs=0),
    "AMQP: commit a receive and a send": _forward,
    "AMQP: commit a receive and a send in two Raft groups": partial(_forward, groups=2),
    "AMQP 1.0: commit a receive and a send": amqp10_commit,
    "OpenWire: commit a receive and a send": openwire_commit,
    "STOMP: commit a receive and a send": stomp_commit,
    "gRPC: commit a receive and a send": native_commit,
    "AMQP: eight workers commit a receive and a send": partial(simultaneous_commits, groups=1),
    "AMQP: eight workers commit a receive and a send in two Raft groups": partial(
        simultaneous_commits, groups=2
    ),
    "Worker that commits each result": transacted_worker,
}
