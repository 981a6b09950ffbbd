"""What a node holds for readers that do not take what they are sent, and what others notice."""

from __future__ import annotations

import asyncio

import pytest

from node.log.read.local import TURN_BYTES
from node.log.read.session import ReadSession
from quorumq.channel import CallFailed, ResponseStream
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import (
    Response,
    batch_of,
    next_of,
    open_read,
    read,
    record,
    store,
)
from tests.work_clock import spend

pytestmark = pytest.mark.exhaustive

BYTES_MAX = 2 * TURN_BYTES
BATCHES, BATCH_BYTES = 300, 2_000
RELAY = 4  # has no replica


@simulated(nodes=4, services={"read_inflight_bytes_max": BYTES_MAX, "records_history": True}).extend
async def with_records(cluster: SimCluster):
    """Of a reader that takes nothing, the connection holds 64 messages and the node a turn."""
    await cluster.create_topic("default/t", partitions=1, replication_factor=3)
    for _ in range(BATCHES):
        await store(cluster, batch_of([record(bytes(BATCH_BYTES))]))
    yield cluster


def held_bytes(cluster: SimCluster, node_id: int) -> int:
    return cluster.nodes[node_id].services._reading.budget.bytes


async def received(stream: ResponseStream[Response]) -> int:
    """How many batches, until it ends."""
    count = 0
    try:
        async for response in stream:
            count += response.HasField("delivery")
    except CallFailed:
        pass
    return count


@pytest.mark.parametrize("node_id", [RELAY, 1])
@with_records
async def test_readers_that_take_nothing_hold_no_more_than_the_budget(cluster, *, node_id):
    idle = [open_read(cluster, node_id, follow=True) for _ in range(40)]
    most = 0
    for _ in range(400):
        await asyncio.sleep(0.1)
        most = max(most, *(held_bytes(cluster, number) for number in cluster.nodes))
    assert TURN_BYTES < most < BYTES_MAX + 2 * TURN_BYTES
    for stream in idle:
        stream.cancel()
    await asyncio.sleep(1.0)
    assert [held_bytes(cluster, number) for number in cluster.nodes] == [0] * 4


@pytest.mark.parametrize("node_id", [1, RELAY])
@with_records
async def test_who_reads_has_its_turn_among_those_that_do_not(cluster, *, node_id):
    idle = [open_read(cluster, node_id, follow=True) for _ in range(10)]
    await asyncio.sleep(1.0)
    async with asyncio.timeout(120):
        responses = await read(cluster, node_id)
    assert sum(response.HasField("delivery") for response in responses) == BATCHES
    # Which of them held the budget depends on the order in which their calls arrived.
    readers = [asyncio.create_task(received(stream)) for stream in idle]
    ended, following = await asyncio.wait(readers, timeout=2.0)
    for reader in following:
        reader.cancel()
    assert ended, "some were ended to make room"
    assert all(reader.result() < BATCHES for reader in ended)


@with_records
async def test_readers_that_wait_for_memory_do_not_poll_on_a_busy_node(cluster, *, monkeypatch):
    readers = 60
    turns_max = 20 * readers
    turns = 0
    turn = ReadSession._turn

    def costly_turn(session):
        nonlocal turns
        turns += 1
        if turns < turns_max:  # Otherwise polling would keep virtual time from passing.
            spend(1_000_000)
        return turn(session)

    monkeypatch.setattr(ReadSession, "_turn", costly_turn)
    idle = [open_read(cluster, 1) for _ in range(readers)]
    await cluster.until(lambda: held_bytes(cluster, 1) >= BYTES_MAX, "full budget")
    await asyncio.sleep(3.0)
    assert readers <= turns < turns_max
    async with asyncio.timeout(5):
        await asyncio.gather(*(next_of(stream, "end_of_partition") for stream in idle))


@with_records
async def test_readers_may_be_slow_as_long_as_nobody_waits(cluster):
    stream = open_read(cluster, 1)
    await asyncio.sleep(300.0)
    assert await received(stream) == BATCHES
