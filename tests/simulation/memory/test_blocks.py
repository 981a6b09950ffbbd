"""Checks that a block at the memory limit is reported, and ends with its cause."""

import asyncio
import gc
from contextlib import asynccontextmanager

import pytest

from node.api.context import RequestContext
from node.cli.nodes.cluster import problems_of
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.partition.queues.queue import Queue
from node.protocols.amqp import methods as m
from node.server.memory_watch import MemoryWatch
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.harness import simulated
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import Clients, with_every_client
from tests.simulation.matrix.receivers import RECEIVERS
from tests.simulation.matrix.test_slow_uploads import connect
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.whole.environment import WholeCluster
from tests.tiers import tiered

LIMIT = 240 << 20


class SmallCluster(WholeCluster):
    def __init__(self, random, *, nodes):
        super().__init__(random, nodes=nodes)
        self.settings = {**self.settings, "memory_limit": LIMIT}


small_node = simulated(kind=SmallCluster, nodes=1)


@asynccontextmanager
async def blocked(cluster):
    """Blocks the node until the block ends. Then only its waiting messages keep it above 90%."""
    node = cluster.nodes[1]
    node_input = node.amqp.node.input
    share = 0.96

    def measure():
        return int(share * LIMIT) + node_input.held_bytes + node.services.unadmitted_bytes

    watch = MemoryWatch(
        node.broker.counters,
        LIMIT,
        node_input,
        node.services,
        measure=measure,
        release=node.services.empty_caches,
        set_heap_scarce=lambda _: None,
    )
    watching = asyncio.create_task(watch.run())
    await asyncio.sleep(0)
    yield
    share = 0.8999
    assert measure() > 0.9 * LIMIT
    await asyncio.sleep(2)
    watching.cancel()
    await asyncio.wait([watching])


async def problems(cluster):
    api = cluster.nodes[1].services.api
    return problems_of(await api.admin.get_cluster(admin.GetClusterRequest(), RequestContext()))


@pytest.mark.parametrize(
    "protocol", tiered(["amqp", "amqp10", "stomp", "openwire", "mqtt", "kafka", "redis"], longer=6)
)
@small_node
async def test_waiting_messages_do_not_prolong_a_block(cluster, *, protocol):
    clients = Clients(cluster)
    queue = await creators.declared(clients, "uploads")
    if protocol == "mqtt":
        subscriber = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer())
        await subscriber.open("device", clean_start=False, session_expiry=600)
        await subscriber.subscribe("uploads")
        await subscriber.disconnect()
    sites = [await connect(cluster, protocol, queue) for _ in range(6)]
    async with blocked(cluster):
        uploads = asyncio.gather(*(send("x" * 900_000) for _, send in sites))
        await asyncio.sleep(2)
        assert not uploads.done()
        assert "is at its memory_limit and blocks publishers" in (await problems(cluster))[0]
    await uploads
    assert "is near its memory_limit and slows publishers" in (await problems(cluster))[0]


@pytest.mark.longer
@small_node
async def test_a_transaction_that_waits_to_commit_does_not_prolong_a_block(cluster):
    channel = await cluster.channel()
    await channel.declare("q")
    await channel.call(m.TxSelect())
    channel.publish("q", bytes(100_000))
    await channel.count("q")
    async with blocked(cluster):
        commit = asyncio.create_task(channel.call(m.TxCommit()))
        await asyncio.sleep(2)
        assert not commit.done()
    await commit
    assert await channel.count("q") == 1


async def deleted(clients):
    queue = await creators.amqp_quorum(clients, "q")
    return queue, lambda: clients.amqp.call(m.QueueDelete(queue="q"))


async def deleted_key(clients):
    return await creators.redis(clients, "q"), lambda: clients.redis.call("DEL", "q")


async def expired_key(clients):
    return await creators.redis(clients, "q"), lambda: clients.redis.call("EXPIRE", "q", 1)


async def deleted_topic(clients):
    request = admin.DeleteTopicRequest(name="q")
    queue = await creators.subscription(clients, "q")
    return queue, lambda: clients.api.admin.delete_topic(request, RequestContext())


@pytest.mark.longer
@pytest.mark.parametrize("create", [deleted, deleted_key, expired_key, deleted_topic])
@with_every_client
async def test_a_deleted_backlog_leaves_the_memory_without_further_traffic(clients, *, create):
    """Collection is off, because an idle node does not collect its old objects."""

    def objects():
        return {id(one): one for one in gc.get_objects() if type(one) in (Queue, Dispatcher)}

    def is_of_topic(one):
        if type(one) is Queue:
            return one.subscription_id in subscription_ids
        return one.local.topic == topic.number

    def alive():
        return [one for key, one in objects().items() if key not in earlier and is_of_topic(one)]

    earlier = objects()  # Other tests may have left these.
    queue, remove = await create(clients)
    for send in senders.SENDERS:
        await send(clients, queue, "text")
    for kind in RECEIVERS:
        async with kind(clients, queue, window=1) as receiver:
            await receiver.receive()
    await asyncio.sleep(10)
    catalog = clients.node.broker.catalog
    topic = catalog.topic_by_name("default/q")
    rows = catalog.subscriptions_of(topic.number)
    subscription_ids = {row.subscription_id for row in rows}
    assert alive()
    await remove()
    await asyncio.sleep(10)
    assert alive() == []
