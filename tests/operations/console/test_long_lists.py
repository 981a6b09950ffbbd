"""An operator finds one topic among more than the browser loads."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

cluster = cluster_fixture(1, http=True, scope="module")


@pytest.mark.exhaustive
async def test_the_node_pages_and_searches_a_long_list(console, client):
    for first in range(0, 1_050, 50):
        names = [f"user-{number:04}" for number in range(first, first + 50)]
        await asyncio.gather(*(client.admin.create_topic(n, placement="shared") for n in names))
    await client.send("user-0777", bytes(102_400))
    await console.open("topics")
    await expect(console.row("Topics", "user-0049")).to_be_visible()
    await console.press("Next")
    await expect(console.row("Topics", "user-0050")).to_be_visible()
    await console.press("Size")
    await expect(console.main.get_by_role("row").nth(1)).to_contain_text("user-0777")
    await console.shows("Size of all topics: 100 KiB")
    await console.photograph("ranked")
    await console.press("Name")
    search = console.page.get_by_role("searchbox", name="Search topics")
    await search.press_sequentially("R-1049")
    await expect(console.row("Topics", "user-1049")).to_be_visible()
    await expect(console.main.get_by_role("row")).to_have_count(2)
    await console.follow("user-1049")
    await console.shows("Shared")


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
async def test_the_largest_backlogs_are_first_just_after_a_restart(console, client, cluster):
    async def fill(number):
        name = f"q-{number:04}"
        await client.routing.declare_queue(name, placement="shared")
        async with client.producer(name) as producer:
            for _ in range(sent.get(name, 1)):
                producer.send(b"job")

    sent = {"q-2999": 40, "q-1500": 30, "q-0007": 20, "q-2000": 10}
    for first in range(0, 3_000, 50):
        await asyncio.gather(*map(fill, range(first, first + 50)))
    await cluster.stop_node(1)
    await cluster.restart(1)
    await console.open("queues?by=backlog")
    rows = console.table("Queues").get_by_role("row")
    await expect(rows.nth(len(sent))).to_be_visible()
    first_shown = (await rows.all_inner_texts())[1 : len(sent) + 1]
    assert [row.split()[0] for row in first_shown] == list(sent)
