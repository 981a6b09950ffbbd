"""Tests the `--filter` of the commands that find, cancel, redrive and purge records."""

import asyncio
import json

import pytest
import pytest_asyncio

from node.cli.framework import failures
from quorumq import connect
from tests.integration.command import WITHIN_S, quorumq
from tests.tiers import tiered

pytestmark = pytest.mark.longer

OTHERS = [b"\xff\x00", b"plain", b'{"id": "1"}', b'{"other": 1}', b"[1]"]


def order(number, **more):
    return json.dumps({"id": number, **more}).encode()


@pytest_asyncio.fixture(loop_scope="session")
async def client(single_node):
    async with await connect(single_node.servers) as connected:
        yield connected


@pytest.fixture
def rows(single_node):
    async def rows_of(*arguments):
        ended = await quorumq(single_node, "-o", "json", *arguments)
        assert "Traceback" not in ended.err
        return ended.json

    return rows_of


async def fill(client, topic, bodies, **settings):
    await client.admin.create_topic(topic, partitions=2)
    await client.admin.create_subscription(topic, "queue", kind="queue", **settings)
    async with client.producer(topic) as producer:
        await asyncio.gather(*(producer.send(body, key=body[:12]) for body in bodies))


async def backlog(client, topic):
    states = ["RECORD_STATE_WAITING"]
    return [
        one.record.value async for one in client.admin.browse_records(topic, "queue", states=states)
    ]


async def test_only_records_with_a_differing_field_are_cancelled(single_node, client, rows, topic):
    large = order(1_500, filling="x" * 100_000)
    await fill(client, topic, [*OTHERS, *map(order, range(1_200)), large])
    found = await rows("read", topic, "--filter", "body.id in [7, 1500]")
    assert sorted(json.loads(row["value"])["id"] for row in found) == [7, 1_500]
    assert len(await rows("record", "browse", topic, "--filter", "body.id in [7, 1500]")) == 2

    cancel = ("record", "cancel", topic, "--filter", "body.id != 7")
    assert len(await rows(*cancel, "--dry-run")) == 1_200
    unconfirmed = await quorumq(single_node, *cancel)
    assert "needs --yes. This deletes 1,200 of the messages" in unconfirmed.err
    unfinished = await quorumq(single_node, *cancel, "--yes", "--scan-max", "1205")
    assert "raise --scan-max. Nothing was changed" in unfinished.err
    assert len(await backlog(client, topic)) == 1_206

    assert len(await rows(*cancel, "--yes", "--scan-max", "1206")) == 1_200
    assert sorted(await backlog(client, topic)) == sorted([*OTHERS, order(7)])
    assert (await quorumq(single_node, *cancel, "--yes")).code == failures.NOT_FOUND


@pytest.mark.parametrize("is_kept", tiered([True, False]))
async def test_dead_letters_are_selected_by_their_bodies(single_node, client, rows, topic, is_kept):
    topic = f"{topic}-{is_kept}"
    dead = topic if is_kept else f"{topic}.dead"
    if not is_kept:
        await client.admin.create_topic(dead, partitions=2)
    bodies = [*OTHERS, *map(order, range(2_300))]
    await fill(client, topic, bodies, **({} if is_kept else {"dead_letter_topic": dead}))
    async with client.consumer(topic, "queue") as consumer:
        for _ in bodies:
            (await anext(consumer)).dead_letter(reason="broken")

    async def count(*options):
        summary = await rows("dlq", "summary", dead, *options)
        return sum(group["record_count"] for group in summary["groups"])

    async with asyncio.timeout(WITHIN_S):
        while await count() < len(bodies):
            pass
    (letter,) = await rows("dlq", "list", dead, "--filter", "body.id == 7")
    assert (letter["value"], letter["reason"]) == ('{"id": 7}', "broken")
    assert await count("--filter", "body.id < 10") == 10

    nothing = await quorumq(single_node, "dlq", "purge", dead, "--filter", "body.id < 0", "--yes")
    assert nothing.code == failures.NOT_FOUND
    assert (await rows("dlq", "redrive", dead, "--filter", "body.id == 7"))["steps_done"] == 1
    assert await backlog(client, topic) == [order(7)]
    assert await rows("dlq", "list", dead, "--filter", "body.id == 7") == []
    many = ("dlq", "redrive", dead, "--filter", "body.id >= 0", "--count", "1100")
    assert (await rows(*many))["steps_done"] == 1_100
    assert len(set(await backlog(client, topic))) == 1_101

    purge = ("dlq", "purge", dead, "--filter", "body.id != 7")
    assert "This deletes up to 1,199 messages" in (await quorumq(single_node, *purge)).err
    assert (await rows(*purge, "--yes"))["steps_done"] == 1_199
    assert await count() == len(OTHERS)


async def test_a_subscription_cannot_read_bodies(single_node, client, topic):
    await client.admin.create_topic(topic)
    create = ("subscription", "create", topic, "q", "--kind", "queue")
    refused = await quorumq(single_node, *create, "--filter", "body.id == 7")
    assert "only a search can read the body" in refused.err
