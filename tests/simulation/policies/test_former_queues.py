"""Tests the retention of a topic that outlives its queue, and the queues declared on it later."""

import asyncio

import pytest

from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client
from tests.simulation.backup.harness import with_backups
from tests.simulation.mirrors.harness import two_sites

STREAM = {"stream": True}
SHORT_STREAM = {"stream": True, "retention_ms": 5_000}


async def declare_with_auditor(client, name="events", **settings):
    await client.routing.declare_queue(name, **settings)
    await client.admin.create_subscription(name, "audit", kind="queue")
    await client.send(name, b"old")


async def set_retentions(client):
    set_policy = client.policies.set_policy
    await set_policy("topics", "", apply_to="topics", retention_ms=2_000)
    await set_policy("streams", "", apply_to="queues", priority=1, retention_ms=86_400_000)


async def audited(client, name="events"):
    await asyncio.sleep(15)
    return [one.record.value for one in await client.pull(name, "audit", 9, wait_ms=500)]


@pytest.mark.longer
@pytest.mark.parametrize(
    "settings", [{"placement": "shared"}, {"placement": "dedicated"}, SHORT_STREAM], ids=str
)
@with_client(nodes=1)
async def test_deleting_a_queue_leaves_the_retention_of_its_topic(cluster, client, *, settings):
    await set_retentions(client)
    await declare_with_auditor(client, **settings)
    await client.routing.delete_queue("events")
    await client.admin.alter_topic("events", dedup_window_count=7)
    assert await audited(client) == [b"old"]
    await client.routing.declare_queue("events", **settings)
    await client.send("events", b"new")
    assert b"new" in await audited(client)


@pytest.mark.parametrize(
    ("first", "second", "obstacle"),
    [
        ({}, STREAM, "retention_consumed"),
        (SHORT_STREAM, {}, "retention_ms"),
        (SHORT_STREAM, STREAM, "retention_ms"),
        (STREAM | {"length_bytes_max": 1}, {}, "retention_bytes"),
    ],
)
@with_client(nodes=1)
async def test_a_new_queue_inherits_no_shorter_retention(
    cluster, client, *, first, second, obstacle
):
    await declare_with_auditor(client, **first)
    await client.routing.delete_queue("events")
    with pytest.raises(QuorumqError, match=f"would lose messages to the {obstacle}"):
        await client.routing.declare_queue("events", **second)
    await client.admin.alter_topic("events", **{obstacle: False if first == {} else 0})
    await client.routing.declare_queue("events", **second)
    assert await audited(client) == [b"old"]


@with_client(nodes=1)
async def test_a_new_queue_inherits_no_policy_for_streams(cluster, client):
    await set_retentions(client)
    await declare_with_auditor(client, **STREAM)
    await client.routing.delete_queue("events")
    with pytest.raises(QuorumqError, match="would lose messages to the retention_ms"):
        await client.routing.declare_queue("events")


@pytest.mark.longer
@with_backups
async def test_a_restored_copy_keeps_the_retention(scene):
    await set_retentions(scene.client)
    await declare_with_auditor(scene.client)
    await scene.client.routing.delete_queue("events")
    await scene.create()
    await scene.restore(scene.client, {"events": "copy"})
    assert await audited(scene.client, "copy") == [b"old"]


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_mirrored_copy_keeps_the_retention(source, standby):
    await set_retentions(source.client)
    await declare_with_auditor(source.client)
    await standby.mirror()
    await standby.caught_up()
    await source.client.routing.delete_queue("events")
    await standby.promote()
    assert await audited(standby.client) == [b"old"]
