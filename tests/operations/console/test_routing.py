"""The console manages exchanges, queues and bindings, and shows the AMQP listeners."""

from __future__ import annotations

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster

pytestmark = pytest.mark.timeout(300)

QUEUE = "<img src=x>/jobs"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster():
    async with LocalCluster(1, http=True, amqp=True) as started:
        yield started


async def publish(console, routing_key):
    await console.follow("Exchanges")
    await console.press("Publish", console.row("orders"))
    await console.submit("Publish", {"Routing key": routing_key, "Body": "teapot"})


async def test_a_message_follows_the_topology_that_was_created(console, client, cluster):
    await console.open("routing")
    await console.press("Create exchange")
    await console.dialog.get_by_label("Type").select_option("EXCHANGE_TYPE_TOPIC")
    await console.submit("Create", {"Name": "orders"})
    await expect(console.row("orders")).to_contain_text("Topic")
    await console.photograph("routing-exchanges")
    await console.follow("Queues")
    await console.press("Create queue")
    await console.submit("Create", {"Name": QUEUE, "Message TTL": "1 h", "Maximum length": "10"})
    await console.follow("Show", console.row(QUEUE))
    await console.press("Create binding")
    await console.submit("Create", {"From exchange": "orders", "Routing key": "order.*"})
    await expect(console.row(QUEUE)).to_contain_text("order.*")
    await console.photograph("routing-bindings")

    await publish(console, "refund")
    await console.shows("the message was discarded")
    await console.press("Done")
    await publish(console, "order.paid")
    await console.shows("Routed to 1 queue")
    await console.photograph("routing-published")
    await console.follow(QUEUE, console.dialog)
    await expect(console.row(QUEUE)).to_contain_text("Message TTL: 1 h")
    await expect(console.main.locator("img")).to_have_count(0)
    await console.photograph("routing-queues")
    assert (await client.routing.get_queue(QUEUE)).ready_messages == 1

    for tab, name in (("Bindings", ""), ("Queues", QUEUE), ("Exchanges", "orders")):
        await console.follow(tab)
        await expect(console.page.get_by_role("table", name=tab)).to_be_visible()
        await console.press("Delete")
        await console.submit("Delete", {f"Type {name} to confirm": name} if name else None)
        await expect(console.row(name or QUEUE)).to_have_count(0)
    assert await client.routing.list_queues() == []

    await console.open("protocols")
    await console.shows("AMQP")
    await expect(console.row("Node 1")).to_contain_text(cluster.nodes[1].amqp_endpoint)
