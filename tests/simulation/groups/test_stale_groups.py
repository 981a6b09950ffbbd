"""Checks that abandoned groups cost nothing, do not keep new ones out, and expire on time."""

import asyncio
import sys
from collections import Counter

import pytest

from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups import coordinator, offsets
from node.store.metadata.objects import group_summary
from node.store.metadata.objects.group_records import stored_keys
from node.store.metadata.topics import apply, subscription_settings
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.groups.harness import TOPIC, SimulatedMember, coordinator_of, filled_topic
from tests.tiers import tiered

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


@pytest.mark.longer
@pytest.mark.parametrize("count", [100, pytest.param(10_000, marks=pytest.mark.exhaustive)])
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


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([3, 1]))
@with_api
async def test_offsets_and_groups_expire_across_restarts(cluster, *, short_expiry, nodes):
    await filled_topic(cluster)
    await abandon(cluster, range(2))
    for number in range(3):
        await asyncio.sleep(13)
        await restart_coordinator(cluster)
        if number == 1:
            await asyncio.sleep(2)
            await SimulatedMember(cluster, "pod-1").commit(2, partition=1)
    assert stored_keys(catalog_of(cluster)) == ["pod-0", "pod-1"]
    await asyncio.sleep(25)
    assert await SimulatedMember(cluster).listed() == ["pod-1"]
    await asyncio.sleep(45)
    catalog = catalog_of(cluster)
    assert (stored_keys(catalog), catalog.idle_marks) == ([], {})
    assert catalog.subscription_count == 0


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
        assert known == {"billing": 5, "pod-3": 4}

    with_api.run(scenario, nodes=1)
