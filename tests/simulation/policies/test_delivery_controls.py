"""Tests how a pause and a rate limit are set, and which of several applies."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED, RateLimit
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.policies_pb2 import PreviewAlterationRequest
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


async def impact_of_pause(cluster, **config):
    request = admin.AlterSubscriptionRequest(topic="q", name="queue", config=config)
    preview = PreviewAlterationRequest(subscription=request)
    return (await api_of(cluster).policies.preview_alteration(preview, ANYONE)).impact


@pytest.mark.parametrize(
    ("limits", "effect", "deletes"),
    [
        ({}, None, False),
        ({"message_ttl_ms": 60_000}, "the TTL deletes messages after 1m", True),
        ({"message_ttl_ms": 60_000, "dead_letter_exchange": ""}, "the TTL dead-letters", False),
        ({"length_max": 5}, "deletes the oldest messages beyond 5", True),
        ({"length_max": 5, "overflow": "QUEUE_OVERFLOW_REJECT_PUBLISH"}, "refuses", False),
    ],
)
@with_api(nodes=1)
async def test_a_pause_says_what_limits_do_meanwhile(cluster, *, limits, effect, deletes):
    await declared(cluster, **limits)
    impact = await impact_of_pause(cluster, paused=True)
    assert impact.may_delete_data == deletes
    assert [effect in text for text in impact.warnings] == ([True] if effect else [])
    assert (await impact_of(cluster, paused=True)).may_delete_data == deletes
    assert not (await impact_of_pause(cluster, rate_limit=1)).warnings
    if deletes:
        with pytest.raises(RequestRefused, match="allow_data_loss"):
            await alter(cluster, paused=True)


@with_api(nodes=1)
async def test_a_short_pause_counts_the_messages_that_expire_before_its_end(cluster):
    queue = await declared(cluster, message_ttl_ms=60_000)
    await queue.publish(b"old", b"older")
    await asyncio.sleep(40)
    await queue.publish(b"new")
    now_ms = cluster.nodes[1].broker.router.wall_ms()
    short = await impact_of_pause(cluster, paused_until_ms=now_ms + 10_000)
    assert (short.may_delete_data, short.warnings) == (False, [])
    longer = await impact_of_pause(cluster, paused_until_ms=now_ms + 30_000)
    assert (longer.deleted_messages, len(longer.warnings)) == (2, 1)


@with_api(nodes=1)
async def test_a_protected_queue_can_be_paused_with_consent(cluster):
    queue = await declared(cluster, message_ttl_ms=60_000)
    await queue.publish(b"old")
    await asyncio.sleep(40)
    await set_policy(cluster, protected=True)
    config = {"paused_until_ms": cluster.nodes[1].broker.router.wall_ms() + 30_000}
    impact = await impact_of_pause(cluster, **config)
    assert impact.may_delete_data
    request = admin.AlterSubscriptionRequest(
        topic="q", name="queue", config=config, consent=impact.consent
    )
    altered = await api_of(cluster).admin.alter_subscription(request, ANYONE)
    assert altered.subscription.controls.paused


@with_api(nodes=1)
async def test_a_repeated_declaration_neither_fails_nor_resumes(cluster):
    await declared(cluster)
    creation = admin.CreateSubscriptionRequest(
        topic="q", name="other", config={"kind": "SUBSCRIPTION_KIND_QUEUE", "rate_limit": 100}
    )
    await api_of(cluster).admin.create_subscription(creation, ANYONE)
    for name in ("queue", "other"):
        await alter(cluster, name=name, paused=True, rate_limit=20)
    created = await api_of(cluster).admin.create_subscription(creation, ANYONE)
    redeclared = await (await declared(cluster)).info()
    for found in (created.subscription.controls, redeclared.controls):
        assert (found.paused, found.rate_limit) == (True, 20)
