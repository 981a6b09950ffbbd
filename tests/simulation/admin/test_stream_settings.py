"""Checks which settings of queues a stream subscription accepts, and when."""

import pytest

from cluster import features
from quorumq import QuorumqError
from tests.simulation.harness import simulated
from tests.simulation.pauses.harness import connect

CONTROLS = {"paused": True}, {"paused_until_ms": 2 * 10**12}, {"dead_letter_topic": "failed"}


@simulated.extend
async def with_stream(cluster):
    async with connect(cluster) as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "s", kind="stream")
        yield client


async def refusal(call):
    with pytest.raises(QuorumqError) as refused:
        await call
    return refused.value


@with_stream(nodes=1)
async def test_an_attempt_limit_needs_a_dead_letter_topic(client):
    admin = client.admin
    error = await refusal(admin.alter_subscription("t", "s", failed_attempts_max=3))
    assert (error.reason, "needs a dead_letter_topic" in error.message) == ("BAD_CONFIG", True)
    altered = await admin.alter_subscription("t", "s", retry_delay_ms=500)
    assert (altered.config.failed_attempts_max, altered.config.retry_delay_ms_max) == (0, 500)
    altered = await admin.alter_subscription("t", "s", dead_letter_topic="failed")
    assert (altered.config.failed_attempts_max, altered.config.retry_delay_ms_max) == (20, 60_000)
    await admin.alter_subscription("t", "s", failed_attempts_max=3)
    error = await refusal(admin.alter_subscription("t", "s", dead_letter_topic=""))
    assert "needs a dead_letter_topic" in error.message
    error = await refusal(admin.alter_subscription("t", "s", dead_letter_topic="t"))
    assert "own topic" in error.message
    error = await refusal(admin.alter_subscription("t", "s", rate_limit=5))
    assert "is no setting of a subscription of kind STREAM" in error.message


@with_stream(nodes=1)
async def test_the_policies_of_queues_do_not_pause_a_stream(client):
    await client.policies.set_policy("outage", "^t$", apply_to="queues", paused=True)
    (listed,) = await client.admin.list_subscriptions("t")
    assert not listed.HasField("controls")
    altered = await client.admin.alter_subscription("t", "s", paused=True)
    assert (altered.controls.paused, altered.controls.paused_by) == (True, "")


@with_stream(machine_version={3: features.STREAM_FAILURES - 1})
async def test_the_settings_wait_for_the_upgrade_of_all_nodes(client):
    admin = client.admin
    for setting in CONTROLS:
        error = await refusal(admin.alter_subscription("t", "s", **setting))
        assert error.reason == "FEATURE_NOT_ENABLED"
        error = await refusal(admin.create_subscription("t", "new", kind="stream", **setting))
        assert error.reason == "FEATURE_NOT_ENABLED"
    await admin.alter_subscription("t", "s", paused=False)
