"""An operator finds out where the messages of a queue went, and discards those that are stuck."""

import asyncio
import os
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq

pytestmark = pytest.mark.exhaustive


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster():
    async with LocalCluster(1, http=True) as started, connect(started.servers) as client:
        await client.routing.declare_queue("brief", message_ttl_ms=100)
        await client.admin.create_subscription("brief", "audit", kind="stream")
        await asyncio.gather(*(client.send("brief", b"job") for _ in range(50)))
        await client.admin.seek("brief", "audit", 7, allow_data_loss=True)
        async with asyncio.timeout(20):
            while True:
                if (await client.routing.get_queue("brief")).account.removed == 50:
                    break
                await asyncio.sleep(0.1)
        yield started


async def test_the_command_line_names_the_cause(cluster):
    for words in ("queue describe brief", "subscription describe brief queue", "lag brief"):
        printed = (await quorumq(cluster, *words.split())).out
        assert re.search(r" 50 +0 +0 +0 +0 +50 ", printed), printed
        assert re.search(r"TTL +removed +50 +\d{4}-", printed), printed
    traced = (await quorumq(cluster, "trace", "brief", "0:3")).out
    assert "default/brief (queue): removed (TTL)" in traced
    assert "audit (stream): removed (seek)" in traced


async def test_the_console_leads_from_the_list_to_the_cause(console):
    await console.open("queues")
    await expect(console.main).to_contain_text("50 removed")
    await console.follow("brief")
    account = console.page.get_by_role("region", name="Where the messages went")
    await expect(account).to_contain_text(re.compile(r"TTL\s*50\s*Removed"))
    await console.photograph("accounts")
    await console.open("subscriptions")
    await console.follow("audit")
    await expect(account).to_contain_text(re.compile(r"43 backlog.*Seek\s*7\s*Removed"))


async def test_waiting_dead_letters_are_explained_and_discarded(cluster, console, client):
    routing = client.routing
    await routing.declare_queue("failed", length_max=0, overflow="reject-publish")
    await routing.bind("amq.fanout", queue="failed")
    await routing.declare_queue(
        "jobs",
        message_ttl_ms=1,
        dead_letter_exchange="amq.fanout",
        dead_letter_strategy="at-least-once",
        overflow="reject-publish",
    )
    await asyncio.gather(*(client.send("jobs", b"job") for _ in range(3)))
    await console.open("queues")
    await console.follow("jobs")
    await console.shows("3 dead letters cannot leave")
    await console.shows("0 backlog + 0 leased + 3 waiting dead letters")
    await console.photograph("waiting-letters")
    assert "purge NAME --dead-letters" in (await quorumq(cluster, "queue", "describe", "jobs")).out
    assert "have yet to reach" in (await quorumq(cluster, "queue", "delete", "failed", "--yes")).err
    await console.press("Discard dead letters")
    await console.submit("Discard", {"Type discard to confirm": "discard"})
    await console.shows("Discarded 3 dead letters")
    assert (await routing.get_queue("jobs")).account.removed == 3


async def test_kept_dead_letters_are_listed_and_redriven(console, client):
    await client.routing.declare_queue("invoices")
    await client.send("invoices", b"bad job")
    (pulled,) = await client.pull("invoices", "queue", 1, wait_ms=5_000)
    await client.settle([pulled.receipt], "dead_letter", reason="no such customer")
    await console.open("queues")
    await console.follow("invoices")
    await console.shows("1 dead letter cannot leave")
    await console.follow("Show dead letters")
    await console.shows("no such customer")
    await console.press("Redrive")
    await console.submit("Redrive", {})
    await console.shows("Redrove 1 dead letter")
    assert (await client.routing.get_queue("invoices")).ready_messages == 1


async def test_a_full_disk_names_the_queue_to_purge(cluster, console, client):
    await client.routing.declare_queue("abandoned")
    await client.send("abandoned", os.urandom(512 << 10))
    await client.admin.create_topic("prices")
    await client.admin.create_subscription("prices", "audit", kind="queue")
    await client.send("prices", b"price")
    await client.admin.create_topic("mqtt.retained")
    await client.send("mqtt.retained", os.urandom(256 << 10))
    await cluster.stop_node(1)
    cluster.nodes[1].settings["disk_free_bytes_min"] = 1 << 50
    await cluster.restart(1)
    await console.open("")
    await console.shows("Node 1 refuses records: its disk has")
    await console.shows("abandoned holds 512 KiB")
    await console.shows("mqtt.retained holds 256 KiB. It has the retained MQTT messages")
    await console.photograph("full-disk")
    await console.open("queues")
    await console.follow("abandoned")
    await console.press("Purge")
    await expect(console.dialog).to_contain_text("it deletes 1 message")
    await console.submit("Purge", {"Type abandoned to confirm": "abandoned"})
    await console.shows("Discarded 1 message")
    await console.open("topics/prices/subscriptions")
    await console.follow("audit")
    await console.press("Purge")
    await console.submit("Purge", {"Type audit to confirm": "audit"})
    await expect(console.dialog).to_contain_text("quorumq topic purge default/prices")
