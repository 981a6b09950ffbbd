"""Tests that every automatic deletion happens when it is due, and loses no waiting dead letter."""

import asyncio
from contextlib import suppress

import pytest

from node.base.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import into, remnants
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.mqtt.device import queue_of
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.policies.harness import set_policy
from tests.simulation.policies.test_every_protocol import each_kind
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all

pytestmark = pytest.mark.longer

AT_LEAST_ONCE = {
    "overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH,
    "dead_letter_strategy": pb.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE,
}


def subscription_of(cluster, topic, name):
    catalog = cluster.nodes[1].broker.catalog
    found = catalog.topic_by_name(f"default/{topic}")
    return found and catalog.subscription_by_name(found.number, name)


async def assert_outlast(cluster, topic, name, letters):
    """The queue expires. Its letters survive a restart, and go to `dead` once that exists."""
    await asyncio.sleep(25)
    assert not subscription_of(cluster, topic, name)
    await restart_all(cluster)
    await asyncio.sleep(25)
    await assert_arrive(cluster, letters)


async def assert_arrive(cluster, letters):
    assert remnants(cluster)
    dead = await declared(cluster, "dead")
    await cluster.until(lambda: not remnants(cluster), "the end of the remnants")
    assert sorted(await dead.values()) == letters


@pytest.mark.parametrize("partitions", [1, 2])
@with_api(nodes=1)
async def test_a_declared_queue(cluster, *, partitions):
    config = {"message_ttl_ms": 0, **AT_LEAST_ONCE, **into("dead")}
    request = pb.DeclareQueueRequest(name="q", config=config, partitions=partitions)
    await api_of(cluster).queues.declare_queue(request, ANYONE)
    for value in numbers(5):
        await Declared(cluster, "q").publish(value, key=value)
    await set_policy(cluster, "^q$", idle_expiry_ms=5_000)
    await assert_outlast(cluster, "q", "queue", numbers(5))


@with_api(nodes=1)
async def test_a_plain_subscription(cluster):
    api = api_of(cluster)
    await api.admin.create_topic(admin.CreateTopicRequest(name="t"), ANYONE)
    config = {"kind": "SUBSCRIPTION_KIND_QUEUE", "dead_letter_topic": "dead"}
    config["idle_expiry_ms"] = 5_000
    request = admin.CreateSubscriptionRequest(topic="t", name="queue", config=config)
    await api.admin.create_subscription(request, ANYONE)
    queue = Declared(cluster, "t")
    await queue.publish(*numbers(5))
    await queue.settle(await queue.get(5), dead_letter={})
    await assert_outlast(cluster, "t", "queue", numbers(5))


@with_every_client
async def test_the_queues_of_every_protocol(clients):
    cluster = clients.cluster
    queues = await each_kind(clients)
    settings = {"message_ttl_ms": 0, "idle_expiry_ms": 5_000, **AT_LEAST_ONCE, **into("dead")}
    await set_policy(cluster, "^q-", **settings)
    for queue in queues:
        await Declared(cluster, queue.topic).publish(queue.topic.encode())
    await asyncio.sleep(25)
    assert not any(subscription_of(cluster, one.topic, one.subscription) for one in queues)
    await assert_arrive(cluster, sorted(one.topic.encode() for one in queues))


@with_redis(nodes=1)
async def test_a_redis_key(cluster):
    client = cluster.connect()
    await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    await set_policy(cluster, "^s$", message_ttl_ms=0, **AT_LEAST_ONCE, **into("dead"))
    await client.call("XADD", "s", "*", "f", "v")
    await client.call("EXPIRE", "s", 2)
    await asyncio.sleep(3)
    assert (await client.call("EXISTS", "s"), await client.call("KEYS", "*")) == (0, [])
    await client.call("XADD", "s", "*", "f", "w")
    assert (await client.call("XLEN", "s"), await client.call("TTL", "s")) == (1, -1)
    dead = await declared(cluster, "dead")
    await cluster.until(lambda: not remnants(cluster), "the end of the remnant")
    assert len(await dead.values()) == 1


@with_mqtt(nodes=1)
async def test_an_mqtt_session(cluster):
    await (await cluster.resume("device", session_expiry=5)).disconnect()
    session = queue_of(cluster, "device")
    topic = session.topic.removeprefix("default/")
    config = {"dead_letter_topic": "dead"}
    request = admin.AlterSubscriptionRequest(topic=topic, name="queue", config=config)
    await api_of(cluster).admin.alter_subscription(request, ANYONE)
    await set_policy(cluster, "^mqtt", length_max=0)
    await Declared(cluster, topic).publish(*numbers(5), subject="t")
    await assert_outlast(cluster, topic, "queue", numbers(5))


@pytest.mark.parametrize("clean_start", [False, True])
@with_mqtt(nodes=1)
async def test_an_mqtt_client_that_returns_gets_a_new_session(cluster, *, clean_start):
    await (await cluster.resume("device", session_expiry=5)).disconnect()
    topic = queue_of(cluster, "device").topic.removeprefix("default/")
    await set_policy(cluster, "^mqtt", length_max=0, **into("dead"))
    await Declared(cluster, topic).publish(*numbers(5), subject="t")
    await asyncio.sleep(1 if clean_start else 6)
    await cluster.connect("device", clean_start=clean_start)
    await assert_arrive(cluster, numbers(5))


@with_api(nodes=1)
async def test_a_steady_flow_of_waiting_letters_keeps_no_queue(cluster):
    queue = await declared(cluster, message_ttl_ms=0, idle_expiry_ms=1_000, **into("dead"))
    for value in numbers(400):
        if not await queue.exists():
            return
        with suppress(RequestRefused):
            await queue.publish(value)
        await asyncio.sleep(0.005)
    pytest.fail("the queue is still there")


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_a_steady_flow_of_letters_keeps_no_subscription(cluster):
    await declared(cluster, "dead")
    config = {"message_ttl_ms": 0, **into("dead")}
    request = pb.DeclareQueueRequest(name="q", config=config, partitions=2)
    await api_of(cluster).queues.declare_queue(request, ANYONE)
    await set_policy(cluster, "^q$", idle_expiry_ms=5_000)
    await asyncio.sleep(5)
    for value in numbers(500):
        if not subscription_of(cluster, "q", "queue"):
            return
        await Declared(cluster, "q").publish(value, key=value)
        await asyncio.sleep(0.005)
    pytest.fail("the queue is still there")


@pytest.mark.exhaustive
@with_amqp
async def test_the_letters_of_an_exclusive_queue_outlast_it(cluster):
    request = admin.CreateTopicRequest(name="dead", config={"replication_factor": 1})
    await api_of(cluster).admin.create_topic(request, ANYONE)
    dead = await declared(cluster, "dead")
    holder = dead.avoid_leader()
    await holder.crash()
    await asyncio.sleep(10)
    channel = await cluster.channel(dead.via)
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await channel.declare("q", route | {"x-max-length": 0, "x-expires": 1_000}, exclusive=True)
    for value in numbers(5):
        channel.publish("q", value)
    await asyncio.sleep(5)
    holder.start()
    await asyncio.sleep(15)
    assert await dead.values() == numbers(5)
