"""Every view shows a busy cluster without errors. CONSOLE_SCREENSHOTS=DIR saves screenshots."""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import re

import pytest
from playwright.async_api import expect

from tests.operations.console.jobs import create_queue, fail_jobs

TIMEOUT = "ConnectTimeout: smtp.example.com:587 did not answer within 10 s"
GROUP = "source=default/invoices&subscription=workers&reason=KeyError: 'vat_id'"
# Maps a name to a route and to text that appears only once the view has its data.
VIEWS = {
    "overview": ("", "analytics of orders has no consumers"),
    "charts": ("charts", "Event loop delay"),
    "topics": ("topics", "Healthy"),
    "topic": ("topics/orders", "No consumers"),
    "records": ("topics/orders/records", "customer-"),
    "record": ("topics/orders/records?record=0:1", "order.placed"),
    "partitions": ("topics/orders/partitions", "Partition 5"),
    "producers": ("topics/orders/producers", "checkout"),
    "topic-settings": ("topics/orders/settings", "retention_ms"),
    "subscriptions": ("subscriptions", "No consumers"),
    "subscription": ("subscriptions/orders/analytics", "has no consumers"),
    "subscription-settings": ("subscriptions/orders/billing/settings", "1 minDefault"),
    "unsettled": ("subscriptions/orders/analytics/records", "customer-"),
    "consumers": ("subscriptions/orders/billing/consumers", "billing-7f9c"),
    "leases": ("subscriptions/orders/billing/leases", "With the session"),
    "positions": ("subscriptions/orders/billing/partitions", "Partition 5"),
    "dead-letter-topics": ("dead-letters", "workers on invoices"),
    "reasons": ("dead-letters/invoices-failed", TIMEOUT),
    "dead-letters": (f"dead-letters/invoices-failed?{GROUP}", "invoice-2"),
    "dead-letter": (f"dead-letters/invoices-failed?{GROUP}&record=0:0", "Why it failed"),
    "trace": ("trace?topic=invoices&key=invoice-30", "Redriven as"),
    "trace-search": ("trace?topic=orders&key=customer-1", "newest first"),
    "nodes": ("nodes", "Controller"),
    "node": ("nodes/2", "Leads partitions"),
    "no-protocols": ("protocols", "No protocol listeners"),
    "mqtt": ("mqtt", "No persistent sessions"),
    "operations": ("operations", "Succeeded"),
    "access": ("access", "No users yet"),
    "unknown-tab": ("topics/orders/constructor", "Size of one replica"),
    "unknown": ("no-such-view", "There is no such page"),
}


@pytest.mark.timeout(600)  # Screenshots are slow on a loaded machine.
async def test_every_view_shows_its_data(console, client):
    await console.open("")
    await console.shows("No topics yet")
    await console.photograph("empty")
    await prepare(client)
    async with asyncio.TaskGroup() as tasks:
        load = [tasks.create_task(place_orders(client)), tasks.create_task(bill_orders(client))]
        load.append(tasks.create_task(send_mail(client)))
        for name, (route, text) in VIEWS.items():
            await console.open(route)
            await console.shows(text)
            await expect(console.page.get_by_label("Loading")).to_have_count(0)
            await console.photograph(name)
        await check_usage(console)
        await console.open("subscriptions")
        await console.press("Create subscription")
        await console.photograph("form")
        await console.press("Cancel")
        await console.press("Jump to…")
        await console.page.get_by_role("combobox", name="Name").fill("orders")
        await expect(console.page.get_by_role("option", name="billing on orders")).to_be_attached()
        await console.photograph("palette")
        for task in load:
            task.cancel()


async def check_usage(console):
    await console.open("queues")
    cells = console.row("Queues", "mail").get_by_role("cell")
    await expect(cells.nth(4)).to_have_text("1")  # its consumers
    for rate in (cells.nth(5), cells.nth(6)):
        await expect(rate).to_have_text(re.compile(r"[1-9].*/s"))
    await console.photograph("busy-queues")
    await console.open("")
    await expect(console.row("Nodes", "Node 2")).to_contain_text(re.compile(r"\d%[\d.]+ MiB"))
    await console.photograph("busy-overview")


async def send_mail(client):
    await client.routing.declare_queue("mail")
    async with client.consumer("mail", "queue") as consumer:
        while True:
            await client.send("mail", b"hello")
            (await anext(consumer)).ack()
            await asyncio.sleep(0.5)


async def prepare(client):
    await client.admin.create_topic("orders", partitions=6, retention_ms=7 * 86_400_000)
    await client.admin.create_topic("audit/events", partitions=2, retention_bytes=10 << 30)
    for name in ("billing", "analytics"):
        await client.admin.create_subscription("orders", name, kind="queue")
    await client.admin.create_subscription("audit/events", "archive", kind="stream")
    await create_queue(client, "invoices")
    reasons = [TIMEOUT, "KeyError: 'vat_id'", TIMEOUT]
    failures = {f"invoice-{number + 1}": reasons[number % 3] for number in range(12)}
    await fail_jobs(client, "invoices", failures)
    await fail_jobs(client, "invoices", {"invoice-30": "HTTP 503 from the PDF service"})
    await client.admin.redrive("invoices-failed", reason_contains="HTTP 503")


async def place_orders(client):
    numbers = itertools.count()
    async with client.producer("orders", name="checkout") as producer:
        for turn in itertools.count():
            for number in itertools.islice(numbers, round(40 + 20 * math.sin(turn / 8))):
                item = {"sku": f"TEA-{number % 97}", "quantity": 1 + number % 3}
                order = {"order": 81_000 + number, "currency": "EUR", "items": [item]}
                key, headers = f"customer-{number % 20}".encode(), {"type": "order.placed"}
                producer.send(json.dumps(order).encode(), key=key, headers=headers)
            await asyncio.sleep(0.5)


async def bill_orders(client):
    options = {"name": "billing-7f9c", "window_records": 200}
    async with client.consumer("orders", "billing", **options) as consumer:
        await anext(consumer)  # This record stays leased.
        async for record in consumer:
            record.ack()
