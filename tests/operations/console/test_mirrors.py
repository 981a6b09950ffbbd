"""An operator watches, pauses, resumes and promotes a mirror in the console."""

import pytest
from playwright.async_api import expect

import quorumq
from node.local_cluster import LocalCluster
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.exhaustive

PATTERN = "orders|<b>x</b>"


cluster = cluster_fixture(1, http=True, scope="module")


async def test_a_mirror_is_paused_resumed_and_promoted_after_its_source_is_lost(console, client):
    async with LocalCluster(1) as source, quorumq.connect(source.servers) as there:
        await there.admin.create_topic("orders")
        await there.admin.create_subscription("orders", "packers", kind="queue")
        await there.send("orders", b"1")
        await client.policies.set_policy("brief", "orders", retention_ms=1_000)
        await client.mirrors.create_mirror("dr", f"quorumq://{source.servers}", pattern=PATTERN)
        await console.open("mirrors")
        await console.follow("dr")
        await console.shows(PATTERN)
        await expect(
            console.row("Parts", "orders partition 0").get_by_role("cell").nth(1)
        ).to_have_text("1")
        for verb in ("Pause", "Resume"):
            await console.press(verb)
            await console.submit(verb)
        await console.open("topics")
        await expect(console.row("Topics", "orders")).to_contain_text("Read-only")
        await console.follow("orders")
        await console.shows("read-only until the mirror dr is promoted")
        await console.open("subscriptions")
        await expect(console.row("Subscriptions", "packers")).to_contain_text("Copy")

    await console.open("")
    await console.shows("Mirror dr has stopped")
    await expect(console.main).not_to_contain_text("has no consumers")
    await console.open("mirrors")
    await expect(console.row("Mirrors", "dr")).to_contain_text("Stopped")
    await console.photograph("mirrors")
    await console.follow("dr")
    await expect(console.page.get_by_role("alert")).to_contain_text(source.servers)
    await console.photograph("mirror")
    await console.press("Promote")
    await console.dialog.get_by_label("Force").check()
    await console.dialog.get_by_label("Type dr to confirm").fill("dr")
    await console.dialog.get_by_role("button", name="Promote").click()
    await console.shows("In all, it deletes 1 message")
    await console.submit("Apply", {"Type dr to confirm": "dr"})
    await console.shows("Complete until")
    await console.photograph("mirror-promoted")
    assert (await client.send("orders", b"2")).offset == 1


async def test_a_forced_drain_does_not_say_that_nothing_is_missing(console, client):
    async with LocalCluster(1, activemq=True) as source:
        address = f"stomp://{source.nodes[1].stomp_endpoint}"
        await client.mirrors.create_mirror("move", address, drain=True, options={"queues": "jobs"})
        await client.mirrors.promote_mirror("move", force=True)
        await console.open("mirrors")
        await console.follow("move")
        await console.shows("Count them at the source.")
