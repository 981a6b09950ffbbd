"""The console declares a queue for JMS and STOMP clients, and shows their consumers."""

import asyncio
import zlib
from contextlib import closing

import pytest
from playwright.async_api import expect

from node.base.filters.java_values import JavaFloat
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import encode_frame
from node.protocols.activemq.openwire.primitive_maps import write_map
from tests.activemq.stomp.peer import peers
from tests.real_nodes import cluster_fixture
from tests.simulation.openwire.client import text_content, wire_format

pytestmark = pytest.mark.exhaustive

MARKUP = "<b>eu</b>"
SELECTOR = f"region = '{MARKUP}'"


cluster = cluster_fixture(1, http=True, activemq=True, scope="module")


async def jms_consumer(endpoint, queue):
    """Opens a consumer as ActiveMQ's client does, without the cost of a JVM."""
    _, writer = await asyncio.open_connection(*endpoint.split(":"))
    for command in (
        wire_format(inactivity_ms=30_000),
        c.OpenConnection(c.ConnectionId("ID:jms"), client_id=MARKUP),
        c.OpenConsumer(
            c.ConsumerId("ID:jms", 1, 1),
            destination=c.WireQueue(queue),
            prefetch=7,
            selector=SELECTOR,
        ),
    ):
        writer.write(encode_frame(command))
    return writer


async def test_a_queue_is_created_with_partitions_and_replicas(console, client):
    await console.open("queues")
    await console.press("Create queue")
    await console.dialog.get_by_text("More settings").click()
    console.expect_error("DeclareQueue")
    await console.submit(
        "Create", {"Name": "orders", "Partitions": "3", "Replicas": "3"}, refusal="3"
    )
    await console.submit("Create", {"Replicas": "1"})
    await console.shows("Created orders.")
    config = (await client.admin.describe_topic("orders")).topic.config
    assert (config.partitions, config.replication_factor) == (3, 1)


async def test_a_policy_does_not_hide_the_selector_of_a_queue(console, client):
    policy = {"dead_letter_exchange": ""}
    await client.routing.declare_queue("letters", selector=SELECTOR, policy=policy)
    await console.open("queues/default/letters/settings")
    settings = console.main.get_by_label("Queue settings")
    await expect(settings).to_contain_text("Dead-letter exchangeThe default exchange (policy)")
    await expect(settings).to_contain_text(f"Selector{SELECTOR}Durable")


async def test_consumers_show_their_selectors_groups_and_connections(console, cluster):
    node = cluster.nodes[1]
    with peers([node.stomp_endpoint]) as connect:
        peer = await asyncio.to_thread(connect)
        send = {"JMSXGroupID": MARKUP, "region": MARKUP}
        await asyncio.to_thread(peer.send, "/queue/parcels", "letter", **send)
        await asyncio.to_thread(peer.subscribe, "/queue/parcels", id=MARKUP, selector="weight > 30")
        with closing(await jms_consumer(node.openwire_endpoint, "parcels")):
            await console.open("queues/default/parcels/consumers")
            await expect(console.row("Consumers", "STOMP")).to_contain_text("weight > 30")
            await expect(console.row("Consumers", "OpenWire")).to_contain_text(
                f"Selector {SELECTOR}"
            )
            prefetch = console.row("Consumers", "OpenWire").get_by_role("cell").nth(3)
            await expect(prefetch).to_have_text("7")
            session = console.row("Sessions", "shared by").filter(has_text=SELECTOR)
            await expect(session.get_by_role("cell").nth(2)).to_have_text("1")  # its groups
            await expect(console.main.locator("b")).to_have_count(0)
            await console.photograph("selectors")
            await console.row("Consumers", "OpenWire").get_by_role("link").click()
            details = console.main.get_by_label("Details")
            await expect(details).to_contain_text(f"Client name{MARKUP}")
            await expect(details).to_contain_text("Heartbeat30 s")


async def jms_send(endpoint, queue, messages):
    """Sends triples of a message class, its content and whether to compress that."""
    _, writer = await asyncio.open_connection(*endpoint.split(":"))
    producer = c.ProducerId("ID:sender", 1, 1)
    writer.write(encode_frame(wire_format(inactivity_ms=30_000)))
    writer.write(encode_frame(c.OpenConnection(c.ConnectionId("ID:sender"))))
    for number, (kind, content, is_compressed) in enumerate(messages, start=1):
        message = kind(
            producer,
            c.WireQueue(queue),
            message_id=c.MessageId(None, producer, number),
            content=zlib.compress(content) if is_compressed else content,
            is_compressed=is_compressed,
        )
        writer.write(encode_frame(message))
    return writer


async def test_the_bodies_of_dead_letters_are_readable_and_nothing_suggests_deleting_them(
    console, cluster
):
    order = write_map({"order": 2**60 + 1, "city": MARKUP, "weight": JavaFloat(0.1)})
    stream = b"\x01\x01\x09\x00\x06\xed\xa0\xbd\xed\xb3\xa6"  # true, and a parcel in Java's UTF-8
    as_json = f'{{"order": {2**60 + 1}, "city": "{MARKUP}", "weight": 0.1}}'
    shown = {
        (c.MapMessage, order, False): as_json,
        (c.MapMessage, order, True): as_json,
        (c.StreamMessage, stream, True): '[true, "\U0001f4e6"]',
        (c.TextMessage, text_content("plain words"), True): "plain words",
        (c.BytesMessage, order, False): "0x 00 00 00 03",
        (c.MapMessage, order[:-1], False): "0x 00 00 00 03",
        (c.StreamMessage, bytes(8 << 20), True): "0x 78",
    }
    with closing(await jms_send(cluster.nodes[1].openwire_endpoint, "ActiveMQ.DLQ", shown)):
        await console.open("")
        await console.shows("7 dead letters in ActiveMQ.DLQ")
        await expect(console.main).not_to_contain_text("ActiveMQ.DLQ has no consumers")
        await console.photograph("dead-letter-queue")
        for route in ("topics/ActiveMQ.DLQ/records", "queues/default/ActiveMQ.DLQ/records"):
            await console.open(route)
            for offset, text in enumerate(shown.values()):
                link = console.page.get_by_role("link", name=f"0:{offset}", exact=True)
                await expect(console.main.get_by_role("row").filter(has=link)).to_contain_text(text)
        await console.follow("0:1")
        await expect(console.dialog.get_by_label("Value")).to_contain_text('"weight": 0.1')
        await expect(console.dialog).to_contain_text("JMS typeMapMessage")
        await console.photograph("map-message")
