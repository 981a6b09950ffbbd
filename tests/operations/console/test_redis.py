"""The console distinguishes the live consumers of a Redis group from those that have left."""

import pytest
from playwright.async_api import expect
from redis.asyncio import Redis

from tests.real_nodes import cluster_fixture

cluster = cluster_fixture(1, http=True, redis=True, scope="module")


@pytest.mark.exhaustive
async def test_a_consumer_is_present_until_it_disconnects(console, cluster):
    session = console.row("Sessions", "worker-7")
    async with Redis.from_url(cluster.nodes[1].redis_url) as redis:
        await redis.xgroup_create("jobs", "workers", mkstream=True)
        for number in range(2):
            await redis.xadd("jobs", {"number": number})
        await redis.xreadgroup("workers", "worker-7", {"jobs": ">"}, count=1)
        await console.open("subscriptions/jobs/workers/consumers")
        await expect(session).to_contain_text("Node 1")
        await expect(console.main).not_to_contain_text("Disconnected")
    await expect(session).to_contain_text("Not reading")
    await console.open("")
    await expect(console.row("Largest backlogs", "workers on jobs")).to_contain_text(
        "Polled"
    )  # It is not "Active".
