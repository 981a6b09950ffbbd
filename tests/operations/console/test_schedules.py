"""An operator finds a blocked schedule in the console, and ends it."""

import pytest
from playwright.async_api import expect

pytestmark = pytest.mark.exhaustive

MARKUP = "<b>nightly</b>"


async def test_the_console_shows_and_ends_a_blocked_schedule(console, client):
    await client.routing.declare_queue("reports", length_max=1, overflow="reject-publish")
    await client.schedules.create_schedule(
        b"run", queue="reports", schedule_id=MARKUP, period_ms=200
    )
    await console.open("schedules")
    await expect(console.row("Schedules", MARKUP)).to_contain_text("Blocked")
    await expect(console.row("Schedules", MARKUP)).to_contain_text("every 200")
    await console.photograph("schedules")
    await console.press("End")
    await console.submit("End schedule")
    await console.shows("No schedules")
    assert not await client.schedules.list_schedules()
