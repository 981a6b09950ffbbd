"""Tests that a connection which is about to close answers a read that has taken entries."""

import asyncio
from contextlib import suppress

import pytest

from tests.simulation.redis.harness import with_redis

READ = ("XREADGROUP", "GROUP", "g", "worker", "BLOCK", 0, "STREAMS", "events", ">")


async def ids_of(reply):
    with suppress(ConnectionError):
        return [entry_id for entry_id, _ in (await reply)[0][1]]
    return []


@pytest.mark.longer
@with_redis
async def test_a_stopping_node_leaves_no_entry_pending_that_it_has_not_sent(cluster):
    admin = cluster.connect(1)
    groups = [f"g{number}" for number in range(8)]
    for group in groups:
        await admin.call("XGROUP", "CREATE", "events", group, "0", "MKSTREAM")
    received = {group: [] for group in groups}

    async def work(group):
        client = cluster.connect(3)
        while ids := await ids_of(client.send(*READ[:2], group, *READ[3:])):
            received[group] += ids

    workers = asyncio.gather(*map(work, groups))
    stopping = None
    for number in range(10_000):
        await admin.call("XADD", "events", "*", "n", number)
        if number == 5:
            stopping = asyncio.create_task(cluster.nodes[3].stop())
        if workers.done():
            break
    await stopping
    await workers
    for group in groups:
        pending = await admin.call("XPENDING", "events", group, "-", "+", 10_000)
        assert [entry_id for entry_id, *_ in pending] == received[group] != []


@with_redis(nodes=1)
async def test_a_half_closed_connection_gets_the_entries_that_its_read_takes(cluster):
    admin, worker, idle = (cluster.connect() for _ in range(3))
    await admin.call("XGROUP", "CREATE", "events", "g", "0", "MKSTREAM")
    entry_id = await admin.call("XADD", "events", "*", "n", 1)
    for client, expected in ((worker, [entry_id]), (idle, [])):
        reply = client.send(*READ)
        client.close()
        assert await ids_of(reply) == expected


@with_redis(nodes=1)
async def test_a_read_that_only_waits_does_not_delay_the_stop(cluster):
    client = cluster.connect()
    await client.call("XGROUP", "CREATE", "events", "g", "0", "MKSTREAM")
    reply = client.send(*READ)
    await asyncio.sleep(1)
    async with asyncio.timeout(0.2):
        await cluster.nodes[1].stop()
    assert await ids_of(reply) == []
