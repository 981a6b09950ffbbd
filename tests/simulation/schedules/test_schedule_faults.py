"""Checks that each occurrence is stored once, despite failures, outages and clock jumps."""

import asyncio
from unittest.mock import patch

import pytest

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.schedules.service import ScheduleService
from node.partition.coordinator import rows
from node.store.metadata.objects.model import SCHEDULE_KIND
from tests.simulation.coordinator.harness import machines
from tests.simulation.schedules.harness import (
    finished,
    listed,
    numbers,
    read,
    timing_node,
    with_schedules,
)

DAY = 86_400_000


async def unavailable(*_):
    raise RequestRefused("NO_LEADER", "the test withholds the controller")


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 12))
@with_schedules(nodes=3)
async def test_failovers_and_added_partitions_repeat_and_lose_nothing(cluster, client, *, seed):
    random = cluster.random
    await client.admin.create_topic("t", partitions=1, dedup_window_count=1)
    for name, key in ("plain", None), ("keyed", b"k"):
        await client.schedules.create_schedule(
            b"", topic="t", schedule_id=name, key=key, period_ms=200, repeat=79
        )
    for turn in range(4):
        await asyncio.sleep(1)
        node = await timing_node(cluster)
        # The failure falls into a round: its transaction takes a few milliseconds.
        await asyncio.sleep(_until_due_s(node) + random.uniform(0, 0.03))
        if random.random() < 0.6:
            await node.crash()
            await asyncio.sleep(random.uniform(0.1, 2))
            node.start()
        else:
            cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(random.uniform(1, 3))
            cluster.network.heal()
        if turn == 1:
            await client.admin.alter_topic("t", partitions=3)
    await finished(client)
    for name in ("plain", "keyed"):
        assert await numbers(client, "t", name) == list(range(1, 81))


def _until_due_s(node):
    now_ms = node.broker.cluster.time.now_ms()
    rows = node.broker.catalog.objects_of(SCHEDULE_KIND)
    return min(((row.created_at_ms - now_ms) % 200 for row in rows), default=0) / 1000


@pytest.mark.exhaustive
@with_schedules
async def test_a_commit_is_remembered_for_longer_than_a_session(cluster, client):
    """The occurrence is stored, but the catalog cannot be told for a long time."""
    await client.admin.create_topic("t")
    with patch.object(rows, "SESSION_IDLE_MS", 1_000):
        with patch.object(ScheduleService, "update", unavailable):
            await client.schedules.create_schedule(b"", topic="t", period_ms=100, repeat=2)
            await asyncio.sleep(90)
            await cluster.nodes[1].crash()
            cluster.nodes[1].start()
            assert await numbers(client, "t") == [1]
        await finished(client)
        assert await numbers(client, "t") == [1, 2, 3]
        await client.schedules.cancel_schedule(
            (await read(client, "t"))[0].header_map["schedule-id"]
        )
        await cluster.until(
            lambda: not any(one.coordinator.row_count for one in machines(cluster)),
            "expiry of the session",
            within_s=120,
        )


@with_schedules
async def test_a_catalog_that_has_lost_progress_loses_no_occurrence(cluster, client):
    """A forced recovery of the controller can bring back an older revision."""
    await client.admin.create_topic("t")
    await client.schedules.create_schedule(
        b"", topic="t", schedule_id="s", delay_ms=1_000, period_ms=1_000, repeat=5
    )
    service = cluster.nodes[1].services.api.schedules._service
    old = service.directory.get("default/s").stored
    await listed(client, lambda found: found[0].published_count == 4)
    assert await service.update(service.directory.get("default/s"), old, Deadline(1))
    await finished(client)
    assert await numbers(client, "t") == [1, 1, 2, 2, 3, 3, 4, 4, 5, 6]


@pytest.mark.longer
@with_schedules
async def test_an_outage_delays_or_skips_occurrences(cluster, client):
    await client.admin.create_topic("t")
    for name, catch_up_ms in ("all", None), ("recent", 10_000), ("latest", 0):
        await client.schedules.create_schedule(
            b"", topic="t", schedule_id=name, period_ms=4_000, repeat=9, catch_up_ms=catch_up_ms
        )
    await client.schedules.create_schedule(
        b"", topic="t", schedule_id="once", delay_ms=5_000, catch_up_ms=0
    )
    await asyncio.sleep(2)
    await cluster.nodes[1].crash()
    await asyncio.sleep(26.5)
    cluster.nodes[1].start()
    await finished(client)
    assert await numbers(client, "t", "all") == list(range(1, 11))
    assert await numbers(client, "t", "recent") == [1, 6, 7, 8, 9, 10]
    assert await numbers(client, "t", "latest") == [1, 8, 9, 10]
    assert await numbers(client, "t", "once") == [1]
    assert cluster.nodes[1].broker.counters.schedule_skipped_occurrences == 10


@pytest.mark.exhaustive
@with_schedules
async def test_a_schedule_that_is_blocked_for_days_publishes_every_occurrence(cluster, client):
    await client.routing.declare_queue("q", length_max=1, overflow="reject-publish")
    await client.schedules.create_schedule(b"", queue="q", period_ms=1_000, repeat=5)
    await listed(client, lambda found: found[0].blocked.reason)
    cluster.nodes[1].clock.wall_offset_ms += 2 * DAY
    await asyncio.sleep(90)
    received = []
    while pulled := await client.pull("q", "queue", 10, wait_ms=30_000):
        received += [one.record.header_map["schedule-occurrence"] for one in pulled]
        await client.settle([one.receipt for one in pulled], "ack")
    assert received == [1, 2, 3, 4, 5, 6]


@pytest.mark.exhaustive
@with_schedules
async def test_a_schedule_goes_on_when_wrong_clocks_are_corrected(cluster, client):
    await client.admin.create_topic("t")
    await client.schedules.create_schedule(
        b"", topic="t", period_ms=10_000, repeat=None, catch_up_ms=0
    )
    clock = cluster.nodes[1].clock
    await asyncio.sleep(1)
    clock.wall_offset_ms += 365 * DAY
    (ahead,) = await listed(client, lambda found: found[0].skipped_count)
    clock.wall_offset_ms -= 365 * DAY
    (back,) = await listed(client, lambda f: f[0].published_count > ahead.published_count + 8)
    assert back.last_at_ms < ahead.next_at_ms - 364 * DAY
    stored = await numbers(client, "t")
    assert len(stored) == len(set(stored)) == back.published_count
