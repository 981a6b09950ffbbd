"""The daily tasks work through nginx, which removes a path prefix and uses three nodes in turn."""

from __future__ import annotations

import asyncio
import re
from datetime import datetime

import aio_pika
import aiohttp
import pytest
import pytest_asyncio
from confluent_kafka import Consumer, TopicPartition
from playwright.async_api import expect

from node.definitions.source import DefinitionsSource
from tests.integration.command import quorumq
from tests.operations.console.driver import PROXY_HOST
from tests.operations.nginx import nginx
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

GROUP = "<img src=x>/../a%2Fb?c#d"

cluster = cluster_fixture(
    http=True, amqp=True, kafka=True, settings={"http_allowed_hosts": PROXY_HOST}, scope="module"
)


def urls_of(cluster):
    return [node.http_url for node in cluster.nodes.values()]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def proxy(cluster):
    async with nginx(urls_of(cluster), prefix="/tools/mq") as url:
        yield url


@pytest.fixture
def console(console, proxy):
    console.url = proxy.replace("127.0.0.1", PROXY_HOST)
    console.expect_error("Cross-Origin-Opener-Policy header has been ignored")  # It needs TLS.
    return console


async def define(client, text):
    await DefinitionsSource.parse(text.encode(), "file").apply_without_loss(client)


@pytest.mark.parametrize("topic", ["shop/orders", "../.."])
async def test_records_are_published_and_read(console, client, topic):
    await client.admin.create_topic(topic, partitions=1)
    await console.open(f"topics/{topic.replace('/', '%2F')}/records")
    await console.press("Publish record")
    await console.submit("Publish", {"Value": "<b>teapot</b>"})
    await expect(console.row("Records", "0:0")).to_contain_text("<b>teapot</b>")


async def test_a_program_may_encode_the_slash_of_a_topic(client, proxy):
    await client.admin.create_topic("shop/records", partitions=1)
    await client.admin.create_subscription("shop/records", "pull", kind="queue")
    topic = f"{proxy}/api/v1/topics/shop%2Frecords"
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.post(f"{topic}/records", json={"records": [{"value": "teapot"}]})
        read = await session.get(f"{topic}/records")
        pulled = await session.post(f"{topic}/subscriptions/pull/pull", json={"wait_ms": 30_000})
        for response in (read, pulled):
            assert [one["value"] for one in (await response.json())["records"]] == ["teapot"]


async def test_every_page_of_the_menu_loads(console):
    await console.open("overview")
    links = console.page.get_by_role("navigation").get_by_role("link")
    await expect(links.filter(has_text="Definitions")).to_be_visible()
    targets = [await link.get_attribute("href") for link in await links.all()]
    for route in (*(target.removeprefix("#/") for target in targets), "routing/vhosts"):
        await console.open(route)
        await expect(console.main.get_by_role("heading", level=1)).to_be_visible()
        await expect(console.main.get_by_role("status", name="Loading")).to_have_count(0)
        await expect(console.main).not_to_contain_text("could not be loaded")


async def test_a_proxy_that_changes_the_host_is_named_as_the_cause(console, cluster):
    console.expect_error("status of 403")
    async with nginx(urls_of(cluster), directives="proxy_set_header Host $host;") as url:
        console.url = url.replace("127.0.0.1", PROXY_HOST)
        await console.open("topics")
        await console.shows(f"but the header Host is '{PROXY_HOST}'")
        await console.shows("proxy_set_header Host $http_host")
        await expect(console.page.locator("#app")).not_to_contain_text("signed in")
        await console.photograph("wrong-host")
        await console.page.close()


async def test_a_message_is_published_with_its_properties(console, client, cluster):
    name = "../orders/#1"
    await client.routing.declare_queue(name)
    await console.open("queues")
    await console.follow(name)
    await console.press("Publish with properties")
    await console.dialog.get_by_text("More settings").click()
    await console.dialog.get_by_label("Delivery mode").select_option(label="Transient")
    fields = {
        "Body": "teapot",
        "Headers": "type: in the table",
        "Content type": "text/plain",
        "Content encoding": "identity",
        "Priority": "3",
        "Correlation id": "<b>7</b>",
        "Reply to": "answers",
        "Time to live": "1 h",
        "Message id": "m-1",
        "Timestamp": "2026-01-31T12:00",
        "Message type": "order",
        "App id": "shop",
    }
    console.expect_error("status of 400")
    await console.submit("Publish", fields | {"User id": "root"}, refusal="user_id property")
    await console.photograph("amqp-properties")
    await console.submit("Publish", {"User id": ""})
    await expect(console.dialog.get_by_role("listitem")).to_have_text([name])

    async with await aio_pika.connect(cluster.nodes[2].amqp_url) as connection:
        queue = await (await connection.channel()).get_queue(name)
        async with queue.iterator(no_ack=True) as messages:
            got = await anext(messages)
    assert (got.body, got.headers, got.type) == (b"teapot", {"type": "in the table"}, "order")
    assert (got.content_type, got.content_encoding) == ("text/plain", "identity")
    assert (got.delivery_mode, got.priority, got.expiration) == (1, 3, 3600)
    assert (got.correlation_id, got.reply_to) == ("<b>7</b>", "answers")
    assert (got.message_id, got.app_id, got.user_id) == ("m-1", "shop", None)
    assert got.timestamp.timestamp() == datetime.fromisoformat(fields["Timestamp"]).timestamp()


