"""The console manages exchanges, queues and bindings, and shows the AMQP listeners.

Queues and consumer groups appear under the names that users gave them.
"""

from __future__ import annotations

import asyncio
import re

import pytest
from confluent_kafka import Consumer, ShareConsumer, TopicPartition
from playwright.async_api import expect

from node.definitions.source import DefinitionsSource
from node.store.metadata.topics.names import escape
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

QUEUE = "<img src=x>/jobs"
LONG = "очередь/" * 17
ESCAPED = re.compile(r"\.(esc|sha)\b")


cluster = cluster_fixture(1, http=True, amqp=True, kafka=True, scope="module")


async def publish(console, routing_key):
    await console.follow("Routing")
    await console.press("Publish", console.row("Exchanges", "orders"))
    await console.submit("Publish", {"Routing key": routing_key, "Body": "teapot"})


async def test_a_message_follows_the_topology_that_was_created(console, client, cluster):
    await console.open("routing")
    await console.press("Create exchange")
    await console.dialog.get_by_label("Type").select_option("EXCHANGE_TYPE_TOPIC")
    await console.submit("Create", {"Name": "orders"})
    await expect(console.row("Exchanges", "orders")).to_contain_text("Topic")
    await console.photograph("routing-exchanges")
    await console.follow("Queues")
    await console.press("Create queue")
    await console.submit("Create", {"Name": QUEUE, "Message TTL": "1 h", "Maximum length": "10"})
    await console.follow(QUEUE)
    await console.follow("Bindings")
    await console.press("Create binding")
    await console.submit("Create", {"From exchange": "orders", "Routing key": "order.*"})
    await expect(console.row("Bindings", QUEUE)).to_contain_text("order.*")
    await console.photograph("routing-bindings")

    await publish(console, "refund")
    await console.shows("the message was discarded")
    await console.press("Done")
    await publish(console, "order.paid")
    await console.shows("Routed to 1 queue")
    await console.photograph("routing-published")
    await console.follow(QUEUE, console.dialog)
    await console.follow("Settings")
    await expect(console.main.get_by_label("Queue settings")).to_contain_text("Message TTL1 h")
    await expect(console.main.locator("img")).to_have_count(0)
    await console.photograph("routing-queues")
    assert (await client.routing.get_queue(QUEUE)).ready_messages == 1

    await console.follow("Bindings")
    await console.press("Delete", console.row("Bindings", QUEUE))
    await console.submit("Delete")
    await console.shows("No bindings")
    console.expect_error("status of 404")  # A poll can race with the deletion.
    await console.press("Delete", console.main)
    await console.submit("Delete", {f"Type {QUEUE} to confirm": QUEUE})
    await console.shows("No queues to show")
    await console.follow("Routing")
    await console.press("Delete", console.row("Exchanges", "orders"))
    await console.submit("Delete", {"Type orders to confirm": "orders"})
    await expect(console.row("Exchanges", "orders")).to_have_count(0)
    assert await client.routing.list_queues() == []

    await console.open("protocols")
    await console.shows("AMQP")
    await expect(console.row("Listeners", "Node 1")).to_contain_text(cluster.nodes[1].amqp_endpoint)


async def jump(console, text, kind):
    await console.press("Jump to…")
    await console.page.get_by_role("combobox", name="Name").fill(text)
    await console.page.get_by_role("option").filter(has_text=re.compile(f"{kind}$")).first.click()


