"""Tests that metrics, statistics and traces distinguish a delay queue from the loss of messages."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import AT_MOST_ONCE, REJECT, into
from tests.simulation.observability.test_replica_metrics import by_subscription


def counted(cluster):
    """Returns the dead letters that were plain and lost, and the discarded expired records."""
    for broker in cluster.brokers():
        for local in broker.replicas.led():
            local.store.count_deliveries()
    names = ("plain_dead_letters", "lost_dead_letters", "ttl_discarded_records")
    return [sum(getattr(broker.counters, name) for broker in cluster.brokers()) for name in names]


async def traced(cluster, topic):
    request = pb.TraceRecordRequest(topic=topic, partition=0, offset=0)
    response = await api_of(cluster).admin.trace_record(request, ANYONE)
    return response.traces[0].subscriptions[0].deliveries[0]


@with_api(nodes=1)
async def test_a_delay_queue_reports_no_trouble(cluster):
    work = await declared(cluster, "work")
    wait = await declared(cluster, "wait", message_ttl_ms=5_000, **into("work"))
    await wait.publish(*numbers(3))
    info = await wait.info()
    assert await by_subscription(cluster, "delay_seconds") == {info.subscription: 5}
    request = pb.GetStatisticsRequest(topics=[info.topic])
    (figures,) = (await api_of(cluster).admin.get_statistics(request, ANYONE)).subscriptions
    assert (figures.backlog_records, figures.delayed_records) == (3, 3)
    assert "dead-letter exchange" in (await traced(cluster, info.topic)).waits[0].message
    await asyncio.sleep(6)
    assert "dead-lettered on expiry" in (await traced(cluster, info.topic)).notes[0]
    assert await work.values() == numbers(3)
    assert counted(cluster) == [0, 0, 0]


@pytest.mark.longer
@with_api(nodes=1)
async def test_every_loss_is_counted(cluster):
    await declared(cluster, "full", length_max=0, **REJECT)
    lossy = {"a": {}, "b": {"dead_letter_exchange": "none"}, "c": into("none"), "d": into("full")}
    for name, config in lossy.items():
        queue = await declared(cluster, name, message_ttl_ms=100, **config, **AT_MOST_ONCE)
        await queue.publish(*numbers(2))
    short = await declared(cluster, "short", length_max=1, **AT_MOST_ONCE)
    await short.publish(*numbers(2))
    await short.settle(await short.get(), dead_letter={"reason": "rejected"})
    await asyncio.sleep(2)
    assert counted(cluster) == [1, 6, 2]
    settled = await traced(cluster, (await short.info()).topic)
    assert "dropped at the length limit" in settled.notes[0]
