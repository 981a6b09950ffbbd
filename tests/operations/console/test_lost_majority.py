"""Without a majority, the console shows figures as unknown instead of 0."""

from __future__ import annotations

import pytest
from playwright.async_api import expect

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]


async def test_figures_without_a_leader_are_unknown(console, client, cluster):
    await client.routing.declare_queue("mail:outbound")
    await client.routing.publish("", b"waiting", routing_key="mail:outbound")
    await console.open("")
    await console.shows("mail:outbound has no consumers")
    console.expect_error("status of 50[34]")
    for node_id in (2, 3):
        cluster.kill(node_id)

    def tile(label):
        return console.page.locator(".tiles > div").filter(has_text=label).locator(".figure")

    await console.shows("size unknown")
    for label in ("Backlog", "Dead letters"):
        await expect(tile(label)).to_have_text("Unknown")
    await console.photograph("majority-lost")
    for view in ("Topics", "Subscriptions", "Queues"):
        await console.follow(view)
        table = console.table(view)
        await expect(table).to_contain_text("Unknown")
        await expect(table).not_to_contain_text("0 B")
    await console.follow("mail:outbound")
    await expect(tile("Backlog")).to_have_text("Unknown")
