"""A preview counts the kept dead letters that a change would remove."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from quorumq import RecordOptions, methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.policies_pb2 import PreviewAlterationRequest
from tests.conformance.delivery_backends import with_client
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.kept import fail_each
from tests.simulation.api.letters import AT_MOST_ONCE, into, outcomes
from tests.simulation.policies.harness import impact_of, set_policy

pytestmark = pytest.mark.longer


async def keeping(cluster):
    """Returns the queue `q`, which has no target and keeps twelve letters."""
    queue = await declared(cluster)
    await fail_each(queue, numbers(12))
    assert await outcomes(queue) == dict(waiting=12)
    return queue


@pytest.mark.parametrize(
    ("limits", "change", "deleted", "arrived"),
    [
        ({"length_max": 5}, into("failed"), 7, 5),
        ({"message_ttl_ms": 1_000}, into("failed"), 0, 0),
        ({}, into("missing") | AT_MOST_ONCE, 12, 0),
    ],
)
@with_api(nodes=1)
async def test_a_first_target_that_loses_them_needs_consent(
    cluster, *, limits, change, deleted, arrived
):
    queue = await keeping(cluster)
    failed = await declared(cluster, "failed", **limits)
    impact = await impact_of(cluster, "^q$", **change)
    assert impact.may_delete_data
    assert impact.deleted_messages == deleted
    with pytest.raises(RequestRefused, match="allow_data_loss"):
        await set_policy(cluster, "^q$", allow_data_loss=False, **change)
    assert await outcomes(queue) == dict(waiting=12)
    await set_policy(cluster, "^q$", **change)
    assert "waiting" not in await outcomes(queue)
    assert len(await failed.values()) == arrived


@with_client(nodes=1)
async def test_a_retention_removes_what_its_preview_counts(_cluster, client):
    async def stored():
        return (await client.admin.describe_topic("t")).partitions[0].record_count

    await client.admin.create_topic("t")
    await client.admin.create_subscription("t", "q", kind="queue")
    for _ in range(7):
        await asyncio.gather(*(client.send("t", b"record") for _ in range(15)))
    for delivery in (await client.pull("t", "q", 100))[::10]:
        await client.settle([delivery.receipt], "dead_letter")
    await client.send("t", b"delayed", options=RecordOptions(delay_ms=3_600_000))
    await asyncio.sleep(5)
    request = PreviewAlterationRequest(topic={"name": "t", "config": {"retention_ms": 1_000}})
    impact = (await client.policies._call(methods.PREVIEW_ALTERATION, request)).impact
    assert impact.deleted_messages == 95
    await client.admin.alter_topic("t", retention_ms=1_000, allow_data_loss=True)
    await asyncio.sleep(30)
    assert await stored() == 106 - 95


@pytest.mark.parametrize(
    ("change", "outcome"),
    [(into("failed"), "kept"), (into("missing"), "waiting"), (AT_MOST_ONCE, "waiting")],
)
@with_api(nodes=1)
async def test_a_change_that_loses_none_needs_no_consent(cluster, *, change, outcome):
    queue = await keeping(cluster)
    await declared(cluster, "failed")
    await set_policy(cluster, "^q$", allow_data_loss=False, **change)
    assert await outcomes(queue) == {outcome: 12}


@with_api(nodes=1)
async def test_a_first_dead_letter_topic_with_a_limit_needs_consent(cluster):
    await declared(cluster, "failed", length_max=5)
    queue = await keeping(cluster)
    request = admin.AlterSubscriptionRequest(
        topic="q", name="queue", config={"dead_letter_topic": "failed"}
    )
    with pytest.raises(RequestRefused, match="7 messages"):
        await api_of(cluster).admin.alter_subscription(request, ANYONE)
    assert await outcomes(queue) == dict(waiting=12)


@with_api(nodes=1)
async def test_they_count_among_the_messages_of_a_queue_that_expires(cluster):
    queue = await keeping(cluster)
    await queue.publish(b"ready")
    impact = await impact_of(cluster, "^q$", idle_expiry_ms=5_000)
    assert impact.deleted_messages == 13
    await set_policy(cluster, "^q$", idle_expiry_ms=5_000)
    await asyncio.sleep(30)
    with pytest.raises(RequestRefused, match="no queue 'q'"):
        await queue.info()
