"""Checks that a polled queue is reported as such, and that browsing begins where it is asked to."""

import asyncio

import pytest

import quorumq
from node.server.observability.replica_metrics import replica_metrics
from tests.simulation.admin.monitoring_harness import shop
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import declared


async def polled(shop):
    """Returns the topics of the polled queues, on which statistics and metrics must agree."""
    await asyncio.sleep(2)
    statistics = await shop.admin.get_statistics()
    topics = sorted(one.topic for one in statistics.subscriptions if one.polled_partitions)
    families = [
        family
        for broker in shop.cluster.brokers()
        for family in await replica_metrics(
            broker.cluster, broker.catalog, broker.router.consumed()
        )
        if family.name == "quorumq_subscription_polled"
    ]
    assert sorted(one.labels["topic"] for family in families for one in family.samples) == topics
    return topics


@pytest.mark.exhaustive
@shop
async def test_a_queue_is_polled_for_five_minutes_after_a_pull_or_a_basic_get(shop):
    pulled, got, watched = [await declared(shop.cluster, n) for n in ("pulled", "got", "watched")]
    assert await polled(shop) == []
    assert await pulled.get() == []
    owner = got.api.queues.new_owner(lambda _: None)
    await got.api.consuming.take(await got.api.queues.open("got", ANYONE, owner), ANYONE)
    await watched.info(renew=True)
    assert await polled(shop) == ["default/got", "default/pulled"]
    await asyncio.sleep(300)
    assert await polled(shop) == []


@pytest.mark.longer
@shop(partitions=2)
async def test_browsing_begins_at_an_offset_or_a_time_in_each_partition(shop):
    await shop.queue()
    for _ in range(2):
        for partition in (0, 1):
            await shop.send(b"a", b"b", partition=partition)
        await asyncio.sleep(10)
    between = quorumq.Time((await shop.admin.get_record("jobs", 0, 0)).append_time_ms + 5_000)

    async def places(start):
        records = shop.admin.browse_records("jobs", "q", start=start)
        return [(one.partition, one.offset) async for one in records]

    assert await places(between) == [(0, 2), (0, 3), (1, 2), (1, 3)]
    assert await places(3) == [(0, 3), (1, 3)]
    assert await places(99) == await places("latest") == []
