"""Tests that each setting of a policy works on the queues and consumers of every protocol."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.store.metadata.listing import topic_rows
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH, GetQueueRequest
from tests.simulation.amqp.client import closes
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import Declared
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import CREATORS, Queue
from tests.simulation.matrix.receivers import Amqp, Amqp10, Native, OpenWire, Redis, Sqs, Stomp
from tests.simulation.policies.harness import delete_policy, set_policy
from tests.tiers import tiered

TO_DEAD = {"dead_letter_exchange": "", "dead_letter_routing_key": "dead"}


async def unnamed(clients, name):
    """Creates a Redis group, which has no queue name."""
    await clients.redis.call("XGROUP", "CREATE", name, "work", "$", "MKSTREAM")
    return Queue("", name, "work")


async def each_kind(clients):
    return [await create(clients, f"q-{create.__name__}") for create in (*CREATORS, unnamed)]


async def send(clients, queues, *texts):
    for text in texts:
        for queue in queues:
            await senders.native(clients, queue, text)


async def contents(clients, queues):
    found = {}
    for queue in queues:
        async with (Native if queue.name else Redis)(clients, queue) as receiver:
            found[queue.topic] = await receiver.drain()
    return found


def all_have(queues, *texts):
    return {queue.topic: list(texts) for queue in queues}


@pytest.mark.exhaustive
@with_every_client
async def test_a_ttl_and_a_length_limit_reach_the_backlog_and_dead_letter_it(clients):
    queues, dead = await each_kind(clients), await creators.declared(clients, "dead")
    await send(clients, queues, "old")
    await asyncio.sleep(30)
    await send(clients, queues, "excess", "a", "b")
    await set_policy(clients.cluster, "^q-", message_ttl_ms=25_000, length_max=2, **TO_DEAD)
    await asyncio.sleep(1)
    assert await contents(clients, queues) == all_have(queues, "a", "b")
    letters = (await contents(clients, [dead]))["dead"]
    assert sorted(letters) == sorted(["excess", "old"] * len(queues))


@pytest.mark.longer
@with_every_client
async def test_new_queues_refuse_overflow_until_the_policy_is_deleted(clients):
    await set_policy(clients.cluster, length_max=1, overflow=QUEUE_OVERFLOW_REJECT_PUBLISH)
    queues = await each_kind(clients)
    for queue in queues:
        assert await Declared(clients.cluster, queue.topic).publish(b"a") == [True]
        assert await Declared(clients.cluster, queue.topic).publish(b"b") == ["QUOTA"]
    await delete_policy(clients.cluster)
    await send(clients, queues, "c")
    assert await contents(clients, queues) == all_have(queues, "a", "c")


@pytest.mark.exhaustive
@with_every_client
async def test_unused_queues_expire_and_those_with_consumers_stay(clients):
    queues, catalog = await each_kind(clients), clients.node.broker.catalog
    used = [await creators.sqs_standard(clients, name) for name in ("q-push", "q-poll")]
    group = await unnamed(clients, "q-read")
    await clients.stomp.subscribe("/queue/Consumer.q-all.VirtualTopic.>", id="wide")
    await set_policy(clients.cluster, "q-", idle_expiry_ms=5_000)
    async with Amqp(clients, used[0]):
        for _ in range(20):
            await asyncio.sleep(1)
            await Sqs(clients, used[1]).receive()
            await Redis(clients, group).receive()
    left = {rows.topic.name for rows in topic_rows(catalog) if rows.subscriptions}
    expected = {"ActiveMQ.DLQ", "q-poll", "q-push", "q-read"}
    assert {name.removeprefix("default/") for name in left if "q-all" not in name} == expected
    assert any("q-all" in name for name in left)
    # Only a topic that was created for its queue goes with it.
    topics = {queue.topic for queue in queues if catalog.topic_by_name(f"default/{queue.topic}")}
    assert topics == {"q-subscription", "q-redis", "q-kafka", "q-unnamed"}


@pytest.mark.longer
@pytest.mark.parametrize("kind", tiered([Native, Sqs, Amqp, Amqp10, Stomp, OpenWire], longer=5))
@with_every_client
async def test_a_stuck_consumer_loses_its_message_until_the_delivery_limit(clients, *, kind):
    create = creators.sqs_standard if kind is Sqs else creators.stomp
    queue, dead = await create(clients, "q"), await creators.declared(clients, "dead")
    await send(clients, [queue], "job")
    first = await kind(clients, queue).__aenter__()
    assert await first.receive() == ["job"]
    rules = {"ack_timeout_ms": 3_000, "delivery_limit": 1, "retry_delay_ms": 10_000}
    await set_policy(clients.cluster, "^q$", **rules, **TO_DEAD)
    # A lease keeps the deadline that it was given.
    await asyncio.sleep(30 if kind in (Native, Sqs) else 5)
    second = await kind(clients, queue).__aenter__()
    assert await second.receive() == []
    async with asyncio.timeout(11):  # The retry delay has jitter.
        while not (received := await second.receive()):
            continue
    assert received == ["job"]
    assert await contents(clients, [dead]) == {"dead": []}
    await asyncio.sleep(5)
    assert await contents(clients, [dead]) == {"dead": ["job"]}


@pytest.mark.longer
@with_every_client
async def test_the_consumer_timeout_of_a_queue_or_a_consumer_closes_its_channel(clients):
    await clients.amqp.declare("q", {"x-consumer-timeout": 2_000})
    await clients.amqp.declare("q")  # The argument is not compared.
    await send(clients, [Queue("q", "q")], "a", "b", "c")
    patient, stuck, polling = [await clients.cluster.channel() for _ in range(3)]
    await polling.get("q")
    for channel, arguments in ((patient, {"x-consumer-timeout": 60_000}), (stuck, {})):
        await channel.call(m.BasicQos(prefetch_count=1))
        await channel.consume("q", arguments=arguments)
    for channel in (stuck, polling):
        with closes("channel", 406, "timed out. Timeout value used: 2000 ms"):
            await channel.failure()
    for _ in range(3):
        await asyncio.sleep(30)
        patient.ack((await patient.take())[0].delivery_tag)
    assert await patient.count("q") == 0


@with_every_client
async def test_an_exclusive_queue_follows_its_policy(clients):
    channel, dead = await clients.cluster.channel(), await creators.declared(clients, "dead")
    await channel.declare("q", exclusive=True)
    for body in (b"excess", b"retried", b"expired"):
        channel.publish("q", body)
    assert await channel.count("q") == 3
    rules = {"length_max": 2, "message_ttl_ms": 9_000, "retry_delay_ms": 2_000}
    await set_policy(clients.cluster, "^q$", delivery_limit=1, **rules, **TO_DEAD)
    await asyncio.sleep(0.1)
    await channel.declare("q", exclusive=True)
    info = (await clients.api.queues.get_queue(GetQueueRequest(name="q"), ANYONE)).queue
    assert (info.policy_name, info.ready_messages) == ("rules", 2)
    for left in (1, 1):
        got = await channel.get("q")
        channel.send(m.BasicNack(delivery_tag=got.delivery_tag, requeue=True))
        assert (got.body, await channel.count("q")) == (b"retried", left)
        await asyncio.sleep(3)
    await asyncio.sleep(4)
    assert await contents(clients, [dead]) == {"dead": ["excess", "retried", "expired"]}
