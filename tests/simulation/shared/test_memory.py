"""Checks that an unloaded queue or stream leaves nothing in the memory of any node."""

import asyncio
import gc
from collections import Counter, deque
from types import FunctionType, ModuleType

import pytest

from node.api.mqtt.client import MqttClient
from node.delivery.queue import pauses, settings_in_force
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.log.produce import batcher_table
from node.messaging.live.model import LiveSubscription
from node.messaging.mqtt.owners.lease import Claim
from node.messaging.mqtt.sessions.session import PersistentSession
from node.messaging.queues.replicated import directory
from node.messaging.routing import router
from node.partition.machine import PartitionMachine
from node.protocols.amqp import methods as m
from node.protocols.redis import entry_adding
from node.store.metadata.topics.model import Topic
from node.store.replica import instance_cache
from node.store.replica.instance import InstanceStore
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import shared_replicas, until_parked

pytestmark = pytest.mark.exhaustive

COUNT = 24
CACHED = 8  # No cache may have more of them.


@pytest.fixture(autouse=True)
def small_caches(monkeypatch):
    monkeypatch.setattr(batcher_table, "_BATCHERS_PRUNED_MIN", 2)
    monkeypatch.setattr(batcher_table, "IDLE_BATCHERS_MAX", 1)
    monkeypatch.setattr(batcher_table, "IDENTITIES_MAX", 2)
    monkeypatch.setattr(directory, "CACHED_QUEUES_MAX", 2)
    monkeypatch.setattr(router, "CACHED_ITEMS_MAX", 12)
    monkeypatch.setattr(entry_adding, "_WRITERS_MAX", 2)
    monkeypatch.setattr(settings_in_force, "_CACHED_MAX", 2)
    monkeypatch.setattr(pauses, "_UNRESTRICTED_MAX", 2)


@pytest.fixture
def count_alive():
    """Counts the objects that the test has created, since earlier tests may have left some.

    Collection is off, because a node collects its old objects too rarely to rely on that.
    """
    kinds = InstanceStore, PartitionMachine, Dispatcher, QueueLeader

    def objects():
        return {id(one): one for one in gc.get_objects() if type(one) in kinds}

    gc.collect()
    gc.disable()
    earlier = objects()
    yield lambda: Counter(type(one).__name__ for n, one in objects().items() if n not in earlier)
    gc.enable()


async def assert_nothing_is_left(cluster, count_alive):
    await until_parked(cluster)
    await asyncio.sleep(70)  # Sessions and periodic tasks forget their partitions.
    for broker in cluster.brokers():
        for group in broker.cluster.groups():
            await broker.cluster.checkpoint(group, lambda: None)
    assert all(local.store.cache.loaded_count <= 1 for local in shared_replicas(cluster))
    alive = count_alive()
    stores = [local.store for broker in cluster.brokers() for local in broker.replicas.all()]
    alive["PartitionMachine"] -= sum(not isinstance(one, InstanceStore) for one in stores)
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


@with_amqp(nodes=2)
async def test_queues(cluster, *, count_alive):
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
    await assert_nothing_is_left(cluster, count_alive)


@with_redis(nodes=2)
async def test_streams(cluster, *, count_alive):
    client = cluster.connect(1)
    for key in (f"stream-{number}" for number in range(COUNT)):
        await client.call("XADD", key, "1-1", "f", "v")
        await client.call("EXPIRE", key, 3_600)
        await client.call("XGROUP", "CREATE", key, "g", "0")
        assert await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")
        assert await client.call("XACK", key, "g", "1-1") == 1
    client.close()  # A connected consumer keeps its stream loaded.
    await assert_nothing_is_left(cluster, count_alive)


def test_offline_mqtt_sessions(count_alive):
    async def scenario(cluster):
        for number in range(COUNT):
            client = await cluster.resume(f"device-{number}", 1 + number % 2)
            await client.subscribe(f"devices/{number}/#")
            await client.publish(f"devices/{number}/state", b"body", 1 + number % 2)
            await client.take()
            await client.disconnect()
        await (await cluster.connect("sender")).publish("devices/0/state")
        await assert_nothing_is_left(cluster, count_alive)
        assert not connected_objects() - earlier - Counter(dict.fromkeys(kinds, 3))

    def connected_objects():
        gc.collect()  # The parts of a connection refer to each other.
        return Counter(type(one) for one in gc.get_objects() if type(one) in kinds)

    kinds = MqttClient, PersistentSession, Claim, LiveSubscription
    earlier = connected_objects()
    with_mqtt.run(scenario, nodes=2)


def test_deleted_streams_do_not_wait_for_a_checkpoint(monkeypatch, count_alive):
    async def scenario(cluster):
        client = cluster.connect(1)
        for key in (f"stream-{number}" for number in range(COUNT)):
            await client.call("XADD", key, "*", "f", "v")
            await client.call("DEL", key)
        await asyncio.sleep(10)
        assert count_alive()["InstanceStore"] <= 4

    monkeypatch.setattr(instance_cache, "LOADS_PER_CHECKPOINT", 1_000)
    with_redis.run(scenario, nodes=1)
