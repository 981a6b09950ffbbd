"""Checks that abandoned groups cost nothing, do not keep new ones out, and expire on time."""

import asyncio
import sys
from collections import Counter

import pytest

from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups import coordinator, idle_offsets, offsets
from node.store.metadata.objects import group_summary
from node.store.metadata.objects.group_records import stored_keys
from node.store.metadata.topics import apply, subscription_settings
from quorumq.v1 import admin_pb2 as admin
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.groups.harness import TOPIC, SimulatedMember, coordinator_of, filled_topic

EXPIRY_S = 60


@pytest.fixture
def short_expiry(monkeypatch):
    config = {"kind": admin.SUBSCRIPTION_KIND_STREAM, "idle_expiry_ms": EXPIRY_S * 1000}
    settings = subscription_settings.stored(admin.SubscriptionConfig(**config))
    monkeypatch.setattr(offsets, "GROUP_SETTINGS", settings)
    monkeypatch.setattr(coordinator, "EMPTY_GROUP_MS", 5_000)
    monkeypatch.setattr(coordinator, "_SWEEP_S", 3.0)


def catalog_of(cluster):
    return cluster.brokers()[0].router.catalog


async def abandon(cluster, numbers):
    await ask_each(numbers, lambda number: SimulatedMember(cluster, f"pod-{number}").commit(1))


async def delete_records(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.delete_records(TOPIC)


async def restart_coordinator(cluster):
    node = cluster.nodes[coordinator_of(cluster)]
    await node.crash()
    await asyncio.sleep(2)
    node.start()
    await cluster.until(lambda: node.is_up and coordinator_of(cluster), "a coordinator")


async def calls_during(seconds):
    """Counts the calls of Python functions in the broker, by name."""
    calls = Counter()

    def count(frame, event, _argument):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("node."):
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        await asyncio.sleep(seconds)
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [100, 10_000])
def test_idle_groups_cause_no_work_and_keep_nobody_out(monkeypatch, count):
    monkeypatch.setattr(apply, "SUBSCRIPTIONS_PER_TOPIC_MAX", 10)
    monkeypatch.setattr(coordinator, "EMPTY_GROUP_MS", 1_000)
    monkeypatch.setattr(coordinator, "_SWEEP_S", 3.0)

    async def scenario(cluster):
        await filled_topic(cluster, partitions=1)
        request = admin.AlterTopicRequest(name=TOPIC, config={"retention_consumed": True})
        await api_of(cluster).admin.alter_topic(request, ANYONE)
        costs = []
        for numbers in (range(1), range(1, count)):
            await abandon(cluster, numbers)
            await asyncio.sleep(30)
            version = catalog_of(cluster).version
            costs.append(await calls_during(10))
            assert catalog_of(cluster).version == version
        assert max((costs[1] - costs[0]).values(), default=0) < 10, costs[1] - costs[0]
        member = SimulatedMember(cluster)
        await member.enter()
        await member.commit(2)
        assert len(await member.listed()) == count + 1

    with_api.run(scenario, nodes=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("nodes", [3, 1])
@with_api
async def test_offsets_and_groups_expire_across_restarts(cluster, *, short_expiry, nodes):
    await filled_topic(cluster, records=1)
    await abandon(cluster, range(2))
    await delete_records(cluster)
    for number in range(3):
        await asyncio.sleep(13)
        await restart_coordinator(cluster)
        if number == 1:
            await asyncio.sleep(2)
            await SimulatedMember(cluster, "pod-1").commit(1, partition=1)
    assert stored_keys(catalog_of(cluster)) == ["pod-0", "pod-1"]
    await asyncio.sleep(25)
    assert await SimulatedMember(cluster).listed() == ["pod-1"]
    await asyncio.sleep(45)
    catalog = catalog_of(cluster)
    assert (stored_keys(catalog), catalog.idle_marks) == ([], {})
    assert catalog.subscription_count == 0


@pytest.mark.exhaustive
@with_api(nodes=1, until_s=900)
async def test_only_the_default_expiry_waits_until_the_records_are_gone(cluster, *, short_expiry):
    await filled_topic(cluster)
    await abandon(cluster, range(2))
    await SimulatedMember(cluster, "caught-up").commit(5)
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.alter_subscription(
            TOPIC, "pod-1", idle_expiry_ms=50_000, allow_data_loss=True
        )
        await client.admin.create_subscription(
            TOPIC, "native", kind="stream", idle_expiry_ms=EXPIRY_S * 1000
        )
    await asyncio.sleep(2 * EXPIRY_S)
    await restart_coordinator(cluster)
    await asyncio.sleep(2 * EXPIRY_S)
    assert stored_keys(catalog_of(cluster)) == ["caught-up", "pod-0"]
    assert catalog_of(cluster).subscription_count == 2
    await delete_records(cluster)
    await asyncio.sleep(EXPIRY_S)
    assert stored_keys(catalog_of(cluster)) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("limit", ["GROUPS_MAX", "STREAMS_MAX"])
def test_the_groups_that_are_idle_longest_make_room(monkeypatch, short_expiry, limit):
    monkeypatch.setattr(idle_offsets, limit, 4)

    async def scenario(cluster):
        await filled_topic(cluster)
        for number in (2, 0, 1):
            await abandon(cluster, [number])
            await asyncio.sleep(EXPIRY_S)
        assert stored_keys(catalog_of(cluster)) == ["pod-0", "pod-1", "pod-2"]
        await abandon(cluster, [3])
        await asyncio.sleep(3 * EXPIRY_S)
        assert stored_keys(catalog_of(cluster)) == ["pod-0", "pod-1", "pod-3"]
        await abandon(cluster, range(4, 8))
        await asyncio.sleep(EXPIRY_S - 10)
        assert stored_keys(catalog_of(cluster)) == ["pod-4", "pod-5", "pod-6", "pod-7"]

    with_api.run(scenario, until_s=900)


def test_statistics_leave_out_old_empty_groups_of_a_crowded_topic(monkeypatch):
    monkeypatch.setattr(group_summary, "SUBSCRIPTIONS_PER_TOPIC_MAX", 3)
    monkeypatch.setattr(group_summary, "MONITORED_EMPTY_GROUPS", 1)

    async def scenario(cluster):
        await filled_topic(cluster, partitions=1)
        await SimulatedMember(cluster).enter()
        for number in range(4):
            await abandon(cluster, [number])
            await asyncio.sleep(0.1)
        sampled = await api_of(cluster).admin.get_statistics(admin.GetStatisticsRequest(), ANYONE)
        known = {
            one.name: one.backlog_records for one in sampled.subscriptions if not one.is_partial
        }
        assert known == {"billing": 0, "pod-3": 4}  # The first has no offset yet.

    with_api.run(scenario, nodes=1)
