"""The main flows of the console work in a browser against three nodes."""

from __future__ import annotations

import asyncio
import re

import pytest
from playwright.async_api import expect

from bench.scenarios.console_cost import OVERVIEW_POLLS
from tests.operations.console.jobs import create_queue, fail_jobs

pytestmark = pytest.mark.timeout(300)
MARKUP = '<img src=x onerror="document.title=1"><b id="injected">&amp;</b>'


async def test_a_failed_job_is_found_redriven_and_completed(console, client):
    await create_queue(client, "invoices")
    timeout, declined = "SMTP timeout", "Card declined"
    await fail_jobs(client, "invoices", {"job-1": timeout, "job-2": timeout, "job-3": declined})

    # The console reports the result of a redrive only if it takes less than 4 s by this clock.
    await console.page.add_init_script("performance.now = () => 0")
    await console.open("")
    problem = console.page.get_by_role("listitem").filter(has_text="3 dead letters in invoices")
    await console.follow("Review dead letters", problem)
    await expect(console.row("Reasons", timeout).get_by_role("cell").nth(2)).to_have_text("2")
    await console.follow(timeout)
    await console.row("Dead letters", "job-2").get_by_role("link").click()
    await expect(console.dialog).to_contain_text(re.compile(f"Why it failed{timeout}"))
    await console.press("Redrive", console.dialog)
    await console.submit("Redrive")

    timeline = console.page.get_by_role("region", name="workers")
    steps = ["Stored at", "Attempt 1 failed", "Attempt 2 failed", "Dead-lettered", "Redriven as"]
    await expect(timeline.get_by_role("listitem")).to_contain_text([*steps, "Waiting"])
    async with client.consumer("invoices", "workers") as consumer:
        record = await anext(consumer)
        assert record.key == b"job-2"
        await expect(timeline).to_contain_text("Leased")
        record.ack()
    await expect(timeline.get_by_role("listitem")).to_contain_text([*steps, "Settled"])

    await console.open("dead-letters/invoices-failed")
    await console.press("Redrive all", console.row("Reasons", declined))
    await console.submit("Redrive")
    await console.shows("Redrove 1 dead letter")
    await console.follow(timeout)
    await console.page.get_by_label("Select all").check()
    await console.press("Discard 1 selected")
    await console.submit("Discard")
    await console.shows("No such dead letters")
    await console.follow("Operations")
    await expect(
        console.row("Operations", "invoices-failed").filter(has_text="Succeeded")
    ).to_have_count(3)


async def test_topics_and_subscriptions_are_created_edited_and_deleted(console, client):
    console.expect_error("status of 400.*CreateTopic")
    console.expect_error("status of 404")  # A poll can race with a deletion.
    await console.open("topics")
    await console.press("Create topic")
    await console.submit(
        "Create", {"Name": "shop/cart", "Retention time": "3600"}, refusal="a duration with a unit"
    )
    await console.submit(
        "Create", {"Retention time": "7 d", "Partitions": "5000"}, refusal="1 to 1,000"
    )
    await console.submit("Create", {"Partitions": "2"})
    await console.shows("2 partitions · 3 replicas · Dedicated · Retention 7 d")
    await console.press("Edit")
    await console.submit("Save", {"Retention time": "", "Retention size": "1.5 GiB"})
    await console.shows("Retention 1536 MiB")
    config = (await client.admin.describe_topic("shop/cart")).topic.config
    assert (config.retention_ms, config.retention_bytes) == (0, 3 << 29)

    await console.press("Create subscription")
    await console.submit("Create", {"Name": "checkout", "Attempt limit": "4"})
    await expect(console.page.get_by_role("heading", level=1)).to_have_text("checkout")
    await console.press("Edit")
    await console.submit("Save", {"First retry delay": "5 s"})
    await console.follow("Settings")
    await expect(console.row("Settings", "First retry delay")).to_contain_text("5 s")
    await expect(console.row("Settings", "Attempt limit").get_by_role("cell").nth(1)).to_have_text(
        "4"
    )
    await client.send("shop/cart", b"teapot")
    await console.press("Purge")
    await console.submit("Purge", {"Type checkout to confirm": "checkout"})
    await console.shows("Purged 1 record.")
    await console.press("Seek")
    await console.submit("Seek", {"Type checkout to confirm": "checkout"})
    await console.follow("Unsettled records")
    await expect(console.row("Unsettled records", "teapot")).to_contain_text("Waiting")
    await console.press("Delete")
    await console.submit("Delete", {"Type checkout to confirm": "checkout"})
    await console.shows("No subscriptions to show")

    await console.press("Delete")
    await expect(console.dialog.get_by_role("button", name="Delete")).to_be_disabled()
    await console.submit("Delete", {"Type shop/cart to confirm": "shop/cart"})
    await console.shows("Deleted shop/cart.")
    assert "shop/cart" not in [topic.name for topic in await client.admin.list_topics()]


