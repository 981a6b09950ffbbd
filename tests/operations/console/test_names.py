"""The console shows and accepts the names of virtual hosts as AMQP clients spell them."""

from __future__ import annotations

from contextlib import asynccontextmanager
from urllib.parse import quote, urlsplit

import aio_pika
import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

LONG = "billing.invoices.reminders.second-notice.retry"

cluster = cluster_fixture(1, http=True, amqp=True, scope="module")


@asynccontextmanager
async def channel_in(cluster, vhost):
    url = urlsplit(cluster.nodes[1].amqp_url)._replace(path="/" + quote(vhost, safe=""))
    async with await aio_pika.connect(url.geturl()) as connection:
        yield await connection.channel()


async def test_forms_create_what_a_client_finds_in_its_virtual_host(console, cluster):
    await console.open("queues")
    for vhost, shown in {"/": "mail", "/prod": "/prod/mail", "shop eu": "shop eu/mail"}.items():
        await console.press("Create queue")
        await console.submit("Create", {"Name": "mail", "Namespace": vhost})
        await expect(console.main.get_by_role("link", name=shown, exact=True)).to_be_visible()
        async with channel_in(cluster, vhost) as channel:
            await channel.get_queue("mail")

    await console.follow("Routing")
    await console.press("Create exchange")
    mistyped = {"Name": "orders", "Namespace": "prod"}
    await console.submit("Create", mistyped, refusal="Did you mean /prod?")
    await console.submit("Create", {"Name": "/prod/orders", "Namespace": ""})
    await console.follow("orders", console.row("Exchanges", "/prod"))
    await console.press("Create binding")
    await expect(console.dialog.get_by_label("Namespace")).to_have_value("/prod")
    await console.submit("Create", {"Destination": "mail", "Routing key": "new"})
    async with channel_in(cluster, "/prod") as channel:
        exchange = await channel.get_exchange("orders")
        await exchange.publish(aio_pika.Message(b"teapot"), "new")
        queue = await channel.get_queue("mail")
        assert (await queue.get(no_ack=True)).body == b"teapot"

    await console.follow("Topics")
    await console.press("Create topic")
    await console.submit("Create", {"Name": "/prod/audit"})
    await expect(console.page.get_by_role("heading", level=1)).to_have_text("/prod/audit")
    await console.open("mqtt/mappings")
    await console.press("Create mapping")
    await console.submit(
        "Create mapping", {"Topic filter": "a/#", "Name of the target": "/prod/audit"}
    )
    await expect(console.row("Mappings", "a/#").get_by_role("cell").first).to_have_text("/prod")
    await console.open("definitions")
    await console.press("Export")
    await console.shows("subscription mqtt-mapping of audit in /prod")


async def test_a_name_is_shown_whole_and_found_as_it_is_shown(console, cluster):
    await console.page.set_viewport_size({"width": 1280, "height": 800})
    async with channel_in(cluster, "shop/eu") as channel:
        await channel.declare_queue(LONG, durable=True)
        await (await channel.declare_queue("gone", durable=True)).delete()
        jobs = await channel.declare_queue("jobs", durable=True)
        await jobs.consume(aio_pika.IncomingMessage.ack)
        await console.open("connections?queue=shop/eu/jobs")
        await expect(console.row("Connections", "shop/eu/jobs")).to_be_visible()

    await console.open("queues")
    cell = console.row("Queues", f"shop/eu/{LONG}").get_by_role("cell").first
    assert await cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")
    await console.photograph("queue-names")
    for text in ("shop/eu/jobs", "shop.2Feu.esc/jobs"):
        await console.main.get_by_label("Filter Queues").fill(text)
        await expect(console.table("Queues").get_by_role("link")).to_have_text(["shop/eu/jobs"])

    await console.open("events?name=shop/eu/gone")
    await expect(console.row("Events", "DeleteQueue")).to_contain_text("shop/eu/gone")
    await console.page.keyboard.press("Control+k")
    await console.dialog.get_by_role("combobox").fill("shop/eu/gone")
    await expect(console.dialog.get_by_role("option").first).to_contain_text("shop/eu/gone")


@pytest.mark.parametrize("vhost", ["depot/eu", "depot us"])
async def test_a_policy_applies_in_its_virtual_host(console, cluster, client, vhost):
    await client.routing.declare_queue("readings")
    await client.mqtt.set_mapping("readings/#", topic="readings")
    async with channel_in(cluster, vhost) as channel:
        await channel.declare_queue("capped", durable=True)
        await console.open("policies")
        await console.press("Create policy")
        fields = {"Name": "cap", "Namespace": vhost, "Pattern": "^capped$", "Maximum length": "5"}
        await console.submit("Create", fields)
        await console.press("Edit", console.row("Policies", f"{vhost}/cap"))
        await console.dialog.get_by_label("When full").select_option(label="Refuse")
        await console.submit("Save", {"Maximum length": "1"})
        await console.submit("Apply")  # With an MQTT mapping, refusing comes with a warning.
        await channel.default_exchange.publish(aio_pika.Message(b"fits"), "capped")
        with pytest.raises(aio_pika.exceptions.DeliveryError):
            await channel.default_exchange.publish(aio_pika.Message(b"too many"), "capped")
    await console.press("Delete", console.row("Policies", f"{vhost}/cap"))
    await console.submit("Delete")
    await expect(console.row("Policies", f"{vhost}/cap")).to_have_count(0)


async def test_mqtt_lists_are_filtered_by_namespace(console, client):
    retained = "plant.20eu.esc/mqtt.retained"
    await client.admin.create_topic(retained, compaction=True)
    await client.send(retained, b"21.5", key=b"hall/heat")
    await console.open("mqtt/retained")
    await console.shows("No retained messages")
    await console.main.get_by_label("Namespace").fill("plant eu")
    await console.press("Filter")
    await expect(console.row("Retained messages", "hall/heat")).to_contain_text("21.5")

    await client.admin.create_topic("meters")
    await client.mqtt.set_mapping("meters/#", topic="meters")
    await console.open("mqtt/mappings")
    await console.main.get_by_label("Filter Mappings").fill("nothing")
    await expect(console.row("Mappings", "meters/#")).to_have_count(0)
    await console.main.get_by_label("Filter Mappings").fill("default")
    await expect(console.row("Mappings", "meters/#")).to_be_visible()
