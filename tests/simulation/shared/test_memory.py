"""Checks that an unloaded queue or stream leaves nothing in the memory of any node."""

import asyncio
import gc
from collections import Counter, deque
from types import FunctionType, ModuleType

import pytest

from node.delivery.queue.leader.dispatcher import Dispatcher
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.log.produce import publisher
from node.messaging.queues.replicated import directory
from node.messaging.routing import router
from node.partition.machine import PartitionMachine
from node.protocols.amqp import methods as m
from node.protocols.redis import entry_adding
from node.store.metadata.topics.model import Topic
from node.store.replica import shared_store
from node.store.replica.instance import InstanceStore
from tests.simulation.amqp.harness import simulate as simulate_amqp
from tests.simulation.redis.harness import simulate as simulate_redis
from tests.simulation.shared.harness import shared_replicas, until_parked

COUNT = 24
CACHED = 8  # No cache may have more of them.


@pytest.fixture(autouse=True)
def small_caches(monkeypatch):
    monkeypatch.setattr(publisher, "_BATCHERS_PRUNED_MIN", 2)
    monkeypatch.setattr(publisher, "IDLE_BATCHERS_MAX", 1)
    monkeypatch.setattr(publisher, "IDENTITIES_MAX", 2)
    monkeypatch.setattr(directory, "CACHED_QUEUES_MAX", 2)
    monkeypatch.setattr(router, "CACHED_ITEMS_MAX", 12)
    monkeypatch.setattr(entry_adding, "_WRITERS_MAX", 2)


@pytest.fixture(autouse=True)
def no_collection():
    """A node collects its old objects too rarely to rely on that."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


async def assert_nothing_is_left(cluster):
    await until_parked(cluster)
    await asyncio.sleep(70)  # Sessions and periodic tasks forget their partitions.
    for broker in cluster.brokers():
        for group in broker.cluster.groups():
            await broker.cluster.checkpoint(group, lambda: None)
    assert all(local.store.loaded_count <= 1 for local in shared_replicas(cluster))
    objects = gc.get_objects()
    kinds = InstanceStore, PartitionMachine, Dispatcher, QueueLeader
    alive = Counter(type(one).__name__ for one in objects if type(one) in kinds)
    alive["PartitionMachine"] -= len(shared_replicas(cluster))
    assert max(alive.values()) <= CACHED + 4, alive  # Each periodic task still has its last one.
    catalog, keys = cluster.brokers()[0].catalog, set()
    for rows in catalog.shared.rows():
        topic = rows.topic
        keys |= {*topic.group_ids, topic.topic_id, topic.name, topic.name.partition("/")[2]}
        keys |= {row.subscription_id for row in rows.subscriptions}
    assert holders(cluster, keys) == []


def holders(cluster, keys):
    """Returns a sample of each container that has many of the keys, or of their topics."""

    def is_key(item):
        if type(item) is tuple:
            return any(map(is_key, item))
        return (type(item) in (int, str) and item in keys) or type(item) is Topic

    found, seen, pending = [], {id(keys)}, [cluster]
    while pending:
        one = pending.pop()
        if id(one) in seen or isinstance(one, type | ModuleType):
            continue
        seen.add(id(one))
        if isinstance(one, FunctionType):
            pending += one.__closure__ or ()
            continue
        if isinstance(one, dict | set | list | deque) and sum(map(is_key, one)) > CACHED:
            found.append(repr(one)[:300])
        pending += gc.get_referents(one)
    return found


def test_queues():
    async def scenario(cluster):
        channels = [await cluster.channel(1), await cluster.channel(2)]
        for number in range(COUNT):
            name, channel = f"queue-{number}", channels[number % 2]
            await channel.declare(name, {"x-expires": 3_600_000} if number % 3 else None)
            for _ in range(2):
                channels[0].publish(name, b"body")
            await asyncio.sleep(0.05)
            channel.ack((await channel.get(name)).delivery_tag)
            if number % 4 < 2:
                tag = await channel.consume(name, no_ack=True)
                await channel.take()
                await channel.call(m.BasicCancel(consumer_tag=tag))
        await assert_nothing_is_left(cluster)

    simulate_amqp(scenario, nodes=2)


def test_streams():
    async def scenario(cluster):
        client = cluster.connect(1)
        for key in (f"stream-{number}" for number in range(COUNT)):
            await client.call("XADD", key, "1-1", "f", "v")
            await client.call("EXPIRE", key, 3_600)
            await client.call("XGROUP", "CREATE", key, "g", "0")
            assert await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")
            assert await client.call("XACK", key, "g", "1-1") == 1
        client.close()  # A connected consumer keeps its stream loaded.
        await assert_nothing_is_left(cluster)

    simulate_redis(scenario, nodes=2)


def test_deleted_streams_do_not_wait_for_a_checkpoint(monkeypatch):
    async def scenario(cluster):
        client = cluster.connect(1)
        for key in (f"stream-{number}" for number in range(COUNT)):
            await client.call("XADD", key, "*", "f", "v")
            await client.call("DEL", key)
        await asyncio.sleep(10)
        assert sum(type(one) is InstanceStore for one in gc.get_objects()) <= 4

    monkeypatch.setattr(shared_store, "LOADS_PER_CHECKPOINT", 1_000)
    simulate_redis(scenario, nodes=1)
