"""Tests that periods of inactivity end although nodes restart and leaders change meanwhile."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import declared
from tests.simulation.clocks.harness import (
    DAY_MS,
    GRACE_S,
    HOUR_MS,
    move_clocks,
    restart,
    set_topic,
    store_of,
    with_clocks,
)
from tests.tiers import tiered


async def fail_over(queue):
    if len(queue.cluster.nodes) == 1:
        await restart(queue.cluster)
    else:
        node = queue.avoid_leader()
        await node.crash()
        await asyncio.sleep(1.5)
        node.start()


def exists(queue):
    return queue.cluster.nodes[queue.via].broker.catalog.topic_by_name("default/q") is not None


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([1, 3]))
@with_clocks
async def test_an_unused_queue_expires_although_no_leader_lasts_that_long(cluster, *, nodes):
    loop, queue = asyncio.get_running_loop(), await declared(cluster, idle_expiry_ms=20_000)
    began = loop.time()
    await asyncio.sleep(4)
    while exists(queue):
        assert loop.time() - began < 45
        await fail_over(queue)
        await asyncio.sleep(4)
    assert loop.time() - began >= 20


@pytest.mark.longer
@pytest.mark.parametrize("use", ["pull", "declare"])
@with_clocks
async def test_a_use_just_before_a_crash_restarts_the_idle_time(cluster, *, use):
    queue = await declared(cluster, idle_expiry_ms=20_000)
    await asyncio.sleep(15)
    await (queue.get() if use == "pull" else queue.declare(idle_expiry_ms=20_000))
    await restart(cluster)
    await asyncio.sleep(17)
    assert exists(queue)
    await cluster.until(lambda: not exists(queue), "expiry", within_s=5)


@with_clocks
async def test_regular_polls_of_an_expiring_queue_write_nothing(cluster):
    queue = await declared(cluster, idle_expiry_ms=DAY_MS)
    await asyncio.sleep(2)
    await queue.get()
    index = store_of(queue).machine.applied_index
    for _ in range(3):
        await asyncio.sleep(5)
        await queue.get()
    assert store_of(queue).machine.applied_index == index


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([1, 3]))
@with_clocks
async def test_a_dedup_window_ends_in_an_idle_partition(cluster, *, nodes):
    queue = await declared(cluster)
    await set_topic(queue, dedup_window_ms=15_000)
    await asyncio.sleep(2)
    await queue.publish(b"first", dedup_id="a")
    for _ in range(5):
        await asyncio.sleep(5)
        await fail_over(queue)
    await queue.publish(b"second", dedup_id="a")
    assert await queue.values() == [b"first", b"second"]


@pytest.mark.parametrize("outage", [{"down_s": 25}, {"move_ms": DAY_MS}])
@with_clocks
async def test_neither_downtime_nor_a_clock_jump_ends_a_dedup_window(cluster, *, outage):
    queue = await declared(cluster)
    await set_topic(queue, dedup_window_ms=15_000)
    await asyncio.sleep(2)
    await queue.publish(b"first", dedup_id="a")
    await restart(cluster, **outage)
    await restart(cluster)
    await queue.publish(b"repeat", dedup_id="a")
    assert await queue.values() == [b"first"]


@pytest.mark.longer
@with_clocks
async def test_a_long_lease_keeps_its_age_but_leaves_time_to_extend_it(cluster):
    queue = await declared(cluster)
    await queue.publish(b"job")
    await queue.settle(await queue.get(), extend={"lease_ms": 90_000})

    def left_ms():
        store = store_of(queue)
        (lease,) = (lease for one in store.machine.queues for lease in one.leases.values())
        return lease.expires_at_ms - store.stamp().log_time_ms

    await asyncio.sleep(21)
    await restart(cluster)
    assert 65_000 < left_ms() < 72_000
    await asyncio.sleep(21)
    await restart(cluster)
    assert 58_000 < left_ms() <= 60_000


async def idle_subscription(cluster, period_ms):
    """Creates a queue subscription that expires. Returns a function that tells if it exists."""
    queue = await declared(cluster)
    config = {"kind": "SUBSCRIPTION_KIND_QUEUE", "idle_expiry_ms": period_ms}
    request = admin.CreateSubscriptionRequest(topic="q", name="idle", config=config)
    await queue.api.admin.create_subscription(request, ANYONE)
    return lambda: cluster.brokers()[0].catalog.shared.counters.subscriptions == 2


@pytest.mark.longer
@with_clocks
async def test_a_queue_subscription_expires_although_no_leader_lasts_that_long(cluster):
    is_there = await idle_subscription(cluster, 30_000)
    for _ in range(2):
        await asyncio.sleep(13)
        assert is_there()
        await restart(cluster)
    await cluster.until(lambda: not is_there(), "expiry", within_s=15)


@pytest.mark.longer
@with_clocks
async def test_a_start_with_clocks_that_are_ahead_expires_no_subscription(cluster):
    is_there = await idle_subscription(cluster, HOUR_MS)
    await asyncio.sleep(3)
    await restart(cluster, move_ms=DAY_MS)
    await asyncio.sleep(20)
    move_clocks(cluster, -DAY_MS)
    await asyncio.sleep(GRACE_S)
    assert is_there()
