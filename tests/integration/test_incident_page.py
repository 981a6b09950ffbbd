"""Runs the commands of "During an incident" in their order, and checks what consumers get."""

import asyncio
import json
import shlex
from functools import partial
from pathlib import Path

import pytest

from node.cli.framework import failures
from quorumq import connect
from tests.integration.command import WITHIN_S, quorumq
from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.longer

PAGE = Path(__file__).parents[2] / "docs/operate/incidents.md"
FOR_QUEUES, FOR_STREAMS = PAGE.read_text().split("## A stream with a failing record")
CUSTOMERS = [1] * 15 + [8, 9, 7]  # by offset
FIXED = {"customer": {"id": 7}, "is_fixed": True}

cluster = cluster_fixture(1, scope="module")


def order(customer):
    return {"customer": {"id": customer}}


async def prepare(client):
    """The first order is a dead letter already, and the others wait."""
    await client.admin.create_topic("failed-orders")
    await client.routing.declare_queue("orders")
    await client.admin.alter_subscription("orders", "queue", dead_letter_topic="failed-orders")
    await client.send("orders", json.dumps(order(CUSTOMERS[0])).encode())
    async with client.consumer("orders", "queue") as consumer:
        (await anext(consumer)).dead_letter(reason="declined")
    async with client.reader("failed-orders", start="earliest") as letters:
        await anext(letters)
    for customer in CUSTOMERS[1:]:
        await client.send("orders", json.dumps(order(customer)).encode())


async def run(cluster, line, directory):
    command, _, target = line.partition(" > ")
    words = [str(directory / one) if one == "order.json" else one for one in shlex.split(command)]
    ended = await quorumq(cluster, *words[1:])
    assert ended.code == failures.OK, (line, ended)
    if target:
        assert json.loads(ended.out) == order(7)
        (directory / target).write_text(json.dumps(FIXED))
    return ended.out


async def drained(client, queue, count):
    bodies = []
    async with client.consumer(queue, "queue") as consumer:
        for _ in range(count):
            record = await anext(consumer)
            bodies.append(json.loads(record.value))
            record.ack()
    account = (await client.routing.get_queue(queue)).account
    assert account.waiting + account.in_flight == 0
    return bodies


def commands_in(text):
    return [line.strip() for line in text.splitlines() if line.startswith("    ")]


async def test_the_commands_of_the_page_lose_and_repeat_nothing(cluster, tmp_path):
    lines = commands_in(FOR_QUEUES)
    async with asyncio.timeout(3 * WITHIN_S), await connect(cluster.servers) as client:
        await prepare(client)
        shown = {line: await run(cluster, line, tmp_path) for line in lines}
        assert "paused until" in shown["quorumq lag orders"]
        assert "17" in shown["quorumq record browse orders --filter 'body.customer.id == 7'"]
        assert await drained(client, "orders", 16) == [order(1)] * 14 + [FIXED] * 2
        assert await drained(client, "held-orders", 1) == [order(8)]


async def fail(record):
    record.retry(reason="no cents")


async def backlog_of(client):
    (partition,) = (await client.admin.describe_subscription("payments", "ledger")).partitions
    return partition.backlog_records


async def test_the_commands_for_a_stream_name_and_skip_its_failing_record(cluster, tmp_path):
    async with asyncio.timeout(3 * WITHIN_S), await connect(cluster.servers) as client:
        await client.admin.create_topic("payments")
        await client.admin.create_subscription("payments", "ledger", kind="stream")
        for number in range(19):
            await client.send("payments", b"%d" % number)
        async with client.consumer("payments", "ledger") as consumer:
            for record in [await anext(consumer) for _ in range(19)]:
                record.retry(reason="no cents") if record.offset == 17 else record.ack()
            (await anext(consumer)).retry(reason="no cents")
            # The record may come again at any time before its cancellation.
            failing = asyncio.create_task(consumer.run(fail))
            shown = {line: await run(cluster, line, tmp_path) for line in commands_in(FOR_STREAMS)}
            await until_none(partial(backlog_of, client))
            consumer.stop()
            await failing
            for command in "subscription describe payments ledger", "trace payments 0:17":
                assert "no cents" in shown[f"quorumq {command}"]
                assert "record cancel default/payments ledger 0:17" in shown[f"quorumq {command}"]
        (partition,) = (await client.admin.describe_subscription("payments", "ledger")).partitions
        assert partition.ack_floor == 19