async def test_queues_keep_their_names_and_their_figures_in_view(console, client):
    for name in ("mail:outbound", LONG):
        await client.routing.declare_queue(name)
        for body in (b"first", b"second"):
            await client.routing.publish("", body, routing_key=name)
    polled = await client.routing.get_queue("mail:outbound")
    (record,) = await client.pull(polled.topic, polled.subscription)
    await client.settle([record.receipt])

    await console.open("overview")
    await console.shows(f"{LONG} has no consumers")
    await expect(console.row("Largest backlogs", "mail:outbound")).to_contain_text("Polled")
    await expect(console.main).not_to_contain_text("mail:outbound has no consumers")
    for view in ("Topics", "Subscriptions", "Queues"):
        await console.follow(view)
        table = console.table(view)
        await expect(table).to_contain_text(LONG)
        await expect(console.main).not_to_contain_text(ESCAPED)
        await expect(table.get_by_role("columnheader").last).to_be_in_viewport(ratio=0.9)
    await console.photograph("queues")

    await jump(console, "amq.topic", "Exchange")
    await console.shows("From amq.topic")
    await console.follow("Overview")
    await console.follow(LONG, console.table("Largest backlogs"))
    await expect(console.page.get_by_role("heading", level=1)).to_have_text(LONG)
    await console.follow("Messages")
    await console.main.get_by_label("Start").select_option("offset")
    await console.main.get_by_label("Offset").fill("1")
    await console.press("Show")
    await console.until_routed()
    await expect(console.row("Unsettled records", "0:")).to_have_text([re.compile("second")])
    await console.follow("Trace", console.row("Unsettled records", "second"))
    await console.main.get_by_label("Topic").fill("mail:outbound")
    await console.press("Trace")
    await console.shows("mail:outbound 0:1")
    await jump(console, "mail:out", "Queue")
    await expect(console.page).to_have_title("mail:outbound · quorumq")
    await console.photograph("queue")


async def test_a_consumer_group_is_found_and_moved_to_an_offset(console, client, cluster):
    name = "billing@eu"
    await client.admin.create_topic("invoices")
    async with client.producer("invoices") as producer:
        for number in range(5):
            producer.send(b"%d" % number)

    def commit():
        consumer = Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": name})
        consumer.commit(offsets=[TopicPartition("invoices", 0, 1)], asynchronous=False)
        consumer.close()

    await asyncio.to_thread(commit)
    await console.open("groups")
    await expect(console.row("Consumer groups", name).get_by_role("cell").nth(1)).to_have_text("4")
    await console.photograph("groups")
    await console.open("subscriptions/invoices/" + escape(name))
    await console.shows("Start a consumer, or delete the consumer group if")
    await jump(console, name, "Consumer group")
    await console.press("Seek")
    await console.dialog.get_by_label("Move to").select_option("offset")
    await console.submit("Seek", {"Offset": "3", f"Type {name} to confirm": name})
    await expect(console.dialog).to_contain_text("it skips")
    await console.submit("Skip")
    await expect(console.row("Partitions", "invoices").get_by_role("cell").nth(2)).to_have_text("2")
    await console.photograph("group")
    assert (await client.admin.describe_consumer_group(name)).group.lag_records == 2


async def test_a_share_group_shows_what_its_member_holds(console, client, cluster):
    await client.admin.create_topic("images")
    await client.admin.create_subscription("images", "resizers", kind="queue")
    await client.send("images", b"teapot.png")
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "client.id": "resizer-1"}
    with ShareConsumer({**settings, "group.id": "resizers"}) as member:
        member.subscribe(["images"])
        while not await asyncio.to_thread(member.poll, 1):
            pass
        await console.open("groups/resizers")
        await expect(console.row("Members", "resizer-1")).to_contain_text("images: 0")
        await console.photograph("share-group")
        await console.follow("Unsettled records")
        await console.shows("teapot.png")
        await console.open("subscriptions/images/resizers/consumers")
        sessions = console.table("Sessions")
        await expect(sessions).to_contain_text("resizer-1")
        await expect(sessions).not_to_contain_text("Disconnected")
        await console.photograph("share-sessions")


async def test_a_stream_queue_is_created_and_shown(console, client):
    await console.open("queues")
    await console.press("Create queue")
    await console.dialog.get_by_label("Stream").check()
    await console.submit("Create", {"Name": "history", "Keep messages for": "1 h"})
    await expect(console.row("Queues", "history")).to_contain_text("Stream")
    await console.photograph("queues-with-stream")
    assert (await client.routing.get_queue("history")).config.retention_ms == 3_600_000
    await console.follow("history")
    await console.shows("No AMQP, JMS or STOMP client consumes it")
    await console.photograph("stream-queue")
    await console.follow("Settings")
    await console.shows("1 h")


async def test_a_virtual_host_shows_its_settings_and_limits(console, client):
    file = b"virtual_hosts: [{namespace: tenant, default_queue_type: quorum, queues_max: 7}]"
    await DefinitionsSource.parse(file, "file").apply_without_loss(client)
    await console.open("routing/vhosts")
    await expect(console.row("Virtual hosts", "tenant")).to_contain_text("quorum7")
