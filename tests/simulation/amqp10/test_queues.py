"""Sends to and receives from named queues."""

from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp10.harness import with_amqp10


@with_amqp10(nodes=1)
async def test_thin(cluster):
    channel = await cluster.channel()
    await channel.declare("q", durable=True)
    session = await cluster.session()
    sender = await session.sender("/queues/q")
    bodies = [b"a", b"b", "text", [1, 2], b"x" * 300_000]
    for body in bodies:
        assert await sender.send(body, message_id="1") == p.ACCEPTED
    receiver = await session.receiver("/queues/q")
    taken = await receiver.drain(10)
    assert [one.body for one in taken] == bodies
    receiver.settle(taken[0], last=taken[2])
    await receiver.detach()
    await session.client.close()
    assert await channel.count("q") == 2
