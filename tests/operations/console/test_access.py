"""Logins and ACLs apply to the console of a secured cluster."""

from __future__ import annotations

import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.timeout(300)


cluster = cluster_fixture(http=True, secure=True, scope="module")


async def sign_in(console, fields):
    async with console.page.expect_event("load"):
        await try_to_sign_in(console, fields)


async def try_to_sign_in(console, fields):
    for label, value in fields.items():
        await console.page.get_by_label(label, exact=True).fill(value)
    await console.press("Sign in")


async def grant_and_deny(console, client):
    await console.press("Grant access")
    await console.dialog.get_by_label("Action").select_option(label="Consume")
    await console.submit("Grant", {"Principal": "ada", "Topics": "ord*"})
    await expect(console.row("ACL entries", "ada")).to_contain_text("Consume")
    await console.press("Grant access")
    await console.dialog.get_by_label("Action").select_option(label="Produce")
    await console.dialog.get_by_label("Deny").check()
    await console.submit("Grant", {"Principal": "*", "Topics": "orders"})
    await expect(console.row("ACL entries", "Deny produce")).to_contain_text("orders")
    await client.security.grant("*", "produce", topic="orders")
    await console.photograph("acls")


async def create_and_revoke_a_token(console):
    await console.follow("Tokens")
    await console.press("Create token")
    await console.submit("Create", {"User": "ada", "Description": "<b>ci</b>"})
    secret = await console.page.locator("dialog pre").inner_text()
    await console.press("Done")
    await expect(console.row("Tokens", "<b>ci</b>")).to_be_visible()
    await console.photograph("tokens")
    assert secret not in await console.page.content()
    await console.press("Revoke")
    await console.submit("Revoke")
    await console.shows("No tokens")


async def test_an_administrator_grants_rights_that_bind_a_user(console, client, cluster):
    for topic in ("orders", "payroll"):
        await client.admin.create_topic(topic)
        await client.send(topic, f"a record of {topic}".encode())
    await console.open("access")
    await console.press("Token")
    root = cluster.tls.root_token_file.read_text()
    await sign_in(console, {"API token, root token or JWT": root})
    await console.press("Create user")
    await console.submit("Create", {"Name": "ada", "Password": "correct horse"})
    await expect(console.row("Users", "ada")).to_contain_text("Enabled")
    await console.photograph("users")
    await console.follow("ACLs")
    await grant_and_deny(console, client)
    await create_and_revoke_a_token(console)
    # A rejected poll can show the login form before the reload, which empties it.
    async with console.page.expect_event("load"):
        await console.press("Sign out")

    console.expect_error("status of 401")
    await try_to_sign_in(console, {"User": "ada", "Password": "wrong password"})
    await expect(console.page.get_by_role("alert")).to_be_visible()
    await console.photograph("login")
    await console.open("topics/orders/records")  # A deep link survives the login.
    await sign_in(console, {"User": "ada", "Password": "correct horse"})
    await console.shows("a record of orders")
    await expect(console.page.get_by_role("button", name="Publish record")).to_be_disabled()
    await console.follow("Overview")
    await console.shows("1 topic · 1 partition")
    await console.follow("Nodes")
    await console.shows("Permission denied")
    console.expect_error("status of 403")
    await console.open("topics/payroll/records")
    await expect(console.main).to_contain_text("payroll")
    await console.shows("Permission denied")
    await console.photograph("denied")

    await console.follow("Access")
    await console.press("Change my password")
    await console.submit(
        "Set password",
        {
            "Current password": "correct horse",
            "New password": "battery staple",
            "Repeat it": "battery",
        },
        refusal="The two passwords differ.",
    )
    await console.submit("Set password", {"Repeat it": "battery staple"})
    await sign_in(console, {"User": "ada", "Password": "battery staple"})

    await console.follow("Overview")
    await console.shows("1 topic · 1 partition")
    await client.security.delete_user("ada")
    await expect(console.page.get_by_role("heading", name="Sign in")).to_be_visible()
