"""Checks that the figures of subscriptions are true, and that problems begin and end with their
causes."""

import asyncio

import pytest

from node.api.admin.problems import subscriptions as rules
from node.api.consent.counting import RemovalCount
from node.cli.activity.lag import summed
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import ResourceImpact
from tests.conformance.delivery_backends import with_client
from tests.simulation.admin.monitoring_harness import Shop, shop
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.groups.harness import SimulatedMember

pytestmark = pytest.mark.longer

JOBS = "default/jobs"
DAY_MS = 86_400_000


@with_client(until_s=3_600, services={"records_history": True}).extend
async def with_history(cluster, client):
    await client.admin.create_topic("jobs")
    yield Shop(cluster, client)


async def kinds(s):
    await asyncio.sleep(1.1)  # The previous sample expires.
    return [one.kind for one in (await s.admin.get_statistics()).problems]


async def progress(s, name="q"):
    (partition,) = (await s.admin.describe_subscription("jobs", name)).partitions
    return partition


async def ages_ms(s):
    """Returns the age in the description and in the statistics."""
    await asyncio.sleep(1.1)
    (figures,) = (await s.admin.get_statistics()).subscriptions
    return (await progress(s)).oldest_unsettled_ms, figures.oldest_unsettled_ms


@pytest.mark.exhaustive
@shop
async def test_a_delayed_record_has_no_age_until_it_is_due(s):
    await s.queue()
    await s.send(b"reminder", delay_ms=60_000)
    await asyncio.sleep(50)
    assert await ages_ms(s) == (0, 0)
    assert await kinds(s) == []
    await asyncio.sleep(12)
    assert all(4_000 < age_ms < 7_000 for age_ms in await ages_ms(s))
    assert await kinds(s) == ["no_consumers"]
    await s.client.pull("jobs", "q", 1)
    assert all(age_ms < 10_000 for age_ms in await ages_ms(s))


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_delayed_first", [False, True])
@shop
async def test_a_delayed_record_does_not_hide_a_stuck_consumer(s, *, is_delayed_first, monkeypatch):
    monkeypatch.setattr(rules, "_UNSETTLED_MS_MAX", 10_000)
    await s.queue(lease_ms=0)
    if is_delayed_first:
        await s.send(b"earlier", delay_ms=DAY_MS)
        await asyncio.sleep(20)
    await s.send(b"job")
    async with s.client.consumer("jobs", "q") as consumer:
        held = await anext(consumer)
        assert await kinds(s) == []
        await asyncio.sleep(10)
        assert await kinds(s) == ["consumers_behind"]
        await s.send(b"later", delay_ms=DAY_MS)
        assert await kinds(s) == ["consumers_behind"]
        assert all(10_000 < age_ms < 20_000 for age_ms in await ages_ms(s))
        held.ack()
        assert await kinds(s) == []
        assert await ages_ms(s) == (0, 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("batches", [1, 400])
@shop
async def test_a_redrive_adds_nothing_to_the_backlog_of_another_subscription(s, *, batches):
    await s.queue("q")
    await s.queue("other")
    await s.admin.create_subscription("jobs", "stream", kind="stream", start="earliest")
    await s.send(*[b"key"] * 50)
    await s.give_up(["no"] * 50)
    for _ in range(batches - 1):
        await s.client.send("jobs", b"value")
    await s.redrive()
    await s.client.send("jobs", b"later")
    await asyncio.sleep(1)
    for name in ("q", "other", "stream"):
        partition = await progress(s, name)
        assert partition.backlog_records == partition.account.waiting == 50 + batches, name
    assert await s.admin.purge("jobs", "other") == 50 + batches


@shop(partitions=2)
async def test_a_group_has_no_backlog_where_it_has_no_offset(s, *, monkeypatch):
    monkeypatch.setattr(rules, "_UNSETTLED_MS_MAX", 1_000)
    for partition in (0, 1):
        await s.send(*[b"old"] * 50, partition=partition)
    member = SimulatedMember(s.cluster, "billing", JOBS)
    await member.enter()
    await member.stay(5)
    assert await kinds(s) == []

    async def groups():
        await member.stay(2)
        described = await s.admin.describe_consumer_group("billing")
        found = described.group, *await s.admin.list_consumer_groups(with_lag=True)
        return {(one.has_no_offsets, one.HasField("lag_records"), one.lag_records) for one in found}

    assert await groups() == {(True, False, 0)}
    described = await s.admin.describe_subscription("jobs", "billing")
    assert summed(described)["backlog_records"] is None
    count = RemovalCount("id", ResourceImpact())
    for partition in described.partitions:
        count.add_unsettled(partition, None)
    assert count.impact.deleted_messages == 100, "a purge would skip what the group may still read"
    await member.commit(45)
    assert await groups() == {(False, True, 5)}


async def follow(s, *, seconds, commit_every_s, share):
    """Produces 200 records per second, of which a Kafka group reads a share. Returns the kinds of
    problem at the end of each second."""
    member = SimulatedMember(s.cluster, "billing", JOBS)
    await member.enter()
    await member.commit(0)
    seen = []
    for second in range(1, seconds + 1):
        await s.send(*[b""] * 200)
        await member.heartbeat()
        if second % commit_every_s == 0:
            await member.commit(int(200 * second * share))
        seen.append(await kinds(s))
    return seen


@pytest.mark.exhaustive
@pytest.mark.parametrize("commit_every_s", [5, 50])
@with_history
async def test_a_group_that_keeps_up_is_no_problem(s, *, commit_every_s):
    assert not any(await follow(s, seconds=100, commit_every_s=commit_every_s, share=1))
    nodes = (await s.admin.get_statistics()).nodes
    assert sum(node.counters["acknowledged_records"] for node in nodes) == 20_000


@pytest.mark.exhaustive
@with_history
async def test_every_node_knows_of_a_growing_backlog_at_the_first_request(s):
    seen = await follow(s, seconds=90, commit_every_s=5, share=0.1)
    assert seen[:50] == [[]] * 50
    assert seen[-10:] == [["backlog_grows"]] * 10
    for node_id in s.cluster.nodes:
        admin = api_of(s.cluster, node_id).admin
        (problem,) = (await admin.get_statistics(pb.GetStatisticsRequest(), ANYONE)).problems
        assert problem.summary == "the backlog of consumer group billing of default/jobs is growing"


@shop
async def test_a_frequent_kind_of_problem_hides_no_other(s):
    for name in "abc":
        await s.queue(name)
    await s.send(b"1", b"2")
    await s.give_up(["no"], "c")
    await asyncio.sleep(1)
    found = await s.admin.get_statistics(max_items=1)
    assert [(one.kind, one.value) for one in found.problems] == [
        ("dead_letters", 1),
        ("no_consumers", 2),
    ]
    assert found.omitted_problems == 2
