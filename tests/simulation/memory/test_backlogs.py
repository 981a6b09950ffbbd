"""A backlog with a TTL takes few rows, and no backlog grows at the memory limit."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.conformance.delivery_backends import with_client
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import bodies as bodies_in


@pytest.mark.exhaustive
@with_amqp(nodes=1)
async def test_slow_arrivals_share_rows_and_become_dead_letters_in_order(cluster):
    channel = await cluster.channel()
    await channel.declare("expired")
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "expired"}
    await channel.declare("q", {"x-message-ttl": 99_500, **target})
    bodies = [b"%d" % number for number in range(40)]
    for body in bodies:
        channel.publish("q", body)
        await asyncio.sleep(1)
    instances = cluster.nodes[1].broker.replicas.instances.values()
    assert sum(queue.row_count for one in instances for queue in one.store.machine.queues) in (1, 2)
    await asyncio.sleep(79)
    assert (await channel.count("expired"), await channel.count("q")) == (20, 20)
    await asyncio.sleep(20)
    assert [(await channel.get("expired", no_ack=True)).body for _ in bodies] == bodies


@pytest.mark.longer
@with_client(nodes=1)
async def test_native_producers_wait_at_the_memory_limit(cluster, client):
    await client.admin.create_topic("t", partitions=1)
    services = cluster.nodes[1].services
    services.block_publishers(True)

    async def stream():
        async with client.producer("t") as producer:
            await producer.send(b"streamed")

    async def stored():
        return sorted([record.value async for record in client.reader("t", follow=False)])

    sending = asyncio.gather(stream(), client.send("t", b"unary"))
    await asyncio.sleep(3)
    assert await stored() == []
    assert services.unadmitted_bytes > 0
    services.block_publishers(False)
    await sending
    assert await stored() == [b"streamed", b"unary"]
    assert services.unadmitted_bytes == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("queues", [1, 30])
@with_amqp
async def test_publishers_on_other_nodes_wait_for_a_leader_at_its_limit(cluster, *, queues):
    channel = await cluster.channel()
    await channel.declare("0")
    await channel.count("0")
    (leader,) = (
        node
        for node in cluster.nodes.values()
        if any(one.group.is_leader for one in node.broker.replicas.instances.values())
    )
    for name in map(str, range(queues)):
        await channel.declare(name)
        await channel.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    publisher = await cluster.channel(leader.node_id % 3 + 1)
    leader.services.block_publishers(True)
    sent = [b"%d" % number for number in range(5)]
    for body in sent:
        publisher.publish("", body, exchange="amq.fanout")
        await asyncio.sleep(0.1)
    await asyncio.sleep(3)
    assert await channel.count("0") == 0
    await publisher.client.control.take(1, m.ConnectionBlocked)
    leader.services.block_publishers(False)
    await publisher.close()
    assert await bodies_in(cluster, "0") == sent
