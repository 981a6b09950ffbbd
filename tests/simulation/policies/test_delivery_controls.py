"""Tests how a pause and a rate limit are set, and which of several applies."""

import pytest

from node.base.rpc.errors import RequestRefused
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED, RateLimit
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared
from tests.simulation.policies.harness import delete_policy, effective, impact_of, set_policy

SOON_MS = 4_000_000_000_000
LATER_MS = SOON_MS + 1


async def alter(cluster, topic="q", name="queue", **config):
    request = admin.AlterSubscriptionRequest(topic=topic, name=name, config=config)
    return await api_of(cluster).admin.alter_subscription(request, ANYONE)


def controls(cluster):
    catalog = cluster.nodes[1].broker.catalog
    (row,) = catalog.queues_of(catalog.topic_by_name("default/q").number)
    settings = settings_with_policies(catalog, row)
    return settings.pause_end_ms, settings.rate


@with_api(nodes=1)
async def test_an_earlier_end_time_does_not_overrule_a_later_pause_or_resume(cluster):
    await declared(cluster)
    assert controls(cluster) == (0, None)
    await alter(cluster, paused=True, paused_until_ms=SOON_MS)
    assert controls(cluster) == (SOON_MS, None)
    await alter(cluster, paused=True)
    assert controls(cluster) == (UNTIL_RESUMED, None)
    await alter(cluster, paused_until_ms=SOON_MS)
    await alter(cluster, paused=False, rate_limit=20)
    assert controls(cluster) == (0, RateLimit(20, 1_000))


@with_api(nodes=1)
async def test_the_longest_pause_and_the_lowest_rate_apply(cluster):
    await declared(cluster)
    await alter(cluster, paused_until_ms=LATER_MS, rate_limit=5)
    settings = {"paused_until_ms": SOON_MS, "rate_limit": 100, "rate_period_ms": 60_000}
    assert not (await impact_of(cluster, target="POLICY_TARGET_QUEUES", **settings)).warnings
    await set_policy(cluster, **settings)
    assert controls(cluster) == (LATER_MS, RateLimit(100, 60_000))
    await set_policy(cluster, name="cap", is_operator=True, paused=True, rate_limit=1)
    assert controls(cluster) == (UNTIL_RESUMED, RateLimit(1, 1_000))
    assert (await effective(cluster, queue="q"))["paused"] == (True, "OPERATOR_POLICY")
    await delete_policy(cluster, "cap", is_operator=True)
    await delete_policy(cluster)
    assert controls(cluster) == (LATER_MS, RateLimit(5, 1_000))


@with_api(nodes=1)
async def test_invalid_values_are_refused(cluster):
    await declared(cluster)
    for wrong in (
        {"paused_until_ms": 30_000},
        {"paused_until_ms": -1},
        {"paused": False, "paused_until_ms": SOON_MS},
        {"rate_limit": 1_000_001},
        {"rate_limit": 1, "rate_period_ms": 999},
    ):
        with pytest.raises(RequestRefused, match=list(wrong)[-1]):
            await alter(cluster, **wrong)
        with pytest.raises(RequestRefused, match=list(wrong)[-1]):
            await set_policy(cluster, **wrong)
