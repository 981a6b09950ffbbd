"""Checks what a pause stops, what it spares, and how it ends."""

import asyncio

import pytest

from quorumq.errors import NotFound
from tests.simulation.pauses.harness import connect, now, running, with_jobs
from tests.tiers import tiered


def wall_ms(jobs):
    return jobs.cluster.brokers()[0].cluster.time.now_ms()


async def is_listed(jobs, topic, name):
    try:
        await jobs.client.admin.describe_subscription(topic, name)
    except NotFound:
        return False
    return True


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("window", [1, 20])
@with_jobs
async def test_pauses_keep_the_order_and_use_no_attempt(jobs, *, seed, window):
    """With a window of 1, the leader has leased records ahead whenever a pause begins."""
    random = jobs.cluster.random
    total = 400 if window == 1 else 1_200
    await jobs.create(count_every_delivery=True, failed_attempts_max=2)
    await jobs.fill(total)
    async with running(jobs.consume(random.randint(1, 3), window)):
        await jobs.cluster.until(lambda: len(jobs.times) > 30, "deliveries")
        for turn in range(3):
            async with connect(jobs.cluster, random.randint(1, 3)) as operator:
                await operator.admin.alter_subscription("t", "q", paused=True)
                paused_at = now()
                await asyncio.sleep(1.5)
                assert jobs.times[-1] <= paused_at
                assert turn or len(jobs.times) < total
                (state,) = (await operator.admin.describe_subscription("t", "q")).partitions
                assert state.leased_records == 0
                await operator.admin.alter_subscription("t", "q", paused=False)
            await asyncio.sleep(random.uniform(0, 0.03))
        await jobs.cluster.until(lambda: len(jobs.times) >= total, "the rest")
    assert [(one.offset, one.delivery_count) for one in jobs.records] == [
        (offset, 1) for offset in range(total)
    ]


@with_jobs
async def test_publishing_settling_and_browsing_continue(jobs):
    await jobs.create()
    await jobs.fill(2)
    first, second = await jobs.client.pull("t", "q", 2)
    await jobs.alter(paused=True)
    await jobs.fill(1)
    await jobs.client.settle([first.receipt])
    await jobs.client.settle([second.receipt], "release")
    began = now()
    assert await jobs.client.pull("t", "q", 5) == []
    assert now() < began + 0.1
    assert len([one async for one in jobs.client.admin.browse_records("t", "q")]) == 2
    await jobs.alter(paused=False)
    assert len(await jobs.client.pull("t", "q", 5)) == 2


@pytest.mark.parametrize("event", tiered(["failover", "nothing", "restart"], longer=2))
@with_jobs
async def test_a_timed_pause_ends_by_itself(jobs, *, event):
    await jobs.create(2)
    await jobs.alter(paused_until_ms=wall_ms(jobs) + 8_000)
    ends_at = now() + 8
    await jobs.fill(3, 1)
    nodes = jobs.cluster.nodes
    victims = {"nothing": [], "failover": [jobs.leader_of(1)], "restart": list(nodes)}[event]
    for node_id in victims:
        await nodes[node_id].crash()
    for node_id in victims:
        nodes[node_id].start()
    await asyncio.sleep(4)
    async with running(jobs.consume(1, 1), jobs.pull(2, wait_ms=20_000)):
        await jobs.cluster.until(lambda: len(jobs.times) == 3, "deliveries")
    assert ends_at - 0.1 < jobs.times[0] <= jobs.times[-1] < ends_at + 0.5


@with_jobs
async def test_a_paused_subscription_does_not_expire(jobs):
    await jobs.create(2, idle_expiry_ms=5_000)
    await jobs.alter(paused_until_ms=wall_ms(jobs) + 25_000)
    await asyncio.sleep(27)
    assert await is_listed(jobs, "t", "q")
    await asyncio.sleep(15)
    assert not await is_listed(jobs, "t", "q")


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@pytest.mark.parametrize("is_timed", tiered([True, False], longer=1))
@with_jobs
async def test_a_paused_named_queue_does_not_expire(jobs, *, placement, is_timed):
    client = jobs.client
    catalog = jobs.cluster.brokers()[0].catalog
    await client.routing.declare_queue("n", idle_expiry_ms=4_000, placement=placement)
    pause = {"paused_until_ms": wall_ms(jobs) + 20_000} if is_timed else {"paused": True}
    await client.admin.alter_subscription("n", "queue", **pause)
    await asyncio.sleep(20)
    if not is_timed:
        await client.admin.alter_subscription("n", "queue", paused=False)
    await asyncio.sleep(2)
    assert catalog.topic_by_name("default/n")
    await jobs.cluster.until(lambda: not catalog.topic_by_name("default/n"), "expiry", within_s=10)


@with_jobs
async def test_the_credit_of_a_paused_queue_does_not_raise_its_length_limit(jobs):
    client = jobs.client
    await client.routing.declare_queue("n", length_max=2, overflow="reject-publish")
    async with client.consumer("n", "queue"):
        await client.admin.alter_subscription("n", "queue", paused=True)
        sent = await asyncio.gather(
            *(client.routing.publish("", b"job", routing_key="n") for _ in range(5)),
            return_exceptions=True,
        )
    assert sum(not isinstance(one, Exception) for one in sent) == 2


@with_jobs
async def test_a_dead_node_does_not_hold_up_a_pause(jobs):
    await jobs.create()
    await jobs.cluster.nodes[3].crash()
    await asyncio.sleep(3)
    began = now()
    await jobs.alter(paused=True)
    assert now() < began + 0.5
