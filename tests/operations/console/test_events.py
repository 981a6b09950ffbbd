"""An operator finds out in the console what became of a queue and of unroutable messages."""

import pytest
from playwright.async_api import expect

from tests.integration.watching import until_none

pytestmark = pytest.mark.exhaustive

MARKUP = "<b>typo</b>"


async def test_the_console_explains_a_deleted_queue_and_unroutable_keys(console, client):
    await client.routing.declare_queue("vanished", length_max=2)
    for key in [*["vanished"] * 5, MARKUP]:
        await client.routing.publish("", b"job", routing_key=key)

    async def beyond_the_limit():
        return (await client.routing.get_queue("vanished")).ready_messages - 2

    await until_none(beyond_the_limit)
    await client.routing.delete_queue("vanished")
    console.expect_error("404.*GetQueue")
    await console.open("")
    await expect(console.row("Recent losses", "LengthLimit")).to_contain_text("vanished")
    await console.photograph("losses")
    await console.follow("All losses")
    await expect(console.main.get_by_label("Show")).to_have_value("losses")
    await expect(console.row("Events", "The default exchange of default")).to_contain_text(MARKUP)
    await console.photograph("events")
    await console.row("Events", "vanished").first.get_by_role("link").click()
    await console.shows("with 2 messages")
    await console.follow("Queues", console.page.get_by_role("group", name="Messaging"))
    await console.press("Jump to…")
    await console.page.get_by_role("combobox", name="Name").fill("vanish")
    found = console.dialog.get_by_role("option")
    await expect(found).to_have_text(["vanishedDeleted queue"])
    await found.click()
    await console.shows("with 2 messages: DeleteQueue over grpc")
    await expect(console.row("Events", "LengthLimit")).to_contain_text("length_max=2")
    await console.photograph("deleted-queue")
