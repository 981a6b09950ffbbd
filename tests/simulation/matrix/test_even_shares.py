"""Checks that consumers and queues get their shares by count, whichever node answers first."""

import asyncio
from collections import Counter

import pytest

from node.delivery.push.replicated import ReplicatedSource
from node.protocols.amqp import methods as m
from tests.simulation.amqp.consumers import fill, qos
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.harness import simulated
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.stomp.client import StompClient
from tests.tiers import tiered


class MixedCluster(AmqpCluster):
    protocols = ("amqp", "stomp", "mqtt")


with_cluster = simulated(kind=MixedCluster)


@pytest.mark.parametrize(
    ("node_ids", "bursts", "size", "spread_max"),
    tiered(
        [
            ((1, 2, 3, 1, 2, 3), [360], 10, 0),
            ((1, 2, 2, 2, 2, 3), [1200], 10, 0),
            ((1, 2, 3, 3, 3, 3), [7] * 12, 10, 4),
            ((1, 2, 3, 1, 2, 3), [1, 359], 9_000, 2),
        ],
        longer=3,
    ),
)
@with_cluster
async def test_idle_workers_get_equal_parts_of_a_burst(
    cluster, *, node_ids, bursts, size, spread_max
):
    publisher = await cluster.channel()
    await publisher.declare("jobs", durable=True)
    await publisher.call(m.TxSelect())
    workers = [await cluster.channel(node_id) for node_id in node_ids]
    for worker in workers:
        await qos(worker, 250)
        await worker.consume("jobs")
    for burst in bursts:
        await asyncio.sleep(0.1)
        for _ in range(burst):
            publisher.publish("jobs", bytes(size))
        await publisher.call(m.TxCommit())
    await asyncio.sleep(1)
    shares = [len(worker.pending()) for worker in workers]
    assert sum(shares) == sum(bursts)
    assert max(shares) - min(shares) <= spread_max, shares


@pytest.mark.parametrize(
    ("prefetch", "job_s"), tiered([(1, 0.02), (1, 0.2), (5, 0.02), (1, 0)], longer=2)
)
@with_cluster
async def test_queues_get_equal_parts_of_a_channel_prefetch(cluster, *, prefetch, job_s):
    channel = await cluster.channel()
    await qos(channel, prefetch, is_global=True)
    for queue in ("in memory", "a", "b", "c", "empty"):
        await fill(channel, queue, 0 if queue == "empty" else 40, exclusive=queue == "in memory")
        await channel.consume(queue)
    served = Counter()
    for _ in range(40):
        (message,) = await channel.take()
        served[message.routing_key] += 1
        await asyncio.sleep(job_s)
        channel.ack(message.delivery_tag)
    assert len(served) == 4
    assert min(served.values()) >= 8, served


@with_cluster
async def test_a_queue_that_reports_messages_in_vain_delays_others_once(cluster, *, monkeypatch):
    monkeypatch.setattr(ReplicatedSource, "has_ready", lambda _: True)
    channel = await cluster.channel()
    await qos(channel, 1, is_global=True)
    for queue, count in ("silent", 0), ("busy", 20):
        await fill(channel, queue, count)
        await channel.consume(queue)
    async with asyncio.timeout(1):
        for _ in range(20):
            (message,) = await channel.take()
            channel.ack(message.delivery_tag)


@with_cluster
async def test_the_queues_of_a_composite_destination_get_equal_parts(cluster):
    channel = await cluster.channel()
    for queue in "abcd":
        await fill(channel, queue, 24, durable=True)
    client = StompClient(cluster.nodes[1].stomp, cluster.new_peer())
    await client.open()
    await client.subscribe("/queue/a,b,c,d", "client-individual", activemq={"prefetchSize": 1})
    served = Counter()
    for _ in range(24):
        (message,) = await client.take(1)
        served[message.headers["destination"]] += 1
        await asyncio.sleep(0.2)
        await client.ack(message)
    assert list(served.values()) == [6] * 4


@with_cluster
async def test_an_mqtt_session_and_its_shares_get_equal_parts(cluster):
    worker = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer(), auto_ack=False)
    await worker.open("worker", receive_max=1, session_expiry=600)
    for topic_filter in ("a", "$share/g/b", "$share/g/c"):
        await worker.subscribe(topic_filter)
    publisher = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer())
    await publisher.open("publisher")
    for topic in "abc" * 18:
        await publisher.publish(topic)
    served = Counter()
    for _ in range(18):
        (message,) = await worker.take()
        served[message.topic] += 1
        await asyncio.sleep(0.02)
        worker.ack(message)
    assert min(served[topic] for topic in "abc") >= 5, served
