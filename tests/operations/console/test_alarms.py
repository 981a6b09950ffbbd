"""The console's figures and problems agree with what real clients have sent and seen, and with
`quorumq cluster health` and the metrics."""

import asyncio
import json
import re
import time
from contextlib import closing

import pytest
from confluent_kafka import OFFSET_INVALID, Consumer, Producer, TopicPartition
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from quorumq import RecordOptions, connect
from tests.integration.command import quorumq
from tests.integration.metrics import get
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

cluster = cluster_fixture(http=True, kafka=True, scope="module")


def tile(console, label):
    tiles = console.page.locator(".tiles > div")
    return tiles.filter(has=console.page.get_by_text(label, exact=True)).locator(".figure")


def kafka_consumer(cluster, group, topic):
    """Has the default settings: it begins at the end, and commits every 5 s."""
    consumer = Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": group})
    consumer.subscribe([topic])
    while not consumer.assignment():
        assert consumer.poll(0.1) is None
    return closing(consumer)


async def test_a_new_group_on_an_old_topic_has_no_offset(console, client, cluster):
    await client.admin.create_topic("old")
    async with client.producer("old") as producer:
        for _ in range(500):
            producer.send(b"old")
    with await asyncio.to_thread(kafka_consumer, cluster, "newcomer", "old") as consumer:
        (committed,) = consumer.committed([TopicPartition("old", 0)], timeout=30)
        assert committed.offset == OFFSET_INVALID
        await console.open("groups")
        await expect(console.row("Consumer groups", "newcomer")).to_contain_text(
            "No committed offset"
        )
        await console.follow("newcomer")
        await expect(tile(console, "Backlog")).to_have_text("No committed offset")
        await expect(console.table("Partitions")).to_contain_text("No committed offset")
        await console.open("")
        await console.shows("Nothing needs attention")
        await expect(tile(console, "Backlog")).to_have_text("0")
        consumer.commit(offsets=[TopicPartition("old", 0, 480)], asynchronous=False)
        await expect(tile(console, "Backlog")).to_have_text("20")
    await client.admin.delete_topic("old")


def keep_up(cluster, consumer, seconds):
    """Produces 200 records per second and reads them. Returns the rate that it has read."""
    producer = Producer({"bootstrap.servers": cluster.kafka_bootstrap})
    began = time.monotonic()
    sent = read = 0
    while (elapsed := time.monotonic() - began) < seconds:
        while sent < 200 * elapsed:
            producer.produce("live", b"record")
            sent += 1
        read += len(consumer.consume(500, timeout=0.1))
    return read / seconds


async def test_a_group_that_keeps_up_has_a_rate_and_no_problem(console, client, cluster):
    await client.admin.create_topic("live")
    with await asyncio.to_thread(kafka_consumer, cluster, "follower", "live") as consumer:
        working = asyncio.create_task(asyncio.to_thread(keep_up, cluster, consumer, 45))
        await console.open("")
        await console.shows("Nothing needs attention")
        shown = []
        while not (await asyncio.wait([working], timeout=1))[0]:
            assert "Nothing needs attention" in await console.main.inner_text()
            shown.append(await tile(console, "Acknowledged").inner_text())
        rates = [float(re.sub(r"[^\d.]", "", text)) for text in shown[-5:]]
        assert rates == pytest.approx([working.result()] * 5, rel=0.3)
    await client.admin.delete_topic("live")


async def test_a_delayed_record_has_no_age_and_hides_none(console, client):
    await client.admin.create_topic("mail")
    await client.admin.create_subscription("mail", "workers", kind="queue")
    await client.send("mail", b"reminder", options=RecordOptions(delay_ms=86_400_000))
    await console.open("subscriptions/mail/workers")
    await expect(tile(console, "Delayed")).to_have_text("1")
    await expect(tile(console, "Oldest unsettled")).not_to_contain_text(re.compile(r"\d"))
    async with client.consumer("mail", "workers") as consumer:
        await client.send("mail", b"now")
        held = await anext(consumer)
        await expect(tile(console, "Oldest unsettled")).to_contain_text(re.compile(r"\d"))
        held.ack()
    await expect(tile(console, "Oldest unsettled")).not_to_contain_text(re.compile(r"\d"))
    await client.admin.delete_topic("mail")


async def test_a_paused_mirror_has_an_unknown_lag(console, client, cluster):
    async with LocalCluster(1) as source, connect(source.servers) as there:
        await there.admin.create_topic("copied")
        await client.mirrors.create_mirror("dr", f"quorumq://{source.servers}", pattern="copied")
        await console.open("mirrors/dr")
        await expect(console.row("Parts", "copied partition 0")).to_be_visible()
        await client.mirrors.pause_mirror("dr")
        await console.shows("Paused")
        for _ in range(30):
            await there.send("copied", b"record")
        await expect(tile(console, "Lag")).to_have_text("Unknown")
        part_lag = console.row("Parts", "copied").get_by_role("cell").nth(2)
        await expect(part_lag).to_have_text("Unknown")
        assert re.search(r"lag\W+unknown", (await quorumq(cluster, "mirror", "status", "dr")).out)
        await client.mirrors.resume_mirror("dr")
        await expect(console.row("Parts", "copied").get_by_role("cell").nth(1)).to_have_text("30")
        await expect(tile(console, "Lag")).to_have_text("0")
        await client.mirrors.delete_mirror("dr", delete_topics=True)


async def test_all_tools_show_the_same_problems_while_a_node_is_down(console, client, cluster):
    await client.admin.create_topic("orders", partitions=3)
    await client.routing.declare_queue("jobs")
    await client.send("jobs", b"job")
    with await asyncio.to_thread(kafka_consumer, cluster, "packers", "orders"):
        assert (await client.admin.get_cluster()).counts.internal_partitions
    console.expect_error("status of 50[34]")
    await cluster.stop_node(3)
    everything = (await client.admin.get_cluster()).nodes[0].replica_count

    await console.open("nodes")
    await expect(tile(console, "Under-replicated")).to_have_text(str(everything))
    await console.open("")
    await console.shows(f"{everything} partitions lack a replica that is in sync")
    await console.shows("Queue jobs has no consumers")
    await console.open("nodes/3")
    await console.shows("Node 3 is down")

    health = json.loads((await quorumq(cluster, "cluster", "health", "-o", "json")).out)
    assert health["problems"][-1].startswith(f"{everything} partitions lack a replica")
    assert health["notices"][-1].startswith("queue default/jobs has no consumers")
    leader = (await client.admin.get_cluster()).controller.node_id
    _, metrics = await get(cluster.nodes[leader], "/metrics")
    sizes = dict(re.findall(r'^quorumq_problem\{kind="(\w+)".* (\S+)$', metrics, re.MULTILINE))
    assert (float(sizes["under_replicated"]), float(sizes["no_consumers"])) == (everything, 1)
    await cluster.restart(3)