@pytest.mark.exhaustive
async def test_a_topic_is_compacted_and_gets_more_partitions(console, client):
    await client.admin.create_topic("profiles")
    for value in (b"first", b"second"):
        await client.send("profiles", value, key=b"ada")
    await console.open("topics/profiles/records")
    await console.press("Edit")
    await console.dialog.get_by_label("Compact by key").check()
    await console.submit("Save", {"Tombstone retention": "2 h"})
    await expect(console.dialog).to_contain_text("profiles: 1 message deleted")
    assert not (await client.admin.describe_topic("profiles")).topic.config.compaction
    await console.submit("Apply", {"Type profiles to confirm": "profiles"})
    await console.shows("Retention latest of each key")
    await console.press("Publish record")
    await console.dialog.get_by_label("Format").select_option("tombstone")
    await console.submit("Publish", {"Key": "ada"})
    await expect(console.row("Records", "null")).to_contain_text("ada")

    await console.press("Add partitions")
    await console.submit("Add", {"Partitions in total": "1"}, refusal="Enter more than 1.")
    await console.photograph("add-partitions")
    await console.submit("Add", {"Partitions in total": "3"})
    await expect(console.dialog).to_contain_text("deleted keys can come back")
    await console.submit("Apply", {"Type profiles to confirm": "profiles"})
    await console.shows("3 partitions · 3 replicas")
    config = (await client.admin.describe_topic("profiles")).topic.config
    assert (config.compaction, config.tombstone_retention_ms) == (True, 7_200_000)


async def test_records_are_published_searched_and_shown_in_each_format(console, client):
    await client.admin.create_topic("events", partitions=2)
    async with client.producer("events") as producer:
        producer.send(b"the oldest needle", key=b"a")
        for number in range(2500):
            producer.send(b"filler %d" % number, key=b"%d" % number)
    await client.send("events", b"\x00\xff\x10binary", key=b"blob")
    await console.open("topics/events/records")
    await console.press("Publish record")
    value = '{"id":9007199254740993,"tags":["a:b"]}'
    await console.submit("Publish", {"Value": value, "Key": "k-1", "Headers": "source: a:b"})
    await console.row("Records", "k-1").get_by_role("link").click()
    await console.page.reload()  # The link alone restores the open record.
    shown = console.dialog.get_by_label("Value", exact=True)
    await expect(shown).to_contain_text('"id": 9007199254740993')
    await expect(console.dialog).to_contain_text("sourcea:b")
    await console.press("Text", console.dialog)
    await expect(shown).to_have_text(value)
    await console.press("Hex", console.dialog)
    await expect(shown).to_contain_text("00000000  7b 22 69 64")
    await console.page.keyboard.press("Escape")
    await console.row("Records", "blob").get_by_role("link").click()
    await expect(shown).to_contain_text("00 ff 10 62")
    await console.press("Close")

    await console.page.get_by_label("Search records").fill("NEEDLE")
    await console.page.get_by_label("Start", exact=True).select_option("oldest")
    await console.press("Search")
    await console.shows("Read 2,503 records. This is the end of the topic.")
    await expect(console.page.locator("tbody tr")).to_contain_text(["the oldest needle"])
    await console.open("topics/events/records?partition=1&start=offset&at=700")
    await expect(console.page.locator("tbody tr").first).to_contain_text("1:700")
    await console.press("Read more")
    await console.shows("Read 400 records.")


