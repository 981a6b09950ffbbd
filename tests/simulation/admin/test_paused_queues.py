"""Checks that statistics, problems, traces and metrics show a pause and a rate limit."""

import asyncio

import pytest

from node.api.admin.problems import subscriptions as rules
from node.server.observability.replica_metrics import replica_metrics
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.monitoring_harness import shop

pytestmark = pytest.mark.longer


async def problems(s):
    await asyncio.sleep(1.1)  # The previous sample expires.
    return (await s.admin.get_statistics()).problems


async def gauges(s, name):
    values = []
    for broker in s.cluster.brokers():
        for family in await replica_metrics(
            broker.cluster, broker.catalog, broker.router.consumed()
        ):
            if family.name == f"quorumq_subscription_{name}":
                values += [sample.value for sample in family.samples]
    return values


async def kinds(s):
    return [one.kind for one in await problems(s)]


@shop
async def test_a_pause_is_a_notice_in_place_of_stuck_consumers_and_ends(s, *, monkeypatch):
    monkeypatch.setattr(rules, "_UNSETTLED_MS_MAX", 5_000)
    end_ms = s.cluster.brokers()[0].router.wall_ms() + 20_000
    await s.queue(paused_until_ms=end_ms)
    await s.send(b"job")
    await asyncio.sleep(10)
    (problem,) = await problems(s)
    assert (problem.kind, problem.severity) == ("paused", pb.PROBLEM_SEVERITY_NOTICE)
    assert "is paused for another" in problem.summary
    wait = (await s.current(0)).waits[0]
    assert (wait.reason, wait.until_ms) == (pb.WAIT_REASON_PAUSED, end_ms)
    assert await gauges(s, "paused") == [1]
    await asyncio.sleep(10)
    assert await kinds(s) == ["no_consumers"]
    assert await s.waits(0) == ["NO_CONSUMER"]
    assert await gauges(s, "paused") == []


@shop
async def test_a_problem_names_the_policy_that_pauses(s):
    await s.queue()
    await s.client.policies.set_policy("outage", "^jobs$", apply_to="queues", paused=True)
    (problem,) = await problems(s)
    assert problem.summary.endswith("is paused by policy 'outage'")


@shop
async def test_a_limit_explains_an_old_backlog_but_not_an_old_lease(s, *, monkeypatch):
    monkeypatch.setattr(rules, "_UNSETTLED_MS_MAX", 5_000)
    monkeypatch.setattr(rules, "BEHIND_MS", 2_000)
    await s.queue()
    await s.send(b"held", b"waiting")
    assert await kinds(s) == ["no_consumers"]
    async with s.client.consumer("jobs", "q", window_records=1) as consumer:
        held = await anext(consumer)
        await s.admin.alter_subscription("jobs", "q", rate_limit=30, rate_period_ms=60_000)
        await asyncio.sleep(6)
        assert await kinds(s) == ["consumers_behind"]
        assert "RATE_LIMITED" in await s.waits(1)
        assert await gauges(s, "rate_limit_per_second") == [0.5]
        await s.send(b"more", b"still more")
        held.ack()
        await anext(consumer)
        (problem,) = await problems(s)
        assert problem.kind == "rate_limited"
        assert problem.summary.endswith("is limited to 30/min")
