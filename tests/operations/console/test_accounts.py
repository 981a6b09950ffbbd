"""An operator finds out where the messages of an empty queue went."""

import asyncio
import re

import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster():
    async with LocalCluster(1, http=True) as started, connect(started.servers) as client:
        await client.routing.declare_queue("brief", message_ttl_ms=100)
        await client.admin.create_subscription("brief", "audit", kind="stream")
        await asyncio.gather(*(client.send("brief", b"job") for _ in range(50)))
        await client.admin.seek("brief", "audit", 7)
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
    assert "queue (queue): removed (TTL)" in traced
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
    await expect(account).to_contain_text(re.compile(r"43 waiting.*Seek\s*7\s*Removed"))