@pytest.mark.exhaustive
async def test_leases_are_released_and_consumers_disconnected(console, client):
    await create_queue(client, "renders")
    await client.send("renders", b"frame")
    async with client.consumer("renders", "workers", name="gpu-7") as consumer:
        await anext(consumer)
        await console.open("subscriptions/renders/workers/consumers")
        await console.follow("1", console.row("Sessions", "gpu-7"))
        await console.press("Release")
        await console.submit("Release")
        await console.shows("Released 1 record.")
        assert (await anext(consumer)).delivery_count == 2
        await console.follow("Consumers")
        await console.press("Disconnect")
        await console.submit("Disconnect")
        await console.shows("Ended the session and released 1 record.")


@pytest.mark.exhaustive
async def test_a_record_is_cancelled_and_a_slow_redrive_stopped(console, client):
    await create_queue(client, "exports", attempts=1)
    await fail_jobs(client, "exports", {f"job-{it}": "Disk full" for it in range(60)})
    for value in (b"unwanted", b"needed"):
        await client.send("exports", value)
    await console.open("subscriptions/exports/workers/records")
    await console.press("Cancel", console.row("Unsettled records", "unwanted"))
    await console.submit("Cancel record")
    await console.shows("Cancelled the record.")
    await expect(console.page.locator("tbody tr")).to_have_text([re.compile("needed")])

    await client.admin.redrive("exports-failed", records_per_s_max=1)
    await console.follow("Operations")
    await expect(console.row("Operations", "exports-failed")).to_contain_text(
        re.compile(r"Running\s*\d+ done")
    )
    await console.press("Stop", console.row("Operations", "exports-failed"))
    await console.photograph("stop-operation")
    await console.submit("Stop operation")
    await expect(console.row("Operations", "exports-failed")).to_contain_text("Cancelled")


@pytest.mark.exhaustive
async def test_a_leader_is_moved_and_a_node_drained_and_returned(console, client):
    await client.admin.create_topic("placed")
    await console.open("topics/placed/partitions")
    await console.press("Move leader")
    target = await console.dialog.get_by_label("New leader").input_value()
    await console.submit("Move leader")
    await console.shows(f"Node {target} leads partition 0.")
    await expect(console.row("Partitions", "Partition 0")).to_contain_text(f"Node {target}")

    await console.open("nodes/3")
    await console.press("Drain")
    await console.submit("Drain")
    await console.follow("View progress")
    await expect(console.row("Operations", "Drain node")).to_contain_text("Running")
    await console.photograph("drain")
    await console.follow("Node 3", console.row("Operations", "Drain node"))
    await console.shows("Draining")
    await console.press("Return to service")
    await console.submit("Return to service")
    await expect(console.main).to_contain_text("Node 3Active")


async def test_markup_stays_text(console, client):
    await create_queue(client, "markup", attempts=1)
    text = MARKUP.encode()
    await client.send("markup", text, key=text, headers={MARKUP: MARKUP}, dedup_id=MARKUP)
    async with client.consumer("markup", "workers", name=MARKUP) as consumer:
        record = await anext(consumer)
        position = f"{record.partition}:{record.offset}"
        for route in (
            "subscriptions/markup/workers/consumers",
            "subscriptions/markup/workers/records",
            f"topics/markup/records?record={position}",
            f"trace?topic=markup&position={position}",
        ):
            await console.open(route)
            await check_text(console)
        record.retry(reason=MARKUP)
        await console.shows("Dead-lettered")
    await check_text(console)
    await console.follow("Inspect and redrive the dead letter")
    await expect(console.dialog).to_contain_text(f"Why it failed{MARKUP}")
    await check_text(console)
    await console.open("dead-letters/markup-failed")
    await console.press("Redrive all")
    await check_text(console)
    console.expect_error("status of 40[04]")
    await console.open("topics/%3Cb%20id=injected%3Ex")
    await console.shows("<b id=injected>x")
    await expect(console.page.locator("#injected")).to_have_count(0)


async def check_text(console):
    await expect(console.page.get_by_label("Loading")).to_have_count(0)
    await console.shows(MARKUP)
    await expect(console.page.locator("#injected, img[src=x]")).to_have_count(0)


