"""An operator sets a policy in the console, after seeing what it deletes."""

import pytest
from playwright.async_api import expect

pytestmark = pytest.mark.exhaustive

MARKUP = "<b>short</b>"


async def test_a_policy_is_confirmed_shown_edited_and_deleted(console, client):
    await client.routing.declare_queue("mail", message_ttl_ms=3_600_000)
    for _ in range(3):
        await client.routing.publish("", b"letter", routing_key="mail")
    await console.open("policies")
    await console.press("Create policy")
    await console.photograph("policy-form")
    await console.submit("Create", {"Name": MARKUP, "Pattern": "^mail", "Maximum length": "1"})
    await expect(console.dialog).to_contain_text("mail: 2 messages deleted")
    await console.photograph("policy-impact")
    assert not await client.policies.list_policies()
    await console.submit("Apply", {f"Type {MARKUP} to confirm": MARKUP})

    await console.press("Edit", console.row("Policies", MARKUP))
    await console.submit("Save", {"Priority": "-2", "Dead-letter queue": "missing"})
    await expect(console.dialog).to_contain_text("queue 'missing' does not exist")
    await console.submit("Apply")
    await expect(console.row("Policies", MARKUP)).to_contain_text("The default exchange")
    await console.photograph("policies")
    (policy,) = await client.policies.list_policies()
    assert (policy.pattern, policy.priority, policy.settings.length_max) == ("^mail", -2, 1)

    await console.open("queues/default/mail/settings")
    await expect(console.row("Effective settings", "Maximum length")).to_contain_text(
        f"1Policy {MARKUP}"
    )
    await expect(console.row("Effective settings", "Message TTL")).to_contain_text("1 hOwn setting")
    await console.photograph("effective-settings")
    await console.follow(MARKUP, console.row("Effective settings", "Maximum length"))
    await console.press("Delete")
    await console.submit("Delete")
    await console.shows("No policies")
