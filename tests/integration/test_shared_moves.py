"""Moves a shared queue to a group of its own with the command line, on real nodes."""

import asyncio
import shlex

import pytest

import quorumq as library
from tests.integration.command import quorumq


@pytest.mark.longer
async def test_a_shared_queue_keeps_its_backlog_when_it_moves(cluster):
    async def run(line):
        return (await quorumq(cluster, *shlex.split(line), "-o", "json")).json

    assert (await run("queue create moving --placement shared"))["shared"]
    repeated = await quorumq(cluster, "queue", "create", "moving", "--placement", "dedicated")
    assert "topic alter" in repeated.err
    async with await library.connect(cluster.servers) as client:
        await asyncio.gather(*(client.send("moving", bytes(50_000)) for _ in range(100)))
        assert (await run("topic describe moving"))["topic"]["config"]["placement"] == "SHARED"
        assert (await run("topic describe '$internal/shared'"))["partitions"]
        assert (await run("topic alter moving --placement dedicated"))["placement"] == "DEDICATED"
        await client.send("moving", b"last")
        queue = await client.routing.get_queue("moving")
        assert (queue.shared, queue.ready_messages) == (False, 101)
        assert (await client.admin.get_record("moving", 0, 99)).value == bytes(50_000)