@pytest.mark.exhaustive
async def test_the_keyboard_reaches_a_topic_and_dialogs_return_the_focus(console, client):
    await client.admin.create_topic("keyboard-topic")
    await console.open("operations")
    await expect(console.main).to_be_focused()
    keyboard = console.page.keyboard
    await keyboard.press("/")
    await expect(console.page.get_by_role("combobox")).to_be_focused()
    await keyboard.type("keyb")
    await expect(console.page.get_by_role("option")).to_have_count(1)
    await keyboard.press("Enter")
    await expect(console.page).to_have_title("keyboard-topic · quorumq")
    await expect(console.main).to_be_focused()
    edit = console.page.get_by_role("button", name="Edit")
    await edit.press("Enter")
    await expect(console.dialog.get_by_label("Replicas")).to_be_focused()
    await keyboard.press("Escape")
    await expect(edit).to_be_focused()
    await console.press("Switch theme")
    await console.page.reload()
    await expect(console.page.locator("html")).to_have_attribute("data-theme", "dark")


@pytest.mark.exhaustive
async def test_the_overview_polls_as_the_benchmark_does_and_not_while_hidden(console):
    page = console.page
    await page.clock.install()
    await page.add_init_script(_COUNT_OPEN_REQUESTS)
    await console.open("")
    await console.shows("All nodes")
    # Time then passes only between requests, so none is slow enough to delay the next.
    await page.clock.pause_at(await page.evaluate("Date.now() / 1000 + 3600"))
    await until_answered(page)
    await run_for(page, seconds=32)
    console.requests.clear()
    await run_for(page, seconds=30)
    seen = [(it.url.partition("/api/v1/")[2], it.post_data_json) for it in console.requests]
    expected = [(it.path, it.body) for it in OVERVIEW_POLLS for _ in range(30 // it.every_s)]
    # A poll with a longer interval falls into this period at most once.
    expected += [
        (it.path, it.body)
        for it in OVERVIEW_POLLS
        if it.every_s > 30 and (it.path, it.body) in seen
    ]
    assert sorted(seen, key=str) == sorted(expected, key=str)

    await page.evaluate(_SET_HIDDEN, True)
    console.requests.clear()
    await run_for(page, seconds=16)
    assert console.requests == []
    async with page.expect_request("**/GetStatistics"):
        await page.evaluate(_SET_HIDDEN, False)


# A request counts as open until its body is read; the page sets its next timer in the same task.
_COUNT_OPEN_REQUESTS = """{
  const original = fetch;
  window.openRequests = 0;
  window.fetch = async (url, options) => {
    window.openRequests++;
    try {
      const response = await original(url, options);
      const text = await response.text();
      return { ok: response.ok, status: response.status, text: async () => text };
    } finally {
      window.openRequests--;
    }
  };
}"""
_SET_HIDDEN = """(value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""


async def run_for(page, *, seconds):
    for _ in range(seconds):
        await page.clock.run_for(1000)
        await until_answered(page)


async def until_answered(page):
    while await page.evaluate("window.openRequests"):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def test_missing_libraries_are_explained(console):
    console.expect_error("vendor|dynamically imported module")
    await console.page.route("**/vendor/*", lambda route: route.fulfill(status=404))
    await console.open("")
    await expect(console.main).to_contain_text("python -m node.console.libraries")


async def test_the_console_is_useful_while_a_node_is_down(console, client, cluster):
    await client.admin.create_topic("survivor", partitions=3)
    await client.send("survivor", b"still here")
    await console.open("")
    await console.shows("Largest backlogs")
    console.expect_error("status of 50[34]|net::ERR_")
    cluster.kill(3)
    await expect(console.main).to_contain_text(re.compile("Node 3 (is down|gets nothing)"))
    await console.shows("lack a replica that is in sync")
    await console.photograph("node-down")
    await console.open("topics/survivor/partitions")
    await expect(console.row("Partitions", "3 down")).to_have_count(3)
    await console.follow("Records")
    await console.shows("still here")
    await cluster.restart(3)

    await console.open("nodes")
    await expect(console.row("Nodes", "Active")).to_have_count(3)
    cluster.kill(1)
    banner = console.page.get_by_role("alert").filter(has_text="which serves this console")
    await expect(banner).to_contain_text(f"node 2 (clients at {cluster.nodes[2].client_endpoint})")
    await console.photograph("serving-node-down")
    await cluster.restart(1)
    await expect(banner).to_have_count(0)
