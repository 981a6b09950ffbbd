"""The charts show what happened before the console was opened, also after a restart."""

import pytest
from playwright.async_api import expect

from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture

cluster = cluster_fixture(1, http=True, scope="module")


@pytest.mark.exhaustive
async def test_a_past_backlog_is_shown_after_a_restart(console, client, cluster):
    await client.admin.create_topic("jobs")
    await client.admin.create_subscription("jobs", "workers", kind="queue")
    async with client.producer("jobs") as producer:
        for _ in range(77):
            producer.send(b"job")

    until_ms = 0

    async def unrecorded():
        nonlocal until_ms
        history = await client.admin.get_statistics_history("jobs", "workers", range_ms=60_000)
        until_ms = history.now_ms
        return "" if any(77 in one.values for one in history.series) else "no point has the backlog"

    await until_none(unrecorded)
    await client.admin.purge("jobs", "workers")
    await cluster.stop_node(1)
    await cluster.restart(1)
    for route in ("charts", "topics/jobs", "subscriptions/jobs/workers"):
        await console.open(f"{route}?minutes=5&until={until_ms}")
        await expect(console.main.locator(".legend").filter(has_text="Backlog")).to_contain_text(
            "Backlog 77"
        )
    await console.press("Now")
    backlog = console.main.locator(".legend").filter(has_text="Backlog")
    await expect(console.main.get_by_label("Message rates")).to_contain_text("Received 0/s")
    await expect(backlog).to_contain_text("Backlog 0")
    await expect(console.main).not_to_contain_text("Collecting samples")
    async with console.page.expect_response("**/GetStatisticsHistory") as answered:
        await console.press("24 h")
    assert (await answered.value).ok
    await expect(backlog).to_contain_text("Backlog 0")
    await console.photograph("day")
