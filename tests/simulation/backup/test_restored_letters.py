"""Routed dead letters can still be redriven after a restore."""

import asyncio

import pytest

from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.backup.test_moving_letters import JOBS, to_queue


@pytest.mark.longer
@with_backups
async def test_unsettled_letters_of_an_exchange_return_after_a_restore(scene):
    client = scene.client
    await client.routing.declare_queue("failed")
    await client.routing.declare_queue("jobs", **to_queue("failed"))
    for job in JOBS:
        await client.send("jobs", job)
    await drain(client, "jobs", "dead_letter")
    (first,) = await client.pull("failed", "queue", 1, wait_ms=1_000)
    await client.settle([first.receipt], "ack")
    await scene.create()
    async with scene.restored() as restored:
        await restored.admin.redrive("failed")
        await asyncio.sleep(3)
        assert await drain(restored, "jobs", "ack") == JOBS[1:]


@with_backups
async def test_a_subscription_that_begins_after_a_restore_hides_no_letter(scene):
    admin = scene.client.admin
    for topic in ("failed", "jobs"):
        await admin.create_topic(topic)
    await admin.create_subscription("jobs", "queue", kind="queue", dead_letter_topic="failed")
    await scene.client.send("jobs", b"job")
    await drain(scene.client, "jobs", "dead_letter")
    await scene.create()
    async with scene.restored() as restored:
        await restored.admin.create_subscription("failed", "review", kind="queue")
        summary = await restored.admin.summarize_dead_letters("failed")
        assert [group.record_count for group in summary.groups] == [1]
