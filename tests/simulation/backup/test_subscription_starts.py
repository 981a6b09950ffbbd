"""A restore keeps the boundary between the dead letters before and after a subscription's start."""

import asyncio

import pytest

from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.old_state import upgrade


async def declare(client):
    for topic in ("failed", "jobs"):
        await client.admin.create_topic(topic, partitions=1)
    await client.admin.create_subscription(
        "jobs", "queue", kind="queue", dead_letter_topic="failed"
    )


async def fail(client, value):
    await client.send("jobs", value)
    await drain(client, "jobs", "dead_letter")


async def settle_only_the_second_letter(client, **start):
    await fail(client, b"never received")
    await client.admin.create_subscription("failed", "review", kind="queue", **start)
    await fail(client, b"settled")
    assert await drain(client, "failed", name="review") == [b"settled"]


async def redriven(client):
    await client.admin.redrive("failed")
    await asyncio.sleep(3)
    return await drain(client, "jobs")


@pytest.mark.longer
@pytest.mark.parametrize("version", [9, None])
def test_a_restored_subscription_settles_only_what_it_has_received(version):
    async def scenario(scene):
        await declare(scene.client)
        await settle_only_the_second_letter(scene.client)
        await scene.create()
        await upgrade(scene.cluster)
        async with scene.restored() as restored:
            assert await redriven(restored) == [b"never received"]

    with_backups.run(scenario, old_version=version)


@pytest.mark.longer
@with_backups
async def test_a_subscription_begins_late_in_a_topic_that_was_restored_empty(scene):
    await declare(scene.client)
    await scene.create()
    async with scene.restored() as restored:
        await settle_only_the_second_letter(restored)
        assert await redriven(restored) == [b"never received"]


@with_backups
async def test_restored_subscriptions_can_be_created_again(scene):
    await scene.client.admin.create_topic("jobs", partitions=1)
    await scene.client.send("jobs", b"before")
    for kind in ("queue", "stream"):
        await scene.client.admin.create_subscription("jobs", kind, kind=kind, start="latest")
    await scene.client.send("jobs", b"after")
    await scene.create()
    async with scene.restored() as restored:
        for kind in ("queue", "stream"):
            await restored.admin.create_subscription("jobs", kind, kind=kind, start="latest")
        assert await drain(restored, "jobs") == [b"after"]
