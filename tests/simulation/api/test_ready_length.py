"""Tests that only ready messages count toward the length limits of a queue."""

import asyncio

import pytest

from node.base.filters.selector import Selector
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests import work_clock
from tests.simulation.api.adapters import ANYONE, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import REJECT, into

REJECT_DLX = {"overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX}
LIMITS = {"length_max": {"length_max": 3}, "length_bytes_max": {"length_bytes_max": 3}}


async def alter(queue, **config):
    request = admin.AlterSubscriptionRequest(topic=queue.name, name="queue", config=config)
    await queue.api.admin.alter_subscription(request, ANYONE)
    await asyncio.sleep(0.1)


@pytest.mark.longer
@pytest.mark.parametrize("overflow", [{}, REJECT, REJECT_DLX], ids=["drop", "reject", "dlx"])
@with_api(nodes=1)
async def test_messages_that_are_not_ready_take_no_room(cluster, *, overflow):
    async def check(queue, dead):
        await alter(queue, subject_filter="wanted")
        await queue.publish(b"r", b"l", subject="wanted")
        retried, _leased = await queue.get(2)
        await queue.settle([retried], retry={"delay_ms": 600_000})
        unready = [
            Record(value=b"d", subject="wanted", delay_ms=600_000, priority=2),
            Record(value=b"f", subject="other"),
        ] * 3
        assert await queue.publish(*unready) == [True] * 6
        assert await queue.publish(*numbers(3), subject="wanted") == [True] * 3
        assert await queue.publish(*unready) == [True] * 6
        assert (await queue.info()).ready_messages == 3
        assert await dead.values() == []
        extra = Record(value=b"3", subject="wanted")
        outcomes = await queue.publish(unready[0], extra, unready[1])
        assert outcomes == [True, "QUOTA" if overflow else True, True]
        assert await queue.values() == (numbers(3) if overflow else numbers(1, 4))
        await asyncio.sleep(0.5)
        expected = [] if overflow == REJECT else [b"3" if overflow else b"0"]
        assert await dead.values() == expected

    dead = await declared(cluster, "dead")
    for name, limit in LIMITS.items():
        for priority_max in (0, 2):
            config = {**limit, **overflow, **into("dead"), "priority_max": priority_max}
            await check(await declared(cluster, f"{name}{priority_max}", **config), dead)


@pytest.mark.longer
@pytest.mark.parametrize("overflow", [{}, REJECT], ids=["drop", "reject"])
@with_api
async def test_messages_count_from_when_they_are_due_also_under_a_new_leader(cluster, *, overflow):
    queue = await declared(cluster, length_max=3, length_bytes_max=3, **overflow)
    await queue.publish(b"0")
    await queue.settle(await queue.get(), retry={"delay_ms": 15_000})
    await queue.publish(*numbers(1, 5), delay_ms=20_000)
    await queue.publish(b"a", b"b", ttl_ms=10_000)
    await queue.avoid_leader().crash()
    assert await queue.publish(b"c", ttl_ms=2_000) == [True]
    assert (await queue.info()).ready_messages == 3
    await asyncio.sleep(21)
    # Rejecting never removes a message that was accepted.
    expected = numbers(5) if overflow else numbers(2, 5)
    assert (await queue.info()).ready_messages == len(expected)
    if overflow:
        assert await queue.publish(b"x") == ["QUOTA"]
    assert await queue.values() == expected


@with_api(nodes=1)
async def test_a_due_retry_is_ready(cluster):
    queue = await declared(cluster, length_max=1, **REJECT)
    await queue.publish(b"job")
    await queue.settle(await queue.get(), retry={"delay_ms": 1_000})
    assert (await queue.info()).ready_messages == 0
    await asyncio.sleep(1.1)
    assert await queue.publish(b"more") == ["QUOTA"]
    assert (await queue.info()).ready_messages == 1
    request = admin.DescribeSubscriptionRequest(topic="q", name="queue", refresh=True)
    (partition,) = (await queue.api.admin.describe_subscription(request, ANYONE)).partitions
    assert (partition.backlog_records, partition.delayed_records) == (1, 0)


@with_api(nodes=1)
async def test_a_consumer_with_room_gets_due_messages_before_the_limit_applies(
    cluster,
):
    queue = await declared(cluster, length_max=1)
    await queue.publish(b"retried")
    await queue.settle(await queue.get(), retry={"delay_ms": 2_000})
    await queue.declare(length_max=1, policy={"length_max": 0})
    await queue.publish(*numbers(5), delay_ms=1_000)
    async with queue.consumer() as values:
        await asyncio.sleep(3)
        assert values == [*numbers(5), b"retried"]


@pytest.mark.longer
@with_api
async def test_cancelled_messages_free_their_bytes(cluster):
    queue = await declared(cluster, length_bytes_max=6, **REJECT)
    await queue.publish(b"a", b"large")
    records = [{"partition": 0, "offset": 1}]
    request = admin.CancelRecordsRequest(topic="q", subscription="queue", records=records)
    await queue.api.admin.cancel_records(request, ANYONE)
    assert await queue.publish(b"other", b"b") == [True, "QUOTA"]
    assert await queue.values() == [b"a", b"other"]


@pytest.mark.longer
@with_api
async def test_a_full_queue_applies_a_costly_selector_over_several_turns(cluster, *, monkeypatch):
    work_clock.make_costly(monkeypatch, Selector, "selects", 6_000_000)
    queue = await declared(cluster, "q", length_max=1, **REJECT)
    await alter(queue, selector=" OR ".join(["a LIKE '%ab%'"] * 100 + ["a IS NULL"]))
    assert await queue.publish(b"first") == [True]
    other = Record(value=b"other", headers=[{"name": "a", "value": b"a" * 16_000}])
    outcomes = await queue.publish(other, other, Record(value=b"excess"), other)
    assert outcomes == [True, True, "QUOTA", True]
    assert await queue.values() == [b"first"]
