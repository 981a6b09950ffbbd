"""An operator sees the backlog of a durable subscriber with a wildcard."""

import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from tests.activemq.stomp.peer import peers
from tests.integration.command import quorumq

pytestmark = pytest.mark.exhaustive

NAME = "durable:app:d"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster():
    async with LocalCluster(1, http=True, activemq=True) as started:
        with peers([started.nodes[1].stomp_endpoint]) as connect:
            subscriber = connect(headers={"client-id": "app"})
            subscriber.subscribe("/topic/prices.>", **{"activemq.subscriptionName": "d"})
            subscriber.close()
            producer = connect()
            for topic in ["prices.a"] * 3 + ["prices.b"] * 4:
                producer.send(f"/topic/{topic}", "event")
        yield started


async def test_the_command_line_shows_the_backlog(cluster):
    described = (await quorumq(cluster, "queue", "describe", NAME)).out
    assert re.search(r"ready_messages +7\n", described), described
    assert re.search(rf"member_queues +{NAME}:prices.a.+{NAME}:prices.b\n", described), described
    assert re.search(rf"{NAME} +7 ", (await quorumq(cluster, "queue", "list")).out)


async def test_the_console_leads_from_the_backlog_to_the_members(console):
    await console.open("queues")
    link = console.page.get_by_role("link", name=NAME, exact=True)
    row = console.page.get_by_role("row").filter(has=link)
    await expect(row.get_by_role("cell").nth(1)).to_have_text("7")
    await link.click()
    await expect(console.main).to_contain_text(re.compile(r"Backlog\s*7"))
    await console.photograph("member-queues")
    await console.follow(f"{NAME}:prices.b")
    await expect(console.main).to_contain_text(re.compile(r"Backlog\s*4"))
