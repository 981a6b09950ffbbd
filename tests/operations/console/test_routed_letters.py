"""The console and `quorumq dlq` show the unsettled dead letters of an exchange."""

import pytest
from playwright.async_api import expect

from tests.integration.command import quorumq
from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]


cluster = cluster_fixture(1, http=True, scope="module")


async def test_routed_letters_are_listed_explained_and_redriven(console, cluster, client):
    routing = client.routing
    for name, target, settings in (("jobs", "parked", {}), ("wait", "late", {"message_ttl_ms": 1})):
        await routing.declare_queue(target)
        await routing.declare_queue(
            name, dead_letter_exchange="", dead_letter_routing_key=target, **settings
        )
        for number in range(3):
            await client.send(name, b"job-%d" % number)
    pulled = await client.pull("jobs", "queue", 3)
    await client.settle([one.receipt for one in pulled], "dead_letter", reason="rejected")

    async def unparked():
        return 3 - (await routing.get_queue("parked")).ready_messages

    await until_none(unparked)
    (first,) = await client.pull("parked", "queue", 1, wait_ms=20_000)
    await client.settle([first.receipt], "ack")

    listed = (await quorumq(cluster, "-o", "json", "dlq", "list", "parked")).json
    assert [(one["topic"], one["reason"], one["value"]) for one in listed] == [
        ("default/jobs", "rejected", "job-1"),
        ("default/jobs", "rejected", "job-2"),
    ]
    await console.open("dead-letters")
    await expect(console.row("Dead-letter topics", "parked")).to_contain_text("jobs2")
    await console.shows("Expired or delayed")
    await console.follow("parked", console.main)
    await console.follow("rejected", console.main)
    await console.shows("job-2")
    await expect(console.main).not_to_contain_text("job-0")
    await console.follow("0:2", console.main)
    await console.shows("rejected in jobs (1\N{MULTIPLICATION SIGN})")
    await console.press("Redrive", console.dialog)
    await console.submit("Redrive")
    (returned,) = await client.pull("jobs", "queue", 3, wait_ms=20_000)
    assert returned.record.value == b"job-2"