async def test_the_list_of_queues_has_types_policies_and_dead_letter_targets(
    console, client, cluster
):
    await define(
        client,
        """
        exchanges: [{name: <i>failed</i>, type: fanout}]
        policies:
          - {name: <b>safe</b>, pattern: ^mail, settings: {dead_letter_exchange: <i>failed</i>}}
        queues:
          - {name: mail-out, type: quorum}
          - {name: parked, type: stream}
          - {name: work, dead_letter_exchange: "", dead_letter_routing_key: parked}
        """,
    )
    async with await aio_pika.connect(cluster.nodes[2].amqp_url) as connection:
        await (await connection.channel()).declare_queue("mail-replies", exclusive=True)
        await console.open("queues")
        for name, kind in (("mail-out", "quorum"), ("mail-replies", "classic")):
            row = console.row("Queues", name)
            await expect(row).to_contain_text(re.compile(f"{kind}.*<b>safe</b><i>failed</i>"))
    await expect(console.row("Queues", "work")).to_contain_text(re.compile("classic.*parked"))
    await console.photograph("queue-columns")
    await console.follow("parked", console.row("Queues", "work"))
    await expect(console.main.get_by_role("heading", level=1)).to_have_text("parked")


async def test_a_filter_finds_records_in_rounds(console, client, cluster):
    await client.admin.create_topic("visits", partitions=1)
    async with client.producer("visits") as producer:
        sends = (producer.send(b"visit %d" % n, headers={"n": n}) for n in range(20_100))
        await asyncio.gather(*sends)
    wanted = "headers.n in [5, 20050]"
    await console.open("topics/visits/records?start=oldest")
    await console.main.get_by_label("Filter").fill(wanted)
    await console.press("Search", console.main)
    await console.shows("Read 20,000 records. There are more. Stopped before 0:20000.")
    await expect(console.row("Records", "visit")).to_have_text([re.compile("visit 5")])
    await console.photograph("filter")
    await console.press("Read more")
    await expect(console.row("Records", "visit 20050")).to_be_visible()
    await console.shows("Read 20,100 records. This is the end of the topic.")
    console.expect_error("status of 400")
    await console.main.get_by_label("Filter").fill("headers.n == <b>")
    await console.press("Search", console.main)
    await console.shows("filter: at character 14")

    search = ("read", "visits", "--value", "--filter", wanted)
    first = await quorumq(cluster, *search, "--scan-max", "1234")
    assert first.out.splitlines() == ["visit 5"]
    assert first.err.endswith("continue with --offsets 0:1234\n")
    rest = await quorumq(cluster, *search, "--offsets", "0:1234")
    assert rest.out.splitlines() == ["visit 20050"]
    assert rest.err == "found 1 of 18,866 records, and reached the end\n"


async def test_a_filter_reads_bodies_and_names_what_it_has_skipped(console, client):
    await client.admin.create_topic("carts", partitions=1)
    crowded = b'{"id": 7, "lines": [%b[]]}' % (b"[]," * 140_000)
    for body in (b'{"id": 7, "is": "wanted"}', b'{"id": 8}', b"\xff", crowded):
        await client.send("carts", body)
    await console.open("topics/carts/records?start=oldest")
    await console.main.get_by_label("Filter").fill("body.id == 7")
    await console.press("Search", console.main)
    await console.shows("Some records are too large to search here.")
    await expect(console.row("Records", "id")).to_have_text([re.compile("wanted")])


async def test_a_consumer_group_is_deleted(console, client, cluster):
    def commit(group):
        consumer = Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": group})
        consumer.commit(offsets=[TopicPartition("bills", 0, 0)], asynchronous=False)
        consumer.close()

    await client.admin.create_topic("bills", partitions=1)
    for group in (GROUP, "audit"):
        await asyncio.to_thread(commit, group)
    await console.open("groups")
    await console.follow(GROUP)
    await console.press("Delete")
    await console.photograph("delete-group")
    await console.submit("Delete", {f"Type {GROUP} to confirm": GROUP})
    await expect(console.row("Consumer groups", "bills")).to_have_text([re.compile("audit")])
    assert (await quorumq(cluster, "group", "delete", "audit", "--yes")).code == 0
    assert (await quorumq(cluster, "group", "delete", "audit", "--yes")).code == 3
    assert await client.admin.list_subscriptions("bills") == []
    console.expect_error("status of 404")  # The group's page may poll once more.
