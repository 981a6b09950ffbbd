"""Pauses, resumes and throttles a queue in the console, and pauses a stream."""

import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

cluster = cluster_fixture(1, http=True, scope="module")


async def test_a_pause_warns_of_a_ttl_and_ends_with_a_rate_limit(console, client):
    await client.routing.declare_queue("payments", message_ttl_ms=60_000)
    await console.open("queues/default/payments")
    await console.press("Pause")
    await console.submit("Pause", {"Duration": "30 min"})
    await expect(console.dialog).to_contain_text("the TTL deletes messages after 1m")
    await console.submit("Apply", {"Type payments to confirm": "payments"})
    await console.shows("Deliveries are paused until")

    await console.press("Resume")
    await console.submit("Resume", {"Rate limit": "20"})
    await console.shows("Deliveries are limited to 20/s.")
    assert not (await client.routing.get_queue("payments")).controls.paused

    await console.press("Throttle")
    await console.submit("Save", {"Rate limit": ""})
    await console.shows("payments has no rate limit.")
    assert not (await client.routing.get_queue("payments")).HasField("controls")


async def test_a_blocked_stream_is_paused_and_its_failing_record_cancelled(console, client):
    await client.admin.create_topic("postings")
    await client.admin.create_subscription("postings", "ledger", kind="stream", retry_delay_ms=500)
    await client.send("postings", b"invalid")
    async with client.consumer("postings", "ledger") as consumer:
        for _ in range(8):
            (await anext(consumer)).retry(reason="no cents")
        await console.open("subscriptions/postings/ledger")
        await console.press("Pause")
        await console.submit("Pause")
        await console.shows("Deliveries are paused.")
        await console.shows("after 8 failed attempts: no cents")
        await console.follow("View failing records")
        await console.press("Cancel", console.row("Partitions", "no cents"))
        await console.submit("Cancel record")
        await console.shows("Cancelled the record.")
        await console.press("Resume")
        await console.submit("Resume")
        await console.shows("Resumed")
    described = await client.admin.describe_subscription("postings", "ledger")
    assert (described.partitions[0].ack_floor, described.subscription.controls.paused) == (1, False)


async def test_editing_a_policy_keeps_its_pause(console, client):
    end_ms = 4_000_000_000_123
    await client.policies.set_policy("outage", "^none$", paused_until_ms=end_ms)
    await console.open("policies")
    await console.press("Edit", console.row("Policies", "outage"))
    await console.submit("Save", {"Rate limit": "5"})
    await console.shows("Saved outage.")
    (policy,) = await client.policies.list_policies()
    assert (policy.settings.paused_until_ms, policy.settings.rate_limit) == (end_ms, 5)
