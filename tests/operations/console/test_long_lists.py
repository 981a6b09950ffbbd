"""An operator finds one topic among more than the browser loads."""

import asyncio

from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

cluster = cluster_fixture(1, http=True, scope="module")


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
