"""The console and the command line list, search and show the records that clients have sent."""

import asyncio
import json
import re
from datetime import datetime

import pytest
from playwright.async_api import expect

from tests.integration.command import quorumq
from tests.integration.watching import until_none
from tests.mqtt.device import Device
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

cluster = cluster_fixture(1, http=True, mqtt=True, scope="module")


async def send_in_turns(client, topic, partitions, rounds, each):
    """Sends `each` records to one partition after another. Returns their positions by time."""
    stored = []
    async with client.producer(topic) as producer:
        for partition in [*partitions] * rounds:
            sends = [producer.send(b"job", partition=partition) for _ in range(each)]
            stored += await asyncio.gather(*sends)
    stored.sort(key=lambda it: (it.append_time_ms, it.partition, it.offset))
    return [f"{it.partition}:{it.offset}" for it in stored]


def positions(console, table="Records"):
    return console.table(table).locator("tbody td:first-child")


async def printed_positions(cluster, *command):
    ended = await quorumq(cluster, *command, "-o", "jsonl")
    rows = map(json.loads, ended.out.splitlines())
    return [f"{row['partition']}:{row['offset']}" for row in rows], ended.err


async def search(console, text):
    await console.main.get_by_label("Search records").fill(text)
    await console.press("Search", console.main)
    await console.until_routed()


async def copied(console, button):
    await console.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await console.page.evaluate("navigator.clipboard.writeText('')")
    await console.press(button, console.dialog)

    async def is_empty():
        return not await console.page.evaluate("navigator.clipboard.readText()")

    await until_none(is_empty)
    return await console.page.evaluate("navigator.clipboard.readText()")


async def test_partitions_are_merged_by_time(console, client, cluster):
    await client.admin.create_topic("orders", partitions=3)
    await client.admin.create_subscription("orders", "packers", kind="queue")
    sent = await send_in_turns(client, "orders", (2, 0, 1), rounds=40, each=7)
    for start in ("start=time&at=1", "start=oldest&search=job"):
        await console.open(f"topics/orders/records?{start}")
        await expect(positions(console)).to_have_text(sent[:50])
    await console.open("topics/orders/records")
    await expect(positions(console)).to_have_text(sent[:-51:-1])
    await console.open("subscriptions/orders/packers/records")
    await expect(positions(console, "Unsettled records")).to_have_text(sent[:50])
    await console.press("Next")
    await expect(positions(console, "Unsettled records")).to_have_text(sent[50:100])

    assert await printed_positions(cluster, "read", "orders", "--from", "-1h") == (sent, "")
    listed, warning = await printed_positions(cluster, "record", "browse", "orders", "packers")
    assert listed == sent[:100]
    assert "only the first 100 are listed" in warning


async def test_more_partitions_than_a_request_can_name_are_merged(console, client):
    await client.admin.create_topic("wide", partitions=102)
    sent = await send_in_turns(client, "wide", (101, 0, 100, 1), rounds=15, each=9)
    await console.open("topics/wide/records?start=oldest")
    await expect(positions(console)).to_have_text(sent[:50])
    await console.open("topics/wide/records")
    await expect(positions(console)).to_have_text(sent[:-51:-1])


async def test_dead_letters_are_listed_oldest_first(client, cluster):
    await client.admin.create_topic("failed", partitions=3)
    await client.admin.create_topic("jobs", partitions=3)
    await client.admin.create_subscription("jobs", "work", kind="queue", dead_letter_topic="failed")
    keys = [b"%d" % number for number in range(12)]
    async with (
        client.consumer("jobs", "work") as consumer,
        client.reader("failed") as letters,
    ):
        stored = []
        for key in keys:
            await client.send("jobs", b"job", key=key)
            (await anext(consumer)).dead_letter(reason="broken")
            stored.append(await anext(letters))
    assert len({it.partition for it in stored[:6]}) > 1
    listed, warning = await printed_positions(cluster, "dlq", "list", "failed", "--count", "6")
    assert listed == [f"{it.partition}:{it.offset}" for it in stored[:6]]
    assert "only the first 6 are listed" in warning


