"""Each dialog that removes messages says how many, and removes no more than that."""

import pytest
from playwright.async_api import expect

from quorumq.v1.records_pb2 import Record
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.timeout(300)

REFUSED = "status of 409"

cluster = cluster_fixture(1, http=True, scope="module")


async def fill(client, name, count, **options):
    await client.routing.declare_queue(name)
    await client.routing.publish_many("", [Record(value=b"job", subject=name, **options)] * count)


async def waiting(client, name):
    return (await client.routing.get_queue(name)).account.waiting


async def test_a_purge_counts_delayed_messages_and_spares_later_ones(console, client):
    await fill(client, "busy", 6, delay_ms=600_000)
    await console.open("queues/default/busy")
    await console.press("Purge")
    await expect(console.dialog).to_contain_text("it deletes 6 messages")
    await fill(client, "busy", 40)
    await console.submit("Purge", {"Type busy to confirm": "busy"})
    await console.shows("Discarded 6 messages")
    assert await waiting(client, "busy") == 40


async def test_a_deletion_is_shown_again_for_another_queue_or_more_messages(console, client):
    console.expect_error(REFUSED)
    confirmation = {"Type reborn to confirm": "reborn"}
    await fill(client, "reborn", 37)
    await client.schedules.create_schedule(b"tick", queue="reborn", delay_ms=600_000)
    await console.open("queues/default/reborn")
    await console.press("Delete")
    await expect(console.dialog).to_contain_text("it deletes 37 messages")
    await expect(console.dialog).to_contain_text("1 schedule that publishes to it is deleted")

    await client.routing.delete_queue("reborn")
    await fill(client, "reborn", 5)
    console.expect_error("status of 404")  # The page may poll while there is no queue.
    await console.submit("Delete", confirmation)
    await expect(console.dialog).to_contain_text("it deletes 5 messages")
    assert await waiting(client, "reborn") == 5

    await fill(client, "reborn", 1)
    await console.dialog.get_by_label("Proceed even if the number rises further").check()
    await console.submit("Delete", confirmation)
    await console.shows("Deleted reborn")


async def test_a_policy_is_shown_again_once_it_would_delete_more(console, client):
    console.expect_error(REFUSED)
    await fill(client, "capped", 3)
    await console.open("policies")
    await console.press("Create policy")
    fields = {"Name": "cap", "Pattern": "^capped$", "Maximum length": "2"}
    await console.submit("Create", fields | {"Message TTL": "6M"}, refusal="is ambiguous")
    await console.submit("Create", {"Message TTL": ""})
    await expect(console.dialog).to_contain_text("capped: 1 message deleted")
    await fill(client, "capped", 200)
    await console.submit("Apply", {"Type cap to confirm": "cap"})
    await expect(console.dialog).to_contain_text("capped: 201 messages deleted")
    assert await waiting(client, "capped") == 203
    await console.submit("Apply", {"Type cap to confirm": "cap"})
    await console.shows("Saved cap")


async def test_definitions_are_not_applied_once_they_would_delete_more(console, client):
    await fill(client, "filed", 36)
    await console.open("definitions")
    text = "queues: [{name: filed, length_max: 10}]"
    await console.main.get_by_label("Definitions", exact=True).fill(text)
    await console.press("Preview")
    await console.shows("deletes 26 messages")
    await console.press("Apply")
    await fill(client, "filed", 10)
    await console.submit("Apply", {"Type apply to confirm": "apply"})
    await console.shows("deletes 36 messages")
    assert await waiting(client, "filed") == 46

    await console.press("Apply")
    await fill(client, "filed", 1)
    await console.dialog.get_by_label("Proceed even if the number rises further").check()
    await console.submit("Apply", {"Type apply to confirm": "apply"})
    await console.shows("1 updated")


async def test_a_seek_says_what_it_skips(console, client):
    await client.admin.create_topic("ledger", partitions=2)
    await client.admin.create_subscription("ledger", "audit", kind="stream")
    for partition in (0, 1) * 5:
        await client.send("ledger", b"entry", partition=partition)
    await client.admin.seek("ledger", "audit", {0: "latest"})
    await console.open("subscriptions/ledger/audit")
    await console.press("Seek")
    await console.dialog.get_by_label("Move to").select_option("offset")
    await console.submit("Seek", {"Offset": "3", "Type audit to confirm": "audit"})
    await expect(console.dialog).to_contain_text("it skips 3 messages")
    await console.submit("Skip")
    await console.shows("Moved audit in 2 partitions")


async def test_discarding_all_dead_letters_counts_those_that_a_search_hides(console, client):
    for name in ("tasks", "failed"):
        await client.admin.create_topic(name)
    await client.admin.create_subscription(
        "tasks", "work", kind="queue", dead_letter_topic="failed"
    )
    for number in range(6):
        await client.send("tasks", b"task %d" % number)
        (pulled,) = await client.pull("tasks", "work", wait_ms=5_000)
        await client.settle([pulled.receipt], "dead_letter", reason="broken")
    await console.open("dead-letters/failed")
    await expect(console.row("Reasons", "broken")).to_contain_text("6")
    await console.follow("broken")
    await console.main.get_by_label("Search dead letters").fill("task 3")
    await console.press("Discard all")
    await expect(console.dialog).to_contain_text("it deletes 6 messages")
    await console.submit("Discard", {"Type work to confirm": "work"})
    await console.shows("Discarded 6 dead letters")
