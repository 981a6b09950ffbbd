"""The console finds and corrects a waiting record and a dead letter, and moves a backlog."""

import re
from urllib.parse import quote

import pytest
from playwright.async_api import expect

from node.store.metadata.topics.names import escape
from quorumq.records import RecordOptions
from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture
from tests.simulation.consume.move_harness import backlog

pytestmark = pytest.mark.timeout(300)

cluster = cluster_fixture(1, http=True, scope="module")


async def move_list(console, destination, announced, **fields):
    await console.press("Move records")
    await console.submit("Move", {"Destination queue or topic": destination, **fields})
    await expect(console.dialog).to_contain_text(f"It moves {announced}.")
    await console.submit("Move")


async def test_a_move_takes_what_the_list_selects_within_its_virtual_host(console, client):
    await client.routing.declare_queue("other")
    jobs, other = [
        (await client.routing.declare_queue(name, namespace=escape("/prod"))).queue.topic
        for name in ("jobs", "other")
    ]

    async def moved():
        values = await backlog(client, other)
        await client.admin.purge(other, "queue")
        return values

    for value in b"dead", b"failing", b"held":
        await client.send(jobs, value)
    dead, failing, held = await client.pull(jobs, "queue", 3, wait_ms=20_000, lease_ms=600_000)
    await client.settle([dead.receipt], "dead_letter")
    await client.settle([failing.receipt], "retry")
    await client.send(jobs, b"delayed", options=RecordOptions(delay_ms=600_000))
    for value in b'{"id": 7}', b'{"id": 8}', b"last":
        await client.send(jobs, value)
    records = f"subscriptions/{quote(jobs, safe='')}/queue/records"

    for query, announced, value in (
        ("state=dead", "1 dead letter", b"dead"),
        ("state=failing", "1 record", b"failing"),
        ("state=delayed", "1 record", b"delayed"),
        ("start=offset&at=6", "1 record", b"last"),
    ):
        await console.open(f"{records}?{query}")
        await move_list(console, "other", f"{announced} to /prod/other")
        assert await moved() == [value]

    await console.open(f"{records}?state=waiting")
    await console.main.get_by_label("Filter").fill("body.id == 7")
    await move_list(console, "other", "1 record to /prod/other")
    assert await moved() == [b'{"id": 7}']
    assert await backlog(client, "other") == []

    await client.settle([held.receipt])
    await console.open(records)
    await move_list(console, "default/other", "1 record to other")
    assert await backlog(client, "other") == [b'{"id": 8}']


@pytest.mark.exhaustive
async def test_a_long_list_is_moved_in_parts(console, client):
    for name in "reminders", "parked":
        await client.routing.declare_queue(name)
    async with client.producer("reminders") as producer:
        for _ in range(2_500):
            producer.send(b"now")
            producer.send(b"later", options=RecordOptions(delay_ms=600_000))
    await console.open("subscriptions/default%2Freminders/queue/records?state=delayed")
    await move_list(console, "parked", "2,400 records to parked", **{"At most": "2400"})
    assert await backlog(client, "parked") == [b"later"] * 2_400


@pytest.mark.exhaustive
async def test_a_dead_letter_topic_is_in_the_namespace_of_its_subscription(console, client):
    for name in "shop/sales", "shop/failed", "failed":
        await client.admin.create_topic(name)
    await console.open("subscriptions")
    await console.press("Create subscription")
    fields = {"Name": "workers", "Topic": "shop/sales", "Dead-letter topic": "failed"}
    await console.submit("Create", fields)
    described = await client.admin.describe_subscription("shop/sales", "workers")
    assert described.subscription.config.dead_letter_topic == "shop/failed"


@pytest.mark.exhaustive
async def test_records_are_edited_and_moved(console, client):
    for name in "orders", "slow":
        await client.routing.declare_queue(name)
    for value in b"failed", b"wrong", b"plain":
        await client.send("orders", value)
    (pulled,) = await client.pull("orders", "queue", wait_ms=20_000)
    await client.settle([pulled.receipt], "dead_letter")

    async def is_in_transit():
        return not (await client.routing.get_queue("orders")).account.kept_dead_letters

    await until_none(is_in_transit)
    await console.open("subscriptions/default%2Forders/queue/records")
    for old, new, button in ("wrong", "<b>é</b>", "Replace"), ("failed", "mended", "Redrive"):
        await console.press("Edit", console.row("Unsettled records", old))
        await expect(console.dialog.get_by_label("Body", exact=True)).to_have_value(old)
        await console.submit(button, {"Body": new})
        await expect(console.row("Unsettled records", new)).to_be_visible()
    await move_list(console, "slow", "3 records to slow")

    async def left_behind():
        return await backlog(client, "orders")

    await until_none(left_behind)
    assert await backlog(client, "slow") == [b"plain", "<b>é</b>".encode(), b"mended"]


@pytest.mark.exhaustive
async def test_a_filter_finds_records_to_edit_move_and_cancel(console, client):
    for name in "carts", "held":
        await client.routing.declare_queue(name)
    async with client.producer("carts") as producer:
        for note in b"wrong", b"slow", b"void":
            producer.send(b'{"id": 7, "note": "%b"}' % note)
        producer.send(b'{"id": 7, "note": "%b"}' % (b"large" * 14_000))
        for _ in range(21_000):  # A round ends with the page that reaches 20,000 records.
            producer.send(b'{"id": 8}')
            await producer.ready()
        producer.send(b'{"id": 7, "note": "late"}')

    def row(text):
        return console.row("Unsettled records", text)

    async def lists(*notes):
        await expect(row('"id"')).to_have_text([re.compile(note) for note in notes])

    await console.open("subscriptions/default%2Fcarts/queue/records")
    await console.main.get_by_label("Filter").fill("body.id == 7")
    await console.press("Show", console.main)
    await lists("wrong", "slow", "void")
    await console.shows("Some records are too large to search here.")
    await console.press("Read more")
    await console.shows("Read 21,005 records. There are no more.")
    await lists("wrong", "slow", "void", "late")
    await console.press("Move records")
    await expect(console.dialog.get_by_label("Filter")).to_have_value("body.id == 7")
    await console.press("Cancel", console.dialog)

    await console.press("Edit", row("wrong"))
    await console.submit("Replace", {"Body": '{"id": 9}'})
    await lists("slow", "void")
    await console.press("Move", row("slow"))
    await console.submit("Move", {"Destination queue or topic": "held"})
    await lists("void")
    await console.press("Cancel", row("void"))
    await console.submit("Cancel record")
    await lists()
    assert await backlog(client, "held") == [b'{"id": 7, "note": "slow"}']
