"""The console corrects a waiting record and a dead letter, and moves a backlog."""

import pytest
from playwright.async_api import expect

from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture
from tests.simulation.consume.move_harness import backlog

pytestmark = pytest.mark.timeout(300)

cluster = cluster_fixture(1, http=True, scope="module")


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
    await console.press("Move records")
    await console.submit("Move", {"Destination queue or topic": "slow"})

    async def left_behind():
        return await backlog(client, "orders")

    await until_none(left_behind)
    assert await backlog(client, "slow") == [b"plain", "<b>é</b>".encode(), b"mended"]
