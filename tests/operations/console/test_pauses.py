"""Pauses, resumes and throttles a queue in the console."""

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


async def test_editing_a_policy_keeps_its_pause(console, client):
    end_ms = 4_000_000_000_123
    await client.policies.set_policy("outage", "^none$", paused_until_ms=end_ms)
    await console.open("policies")
    await console.press("Edit", console.row("Policies", "outage"))
    await console.submit("Save", {"Rate limit": "5"})
    await console.shows("Saved outage.")
    (policy,) = await client.policies.list_policies()
    assert (policy.settings.paused_until_ms, policy.settings.rate_limit) == (end_ms, 5)
