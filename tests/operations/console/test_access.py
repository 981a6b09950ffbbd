"""Logins and ACLs apply to the console of a secured cluster."""

from __future__ import annotations

import json

import pytest
from playwright.async_api import expect

from node.cli.framework.given_names import acl_pattern, topic_candidates
from node.store.metadata.topics.names import escape
from tests.operations.console.driver import Console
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


async def new_user(client, name, *actions, **resource):
    """Returns the fields of its sign-in."""
    await client.security.create_user(name, password="correct horse")
    await client.security.grant(name, actions, **resource)
    return {"User": name, "Password": "correct horse"}


async def keep_the_right(console):
    await expect(console.dialog).to_contain_text("You are the last administrator")
    await console.press("Cancel", console.dialog)
    await expect(console.page.get_by_role("dialog")).to_have_count(0)


@pytest.mark.exhaustive
async def test_the_forms_of_access_do_what_they_say(console, client, cluster):
    await new_user(client, "alice", "consume", topic="alerts")
    await client.security.create_token("alice")
    await console.open("access")
    await sign_in(console, await new_user(client, "al", "admin", cluster=True))
    await console.follow("Tokens", console.table("Users").get_by_role("row", name="al Enabled"))
    await console.shows("No tokens")
    await console.press("Create token")
    await console.submit("Create", {"Valid for": "0 s"}, refusal="must be longer than 0")
    await console.press("Cancel")
    assert await client.security.list_tokens("al") == []

    await console.follow("ACLs")
    resources = ("shop:*", "shop eu/Köln.*", "shop:new", "*/*", "orders.**")
    for resource in resources:
        await console.press("Grant access")
        await console.submit("Grant", {"Principal": "group:typed", "Topics": resource})
        await expect(console.row("ACL entries", resource)).to_be_visible()
    entries = await client.security.list_acls("group:typed")
    assert [it.topic.removeprefix("default/") for it in entries] == [
        acl_pattern(it) if "*" in it else topic_candidates(it)[0] for it in resources
    ]

    await console.press("Grant access")
    await console.dialog.get_by_label("Action").select_option(label="Admin")
    await console.dialog.get_by_label("Whole cluster").check()
    await console.dialog.get_by_label("Deny").check()
    await console.submit("Grant", {"Principal": "al"})
    await keep_the_right(console)
    await console.follow("Users")
    own_row = console.table("Users").get_by_role("row", name="al Enabled")
    for action, fields in (("Disable", {}), ("Delete", {"Type al to confirm": "al"})):
        await console.press(action, own_row)
        await console.submit(action, fields)
        await keep_the_right(console)

    await console.follow("Rights", own_row)
    await expect(console.table("ACL entries").locator("tbody strong")).to_have_text(["al"])
    await console.press("Revoke")
    await console.submit("Revoke")
    await expect(console.dialog).to_contain_text("You are the last administrator")
    assert len(await client.security.list_acls("al")) == 1
    console.expect_error("status of 403")
    await console.submit("Give up the right", {"Type al to confirm": "al"})
    await expect(console.page.get_by_role("button", name="Grant access")).to_be_disabled()
    assert await client.security.list_acls("al") == []


@pytest.mark.exhaustive
async def test_open_tabs_follow_changed_rights_and_another_user(console, client):
    for topic in ("red", "blue"):
        await client.admin.create_topic(topic, partitions=1)
    await client.send("red", b"a red record")
    await console.open("topics/red/records")
    await sign_in(console, await new_user(client, "rose", "describe", topic="red"))
    await console.shows("Reading records needs the right")
    await client.security.grant("rose", "consume", topic="red")
    await console.shows("a red record")
    await client.security.revoke("rose", "consume", topic="red")
    await console.shows("Reading records needs the right")

    console.expect_error("status of 40[13]")
    await console.open("topics")
    await expect(console.row("Topics", "red")).to_be_visible()
    other = Console(await console.page.context.new_page(), console.url)
    await other.open("topics")
    async with other.page.expect_event("load"):
        await other.press("Sign out")
    await expect(console.page.get_by_role("heading", name="Sign in")).to_be_visible()
    await sign_in(other, await new_user(client, "bob", "describe", topic="blue"))
    await expect(console.row("Topics", "blue")).to_be_visible()
    assert await console.page.locator("aside footer strong").inner_text() == "bob"

    # Here the cookie changes without a sign-out, and without a page that could tell the others.
    login = "fetch('api/v1/session', {method: 'POST', headers, body})"
    fields = {"user": "rose", "password": "correct horse"}
    request = {"headers": {"Content-Type": "application/json"}, "body": json.dumps(fields)}
    await other.page.evaluate(f"({{headers, body}}) => {login}", request)
    await expect(console.page.locator("aside footer strong")).to_have_text("rose")
    await expect(console.row("Topics", "red")).to_be_visible()


@pytest.mark.exhaustive
async def test_a_right_on_a_virtual_host_lets_its_user_create_queues_there(console, client):
    await client.routing.declare_queue("jobs", namespace=escape("store/eu"))
    await console.open("access/acls")
    await sign_in(console, await new_user(client, "granter", "admin", cluster=True))
    tenant = await new_user(client, "tenant", "describe", topic="unused")
    await console.press("Grant access")
    await console.dialog.get_by_label("Action").select_option(label="Admin")
    await console.submit("Grant", {"Principal": "tenant", "Topics": "store/eu/*"})

    await console.page.context.clear_cookies()
    console.expect_error("status of 401")
    await console.open("queues")
    await console.page.reload()
    await sign_in(console, tenant)
    await console.press("Create queue")
    await console.submit("Create", {"Name": "store/eu/mail"})
    queues = await client.routing.list_queues(namespace=escape("store/eu"))
    assert [it.name for it in queues] == ["jobs", "mail"]
