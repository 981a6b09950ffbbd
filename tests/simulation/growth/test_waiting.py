"""Tests when a subscription's wait for the older partitions begins and ends, and how it shows."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.growth.harness import (
    KeyHistory,
    cancel,
    consume,
    create,
    grow,
    produce,
    subscribe,
)


def values(*numbers):
    return [Record(key=b"k", value=b"%d" % number) for number in numbers]


async def pull(cluster, request_id, topic="jobs", **fields):
    request = pb.PullRequest(
        topic=topic, subscription="s", request_id=request_id, max_records=1, **fields
    )
    return (await api_of(cluster).receive(request, ANYONE)).deliveries


async def settle(cluster, delivery, **outcome):
    settlement = pb.Settlement(receipts=delivery.receipts, **outcome)
    await api_of(cluster).settle(pb.AckRequest(settlements=[settlement]), ANYONE)


async def waits(cluster, partition, offset):
    request = admin.TraceRecordRequest(topic="jobs", partition=partition, offset=offset)
    (trace,) = (await api_of(cluster).admin.trace_record(request, ANYONE)).traces
    return " ".join(wait.message for wait in trace.subscriptions[0].deliveries[0].waits)


@pytest.mark.longer
@pytest.mark.parametrize(
    ("kind", "config"), [("STREAM", {}), ("QUEUE", {"ordered_by_key": True})], ids=str
)
@with_api
async def test_a_seek_by_time_into_a_compacted_partition_waits_and_the_trace_says_so(
    cluster, *, kind, config
):
    await create(cluster, 1, compaction=True)
    await produce(cluster, values(0))
    await grow(cluster, 2, allow_data_loss=True)
    await produce(cluster, values(1, 2), partition=1)
    await asyncio.sleep(12)
    await subscribe(cluster, "s", kind, **config)
    seek = admin.SeekRequest(
        topic="jobs", subscription="s", start={"time_ms": 1}, allow_data_loss=True
    )
    await api_of(cluster).admin.seek(seek, ANYONE)
    history, finishing = KeyHistory(), set()
    consumer = asyncio.ensure_future(
        consume(cluster, "s", history, may_finish=finishing.__contains__)
    )
    await asyncio.sleep(4)
    assert history.values == {b"k": [0]}
    assert "older partitions" in await waits(cluster, 1, 1)
    finishing.add(0)
    await cluster.until(lambda: len(history) == 2, "the added partition", within_s=5)
    assert history.values == {b"k": [0, 2]}
    await cancel(consumer)


@with_api(nodes=1)
async def test_pulls_that_do_not_wait_drain_an_ordered_queue(cluster):
    await create(cluster, 1)
    await subscribe(cluster, "s", "QUEUE", ordered_by_key=True)
    for partition in range(3):
        await grow(cluster, partition + 1)
        await produce(cluster, values(partition), partition=partition)
    for partition in range(3):
        (delivery,) = await pull(cluster, f"first {partition}")
        assert delivery.partition == partition
        assert not await pull(cluster, f"second {partition}")
        await settle(cluster, delivery, ack={})


@with_api(nodes=1)
async def test_a_trace_reports_no_wait_that_has_ended(cluster):
    await create(cluster, 1)
    await subscribe(cluster, "s", "QUEUE", ordered_by_key=True)
    await produce(cluster, values(0))
    await grow(cluster, 2)
    await produce(cluster, values(1), partition=1)
    assert "older partitions" in await waits(cluster, 1, 0)
    await asyncio.sleep(5)
    purge = admin.PurgeRequest(topic="jobs", subscription="s", partitions=[0])
    await api_of(cluster).admin.purge(purge, ANYONE)
    assert await waits(cluster, 1, 0) == "No consumer is connected or pulling."


@pytest.mark.longer
@with_api
async def test_a_stream_does_not_wait_for_redriven_dead_letters(cluster):
    api = api_of(cluster)
    await create(cluster, 1)
    await produce(cluster, values(0))
    await api.admin.create_topic(admin.CreateTopicRequest(name="source"), ANYONE)
    config = {"kind": "SUBSCRIPTION_KIND_QUEUE", "dead_letter_topic": "jobs"}
    request = admin.CreateSubscriptionRequest(topic="source", name="s", config=config)
    await api.admin.create_subscription(request, ANYONE)
    await produce(cluster, values(1), topic="source")
    (delivery,) = await pull(cluster, "1", "source", wait_ms=5_000)
    await settle(cluster, delivery, dead_letter={})
    await asyncio.sleep(2)
    await api.admin.redrive(admin.RedriveRequest(dead_letter_topic="jobs"), ANYONE)
    await asyncio.sleep(2)
    await grow(cluster, 2)
    await produce(cluster, values(2), partition=1)
    assert sorted(await stored(api, "jobs")) == [(0, 0), (1, 0)]
    await subscribe(cluster, "s", "STREAM")
    history = KeyHistory()
    consumer = asyncio.ensure_future(consume(cluster, "s", history))
    await cluster.until(lambda: len(history) == 2, "the added partition", within_s=15)
    assert history.values == {b"k": [0, 2]}
    await cancel(consumer)


@pytest.mark.longer
@with_api
async def test_statistics_include_added_partitions(cluster):
    await create(cluster, 1)
    await subscribe(cluster, "s", "QUEUE")
    await produce(cluster, values(0))
    await grow(cluster, 3)
    await produce(cluster, values(1, 2), partition=2)
    await asyncio.sleep(3)
    statistics = await api_of(cluster).admin.get_statistics(admin.GetStatisticsRequest(), ANYONE)
    (topic,) = statistics.topics
    assert (topic.partitions, topic.reported_partitions, topic.record_count) == (3, 3, 3)
    assert [one.backlog_records for one in statistics.subscriptions] == [3]
