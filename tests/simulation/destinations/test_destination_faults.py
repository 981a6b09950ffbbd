"""Tests that clients which fail over lose nothing while nodes crash and are cut off."""

import asyncio
from collections import Counter

import pytest

from node.protocols.activemq.destinations.errors import DestinationError
from tests.simulation.destinations.harness import with_destinations

TOPIC = "topic://VirtualTopic.a"
COUNT = 60


async def failing_over(cluster, connection_id, work):
    """Runs `work` on one node after the other until it completes, as a `failover:` URL does."""
    while True:
        node = cluster.random.choice(
            [one for one in cluster.nodes.values() if one.tasks is not None]
        )
        jms, tasks = cluster.jms(node.node_id, connection_id=connection_id), node.tasks

        async def attempt(jms=jms):
            try:
                await jms.client.claim_client_id(connection_id)
                await work(jms)
            except DestinationError:
                return False
            finally:
                await jms.client.close()
            return True

        task = tasks.start(attempt(), name="client")  # It ends with its node.
        await asyncio.wait([task])
        if not task.cancelled() and task.result():
            return
        await asyncio.sleep(0.2)


async def disturb(cluster):
    for _ in range(4):
        await asyncio.sleep(cluster.random.uniform(0.5, 4))
        node = cluster.random.choice(list(cluster.nodes.values()))
        if cluster.random.random() < 0.5:
            await node.crash()
            await asyncio.sleep(cluster.random.uniform(0, 12))
            node.start()
        else:
            cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(cluster.random.uniform(0, 12))
            cluster.network.heal()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 5))
@with_destinations(nodes=3)
async def test_each_message_is_stored_once_and_moved_once(cluster, *, seed):
    sources = {"jobs": "", "Consumer.A.VirtualTopic.a": "", "topic://VirtualTopic.*": "d"}
    unsent, is_over = list(range(COUNT)), asyncio.Event()

    async def produce(jms):
        while unsent:
            fields = {"message_id": f"ID:p:{unsent[0]}", "group_id": f"g{unsent[0] % 3}"}
            await jms.send(f"jobs,{TOPIC}", str(unsent[0]), may_be_repeated=True, **fields)
            del unsent[0]
            await asyncio.sleep(0.4)

    async def move(name, jms):
        consumer = await jms.subscribe(name, durable_name=sources[name], prefetch=5)
        while not is_over.is_set():
            if consumer.error or jms.lost:
                raise consumer.error or jms.lost[0]
            while consumer.received:
                message, tag, _ = consumer.received.pop(0)
                jms.client.begin(1)
                consumer.subscription.settle(tag, transaction=1)
                await jms.send("results", f"{name} {message.body.decode()}", transaction=1)
                await jms.client.commit(1)
            await asyncio.sleep(0.1)

    for number, (name, durable_name) in enumerate(sources.items()):
        jms = await cluster.named(f"mover {number}")
        await jms.subscribe(name, durable_name=durable_name)
        await jms.client.close()
    movers = [
        asyncio.create_task(failing_over(cluster, f"mover {n}", lambda j, s=name: move(s, j)))
        for n, name in enumerate(sources)
    ]
    await asyncio.gather(failing_over(cluster, "producer", produce), disturb(cluster))
    await cluster.until(lambda: cluster.nodes[1].tasks is not None, "the restart")
    results = await cluster.jms().subscribe("results")
    await cluster.until(lambda: len(results.received) >= 3 * COUNT, "all results", within_s=300)
    await asyncio.sleep(15)  # A second delivery would come by now.
    is_over.set()
    await asyncio.gather(*movers)
    expected = Counter(f"{name} {number}".encode() for name in sources for number in range(COUNT))
    assert Counter(one.message.body for one in results.received) == expected
