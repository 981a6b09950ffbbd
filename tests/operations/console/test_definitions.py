"""The console exports and imports definitions as the CLI does, with its user's rights."""

from __future__ import annotations

import json

import pytest
from playwright.async_api import expect

from tests.integration.command import quorumq
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

FILE = """
topics: [{name: orders, namespace: shop, partitions: 1, retention_ms: 1d}]
queues: [{name: <b>jobs</b>, namespace: shop, type: quorum}]
"""

cluster = cluster_fixture(1, http=True, secure=True, scope="module")


async def sign_in(console, credentials):
    await console.page.request.post(f"{console.url}/api/v1/session", data=credentials)
    await console.open("definitions")


async def preview(console, text):
    await console.main.get_by_label("Definitions", exact=True).fill(text)
    await console.press("Preview")


async def exported(console):
    async with console.page.expect_download() as download:
        await console.press("Export")
    return (await (await download.value).path()).read_text()


async def test_a_file_is_previewed_applied_and_exported(console, client, cluster, monkeypatch):
    for name, value in cluster.client_environment.items():
        monkeypatch.setenv(name, value)
    await client.admin.create_topic("shop/orders", partitions=1)
    await client.admin.create_topic("shop/old", partitions=1)
    await client.send("shop/old", b"teapot")
    await sign_in(console, {"token": cluster.tls.root_token_file.read_text()})
    file = {"name": "shop.yaml", "mimeType": "text/plain", "buffer": FILE.encode()}
    await console.main.get_by_label("File").set_input_files(file)
    await console.main.get_by_label("Prune").check()
    await console.press("Preview")
    await expect(console.row("Changes", "queue <b>jobs</b> in shop")).to_contain_text("Create")
    await expect(console.row("Changes", "topic orders")).to_contain_text("-> 1d")
    await console.shows("The change of topic old in shop deletes 1 message")
    diff = await quorumq(cluster, "definitions", "diff", "--prune", "-", given=FILE.encode())
    await console.shows(diff.out.splitlines()[-1])
    await console.photograph("definitions-preview")

    await client.admin.create_topic("shop/unseen", partitions=1)
    await console.press("Apply")
    await console.submit("Apply", {"Type apply to confirm": "apply"})
    await console.shows("The cluster has changed since the last preview.")
    assert len(await client.admin.list_topics()) == 3
    await console.press("Apply")
    await console.submit("Apply", {"Type apply to confirm": "apply"})
    await console.shows("1 created, 1 updated, 2 removed")

    await client.routing.declare_queue("brief", durable=False, auto_delete=True)
    text = await exported(console)
    omitted = [line[11:] for line in text.splitlines() if line.startswith("# Omitted: ")]
    assert any("brief" in line for line in omitted)
    for line in omitted:
        await console.shows(line)
    assert "<b>jobs</b>" in text
    assert text.splitlines() == (await quorumq(cluster, "definitions", "export")).out.splitlines()


async def test_an_import_has_only_the_rights_and_the_secrets_of_its_user(console, client, tmp_path):
    await client.admin.create_topic("payroll/salaries", partitions=1)
    await client.security.create_user("ada", password="correct horse")
    await client.security.grant("ada", "admin", topic="lab/*")
    await sign_in(console, {"user": "ada", "password": "correct horse"})
    assert "salaries" not in await exported(console)
    await console.shows("The export has only what you may see.")
    await console.shows("users, which ada may not list")

    await preview(console, "topics: [{name: mine, namespace: payroll}]")
    await console.shows("line 1: topic mine in payroll: ")
    await expect(console.main.get_by_role("button", name="Apply")).to_have_count(0)
    await console.photograph("definitions-refused")

    secret = tmp_path / "password"
    secret.write_text("battery staple")
    users = [{"name": "a", "password": {"file": str(secret)}}]
    users.append({"name": "b", "password": {"env": "PATH"}})
    await preview(console, json.dumps({"users": users}))
    for index in range(2):
        await console.shows(f"users[{index}].password: can be set only by")

    queue = {"name": "imported", "vhost": "lab", "durable": True, "auto_delete": False}
    await preview(console, json.dumps({"rabbit_version": "4.1.0", "queues": [queue]}))
    await console.press("Apply")
    await console.submit("Apply")
    await console.shows("1 created")
    assert (await client.routing.get_queue("imported", namespace="lab")).config.durable


async def test_a_file_is_read_as_utf_8_or_refused(console, cluster):
    async def choose(name, encoding):
        data = "queues: [{name: café}]".encode(encoding)
        file = {"name": name, "mimeType": "text/plain", "buffer": data}
        await console.main.get_by_label("File").set_input_files(file)

    await sign_in(console, {"token": cluster.tls.root_token_file.read_text()})
    text = console.main.get_by_label("Definitions", exact=True)
    for encoding in ("latin-1", "utf-16", "utf-16-le"):
        await choose("good.yaml", "utf-8-sig")
        await expect(text).to_have_value("queues: [{name: café}]")
        await choose(f"{encoding}.yaml", encoding)
        await console.shows(f"{encoding}.yaml is not UTF-8 text. Save it as UTF-8.")
        await expect(console.main.get_by_role("button", name="Preview")).to_be_disabled()
