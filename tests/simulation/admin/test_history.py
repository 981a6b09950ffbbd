"""Checks the history that nodes keep against what was done, also while they fail."""

import asyncio
from itertools import pairwise
from unittest.mock import patch

import pytest

from node.api.admin.history import backlogs, points
from node.api.admin.history.points import COARSE, FINE, UNKNOWN
from node.api.admin.history.store import HistoryStore
from node.api.admin.leader_sample import LeaderSampler
from node.store.storage import keys
from node.v1.monitoring_pb2 import HistoryPoint
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import with_client
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.machines import WORKER_ID_STEP

DAY_MS = 86_400_000


@with_client(until_s=3_600, services={"records_history": True}).extend
async def recording(cluster, client):
    await client.admin.create_topic("jobs", partitions=2)
    await client.admin.create_subscription("jobs", "q", kind="queue")
    yield cluster, client


async def send(client, count, topic="jobs"):
    async with client.producer(topic) as producer:
        for number in range(count):
            producer.send(b"value", key=b"%d" % number)


def figures(response):
    """Returns the values of the recorded steps, by name."""
    return {
        one.name: [v for v, known in zip(one.values, response.is_recorded, strict=True) if known]
        for one in response.series
    }


async def history(cluster, member_id, **fields):
    request = pb.GetStatisticsHistoryRequest(**fields)
    return await api_of(cluster, member_id).admin.get_statistics_history(request, ANYONE)


@pytest.mark.longer
@recording(nodes=1)
async def test_an_incident_shows_in_every_scope_and_range(cluster, client):
    ask = client.admin.get_statistics_history
    await asyncio.sleep(21)
    await send(client, 50)
    await asyncio.sleep(30)
    await client.admin.purge("jobs", "q")
    await asyncio.sleep(80)
    for response in (await ask(), await ask(node_id=1), await ask("jobs")):
        rates = figures(response)["produce_records_per_s"]
        assert 10 * sum(rate for rate in rates if rate > 0) == pytest.approx(50, rel=0.01)
    for response in (await ask(), await ask("jobs"), await ask("jobs", "q")):
        backlog = figures(response)["backlog_records"]
        assert (backlog[0], backlog.count(50), backlog[-1]) == (0, 3, 0)
    for name in "received_records_per_s", "removed_records_per_s":
        rates = figures(await ask("jobs", "q"))[name]
        assert 10 * sum(rate for rate in rates if rate > 0) == pytest.approx(50, rel=0.01)
    ages = [age for age in figures(await ask("jobs", "q"))["oldest_unsettled_ms"] if age]
    assert [round(b - a, -2) for a, b in pairwise(ages)] == [10_000] * 2
    assert sum(ms > 0 for ms in figures(await ask())["produce_latency_p99_ms"]) == 1

    day = await ask(range_ms=DAY_MS)
    assert (len(day.is_recorded), day.step_ms) == (360, 240_000)
    assert max(figures(day)["backlog_records"]) == 50
    recent = await ask("jobs", range_ms=60_000)
    assert figures(recent)["backlog_records"] == [0] * 6
    earlier = await ask("jobs", range_ms=60_000, timestamp_ms=recent.now_ms - 70_000)
    assert max(figures(earlier)["backlog_records"]) == 50
    for wrong in ({"range_ms": DAY_MS + 1}, {"timestamp_ms": -1}, {"subscription": "q"}):
        with pytest.raises(QuorumqError, match=r"range_ms|end_ms|topic"):
            await ask(**wrong)

    await client.admin.delete_topic("jobs")
    await client.admin.create_topic("jobs")
    assert not any((await ask("jobs")).is_recorded)
    await asyncio.sleep(20)
    assert figures(await ask("jobs"))["backlog_records"] == [0, 0]


@recording(nodes=1)
async def test_a_change_that_is_not_sampled_yet_is_unknown_instead_of_zero(cluster, client):
    with patch.object(backlogs, "_PAUSE_S_PER_COST", 100):
        await asyncio.sleep(25)
        await send(client, 5)
        await asyncio.sleep(20)
    for scope in (), ("jobs",), ("jobs", "q"):
        found = figures(await client.admin.get_statistics_history(*scope))
        assert (found["backlog_records"][0], found["backlog_records"][-1]) == (0, UNKNOWN)


@pytest.mark.longer
@recording(nodes=1)
async def test_an_idle_cluster_samples_nothing_and_a_point_is_bounded(cluster, client):
    for count, name in enumerate("abc", start=1):
        await client.admin.create_topic(name)
        await client.admin.create_subscription(name, "q", kind="queue")
        await send(client, count, name)
    with patch.object(points, "SUBSCRIPTIONS_MAX", 2):
        await asyncio.sleep(25)
        with patch.object(LeaderSampler, "take", side_effect=AssertionError("it is idle")):
            await asyncio.sleep(30)
    ask = client.admin.get_statistics_history
    assert figures(await ask(range_ms=30_000))["backlog_records"] == [6] * 3
    for name, backlog in ("c", 3), ("b", 2), ("a", UNKNOWN):
        assert figures(await ask(name, range_ms=30_000))["backlog_records"] == [backlog] * 3
    assert set(figures(await ask("a", "q"))["backlog_records"]) == {UNKNOWN}


@pytest.mark.longer
@recording(nodes=1)
async def test_the_history_survives_a_restart_and_never_outgrows_a_day(cluster, client):
    await send(client, 5)
    await asyncio.sleep(25)
    await cluster.nodes[1].stop()
    await asyncio.sleep(3_000)
    cluster.nodes[1].start()
    await asyncio.sleep(25)
    for range_ms in (3_600_000, 7_200_000):
        found = await history(cluster, 1, range_ms=range_ms)
        assert figures(found)["backlog_records"][0] == 5
        assert found.start_ms + list(found.is_recorded).index(True) * found.step_ms < (
            found.now_ms - 2_900_000
        )
    with patch.object(cluster.nodes[1].broker.cluster.calls, "serve"):  # The node has its own.
        store = HistoryStore(cluster.nodes[1].broker.cluster)
    for tier in (FINE, COARSE):
        slots = range(3 * tier.length)
        await store.publish([HistoryPoint(step_ms=tier.step_ms, slot=slot) for slot in slots])
        assert store.get(tier, 0) is None
    rows = cluster.nodes[1].broker.engine.scan(keys.HISTORY, keys.prefix_end(keys.HISTORY))
    assert len(list(rows)) == FINE.length + COARSE.length


@pytest.mark.exhaustive
@recording(nodes=3, workers=2)
async def test_every_worker_serves_the_time_during_which_a_node_was_down(cluster, client):
    await asyncio.sleep(11)
    await send(client, 10)
    await asyncio.sleep(10)
    recorder = [cluster.nodes[1], cluster.nodes[1 + WORKER_ID_STEP]]
    for worker in recorder:
        await worker.crash()
    await send(client, 20)
    await asyncio.sleep(30)
    for worker in recorder:
        worker.start()
    await asyncio.sleep(20)
    for member_id in (1, 1 + WORKER_ID_STEP, 3 + WORKER_ID_STEP):
        found = await history(cluster, member_id, range_ms=60_000)
        assert all(found.is_recorded[:-1]), member_id
        whole = figures(await history(cluster, member_id))
        assert {10, 30} <= set(whole["backlog_records"])
        assert sum(rate > 0 for rate in whole["produce_records_per_s"]) >= 2
    node = await history(cluster, 2, node_id=1)
    assert 2 <= list(node.is_recorded[-7:-1]).count(False) <= 4