async def test_a_search_covers_a_busy_partition_and_escaped_text(console, client):
    await client.admin.create_topic("cities", partitions=12)
    city = json.dumps({"city": "Москва"})
    async with client.producer("cities") as producer:
        for value in (city, json.dumps({"Message": city}), *["other"] * 2998):
            producer.send(value.encode(), partition=5)
    await console.open("topics/cities/records")
    await search(console, "москва")
    await console.shows("Read 3,000 records. This is the beginning of the topic.")
    await expect(positions(console)).to_have_text(["5:1", "5:0"])

    await console.main.get_by_label("Start", exact=True).select_option("oldest")
    await search(console, "Message")
    await expect(positions(console)).to_have_text(["5:1"])
    await console.page.go_back()
    await expect(positions(console)).to_have_text(["5:1", "5:0"])
    await expect(console.main.get_by_label("Search records")).to_have_value("москва")
    await expect(console.main.get_by_label("Start", exact=True)).to_have_value("newest")

    await console.open("events")
    await console.main.get_by_label("Filter by name").fill("cities")
    await console.main.get_by_label("Show").select_option("losses")
    await console.press("Filter")
    await console.until_routed()
    await console.page.go_back()
    await expect(console.main.get_by_label("Filter by name")).to_have_value("")
    await expect(console.main.get_by_label("Show")).to_have_value("")


async def test_an_open_transaction_is_not_the_end(console, client, cluster):
    await client.admin.create_topic("ledger", partitions=1)
    await client.send("ledger", b"before")
    transaction = await client.transaction(timeout_ms=600_000).start()
    transaction.send("ledger", b"open")
    await transaction.flush()
    await client.send("ledger", b"behind")
    for start in ("newest", "oldest"):
        await console.open(f"topics/ledger/records?start={start}")
        await console.shows("Later records of partition 0 wait behind an open transaction.")
        await console.shows("Read 1 record. No others can be read now.")
    await client.admin.create_subscription("ledger", "books", kind="queue")
    for command in (
        "record browse ledger books",
        "dlq list ledger",
        'read ledger --filter key=="a"',
    ):
        ended = await quorumq(cluster, *command.split())
        assert "open transactions hold back the records from 0:1 on" in ended.err
    assert ended.err.endswith("continue with --offsets 0:1\n")
    await transaction.commit()

    async def is_held_back():
        return (await client.admin.list_offsets("ledger", {0: "latest"}))[0].offset < 3

    await until_none(is_held_back)
    await console.page.reload()
    await console.shows("Read 3 records. This is the end of the topic.")
    await expect(console.main).not_to_contain_text("open transaction")


async def test_keys_headers_and_payloads_stay_whole(console, client, cluster):
    await client.admin.create_topic("exact", partitions=1)
    binary = bytes(range(256)) * 2
    spaced = "  two  spaces\n\tand a line "
    await client.send("exact", binary, key=binary, headers={"raw": binary, "text": spaced})
    await console.open("topics/exact/records?record=0:0")
    shown = console.dialog.locator(".copyable code")
    await expect(shown).to_have_count(3)
    in_hex = f"0x {binary.hex(' ')}"
    assert await shown.all_inner_texts() == [in_hex, in_hex, spaced]
    await console.photograph("record")
    assert await copied(console, "Copy key") == in_hex
    assert await copied(console, "Copy header text") == spaced
    assert bytes.fromhex(await copied(console, "Copy")) == binary
    await console.press("Close")

    await console.press("Publish record")
    await console.submit("Publish", {"Key": " a  b ", "Headers": "tag: one\ntag:  two "})
    published = await client.admin.get_record("exact", 0, 1)
    assert published.key == b" a  b "
    assert [it[:2] for it in published.headers] == [("tag", "one"), ("tag", " two ")]

    await client.routing.declare_queue("mail")
    await console.open("queues/default/mail")
    await console.press("Publish with properties")
    await console.submit("Publish", {"Headers": "tag: 1\ntag: 2"}, refusal='"tag" is given twice')

    def retain():
        with Device(cluster.nodes[1].mqtt_url, "panel") as panel:
            panel.publish("state/hall", spaced.encode() * 40, retain=True)

    await asyncio.to_thread(retain)
    await console.open("mqtt/retained")
    await console.press("Show", console.row("Retained messages", "state/hall"))
    assert await console.dialog.get_by_label("Value", exact=True).inner_text() == spaced * 40
    assert await copied(console, "Copy") == spaced * 40


async def test_times_and_settings_are_not_rounded(console, client):
    await client.admin.create_topic("audit", partitions=1, retention_ms=252 * 3_600_000)
    await client.admin.create_subscription("audit", "archive", kind="stream")
    await console.open("topics")
    await expect(console.row("Topics", "audit")).to_contain_text("252 h")

    await console.open("subscriptions/audit/archive")
    await console.press("Seek")
    await console.dialog.get_by_label("Move to").select_option("time")
    moment = "2020-01-02T03:04:05"
    async with console.page.expect_request(re.compile("admin/Seek")) as seek:
        await console.submit("Seek", {"Local time": moment, "Type archive to confirm": "archive"})
    sought_ms = (await seek.value).post_data_json["start"]["time_ms"]
    assert sought_ms == datetime.fromisoformat(moment).timestamp() * 1000
