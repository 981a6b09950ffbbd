"""Tests the order, TTL, length limits and dead-letter exchanges of declared queues."""

import asyncio
from itertools import count
from random import Random

import pytest

from node.base.records.deaths import deaths_of
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import AT_MOST_ONCE, REJECT, into
from tests.tiers import tiered


def deaths(record):
    return [
        (death.queue, pb.DeathReason.Name(death.reason).removeprefix("DEATH_REASON_"), death.count)
        for death in deaths_of(record).deaths
    ]


@with_api(nodes=1)
async def test_priority_is_strict_and_a_requeued_message_keeps_its_place(cluster):
    records = [
        Record(value=b"%d" % n, priority=n % 4 * 70, ttl_ms=n % 3 * 60_000, protocol_data=b"x")
        for n in range(40)
    ]
    ranked = await declared(cluster, "ranked", priority_max=100)
    for record in records:
        await ranked.publish(record)
    await ranked.settle(await ranked.get(3), release={})
    expected = sorted(records, key=lambda record: -min(record.priority, 100))
    assert await ranked.drain() == expected
    plain = await declared(cluster, "plain")
    await plain.publish(*records)
    first, second = await plain.get(), await plain.get()
    await plain.settle(second, release={})
    await plain.settle(first, release={})
    assert await plain.drain() == records


@with_api(nodes=1)
async def test_the_shorter_ttl_wins_and_zero_needs_a_ready_consumer(cluster):
    queue = await declared(cluster, message_ttl_ms=1_000)
    await queue.publish(Record(value=b"a", ttl_ms=60_000), Record(value=b"b", ttl_ms=300), b"c")
    for pause_s, ready in ((0.2, 3), (0.2, 2), (0.7, 0)):
        await asyncio.sleep(pause_s)
        assert (await queue.info()).ready_messages == ready
    instant = await declared(cluster, "instant", message_ttl_ms=0)
    await instant.publish(b"unwanted")
    assert await instant.get() == []
    async with instant.consumer(window=2) as values:
        await instant.publish(*numbers(5))
        await asyncio.sleep(0.1)
        assert (values, (await instant.info()).ready_messages) == (numbers(2), 0)


@pytest.mark.longer
@with_api
async def test_drop_head_counts_ready_messages_and_bytes(cluster):
    dead = await declared(cluster, "dead")
    queue = await declared(cluster, length_max=3, length_bytes_max=10, **into("dead"))
    await queue.publish(*numbers(6))
    held = await queue.get()
    assert held[0].record.value == b"3"
    await queue.publish(b"6")
    assert (await queue.info()).ready_messages == 3
    await queue.avoid_leader().crash()
    dead.via = queue.via
    await queue.publish(b"123456789")
    assert await queue.values() == [b"6", b"123456789"]
    await asyncio.sleep(5)
    letters = await dead.drain()
    assert [letter.value for letter in letters] == [*numbers(3), b"4", b"5"]
    assert deaths(letters[0]) == [("q", "MAXLEN", 1)]
    for name, overflow in (("drops", {}), ("rejects", REJECT)):
        empty = await declared(cluster, name, via=queue.via, length_max=0, **overflow)
        async with empty.consumer(window=2) as values:
            await empty.publish(*numbers(4))
            await asyncio.sleep(1)
            assert (values, (await empty.info()).ready_messages) == (numbers(2), 0)


@pytest.mark.longer
@with_api
async def test_a_full_queue_refuses_only_the_messages_that_do_not_fit(cluster):
    dead = await declared(cluster, "dead")
    overflow = pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
    queue = await declared(
        cluster, length_max=3, length_bytes_max=6, overflow=overflow, **into("dead")
    )
    queue.avoid_leader()
    outcomes = await queue.publish(b"aa", b"too large", b"bb", b"ccc", b"d", b"e")
    assert outcomes == [True, "QUOTA", True, "QUOTA", True, "QUOTA"]
    held = await queue.get()
    assert await queue.publish(b"ffff", b"fff") == ["QUOTA", True]
    await queue.settle(held, release={})
    assert await queue.values() == [b"aa", b"bb", b"d", b"fff"]
    await asyncio.sleep(1)
    assert await dead.values() == [b"too large", b"ccc", b"e", b"ffff"]


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered([1, 2]))
@with_api
async def test_a_full_queue_loses_no_stored_message_when_its_leader_dies(cluster, *, seed):
    queue = await declared(cluster, length_max=20, length_bytes_max=70, **REJECT)
    leader, outcomes, received = queue.avoid_leader(), {}, []

    async def publish(values):
        outcomes.update(zip(values, await queue.publish(*values), strict=True))

    async with asyncio.TaskGroup() as tasks:
        for first in range(0, 300, 6):
            tasks.create_task(publish(numbers(first, first + 6)))
            await asyncio.sleep(0.002)
            if first == 120:
                await leader.crash()
            if first % 60 == 0 and first != 120:
                assert (await queue.info()).ready_messages <= 20
                received += await queue.get(15)
    values = [one.record.value for one in received] + await queue.values()
    assert len(values) == len(set(values))
    assert {v for v, outcome in outcomes.items() if outcome is True} <= set(values)
    refused = {v for v, outcome in outcomes.items() if outcome == "QUOTA"}
    assert refused
    assert not refused.intersection(values)


@with_api(nodes=1)
async def test_a_retry_loop_counts_its_deaths_and_a_cycle_without_rejection_ends(cluster):
    api = api_of(cluster)
    exchange = routing.DeclareExchangeRequest(name="x", config={"type": "EXCHANGE_TYPE_FANOUT"})
    await api.routing.declare_exchange(exchange, ANYONE)
    work = await declared(cluster, "work", dead_letter_exchange="x", delivery_limit=1)
    wait = await declared(cluster, "wait", message_ttl_ms=100, **into("work"))
    await api.routing.bind(routing.BindRequest(bindings=[{"source": "x", "queue": "wait"}]), ANYONE)
    await work.publish(b"job", subject="key", ttl_ms=60_000)
    for _ in range(2):
        await work.settle(await work.get(wait_ms=250), dead_letter={"reason": "rejected"})
    (delivered,) = await work.get(wait_ms=250)
    record = delivered.record
    assert deaths(record) == [("wait", "EXPIRED", 2), ("work", "REJECTED", 2)]
    expired, rejected = deaths_of(record).deaths
    assert (expired.exchange, rejected.routing_keys) == ("x", ["key"])
    assert (record.subject, record.ttl_ms, rejected.original_ttl_ms) == ("work", 0, 60_000)
    audit = await declared(cluster, "audit")
    await api.routing.bind(
        routing.BindRequest(bindings=[{"source": "x", "queue": "audit"}]), ANYONE
    )
    await work.settle([delivered], release={})
    await work.settle(await work.get(), release={})
    (limited,) = await audit.get(wait_ms=250)
    assert deaths(limited.record)[0] == ("work", "DELIVERY_LIMIT", 1)
    await asyncio.sleep(1)
    assert await work.values() == await wait.values() == []


@with_api(nodes=1)
async def test_a_deletion_lets_the_dead_letters_leave_first(cluster):
    dead, queue = await declared(cluster, "dead"), await declared(cluster, **into("dead"))
    await queue.publish(*numbers(3))
    await queue.settle(await queue.get(3), dead_letter={"reason": "rejected"})
    await queue.api.queues.delete_queue(pb.DeleteQueueRequest(name="q"), ANYONE)
    assert await dead.values() == numbers(3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("overflow", [{}, REJECT])
@with_api
async def test_random_use_agrees_with_a_list(cluster, *, overflow):
    def is_over(records):
        return len(records) > 8 or sum(len(record.value) for record in records) > 60

    def normalize(ready):
        ready.sort(key=lambda record: (-record.priority, record.timestamp_ms))
        while not overflow and is_over(ready):
            del ready[0]

    limits = {"length_max": 8, "length_bytes_max": 60, "priority_max": 0 if overflow else 2}
    queue = await declared(cluster, **limits, **overflow)
    random, serial, ready, held = Random(1), count(1), [], []
    for _ in range(100):
        if (draw := random.random()) < 0.45:
            record = Record(value=bytes(random.randrange(20)), timestamp_ms=next(serial))
            record.priority = random.randint(0, limits["priority_max"])
            is_refused = overflow and is_over([*ready, record])
            assert await queue.publish(record) == ["QUOTA" if is_refused else True]
            ready += [] if is_refused else [record]
        elif draw < 0.7:
            delivered = await queue.get()
            assert [one.record for one in delivered] == ready[:1]
            held, ready = held + delivered, ready[1:]
        elif draw < 0.95 and held:
            one = held.pop(random.randrange(len(held)))
            await queue.settle([one], **{"release" if draw < 0.85 else "ack": {}})
            ready += [one.record] if draw < 0.85 else []
        elif draw >= 0.97:
            request = pb.PurgeQueueRequest(name="q")
            purged = await queue.api.queues.purge_queue(request, ANYONE)
            assert purged.purged_messages == len(ready)
            ready = []
        normalize(ready)
        assert (await queue.info()).ready_messages == len(ready)


@with_api(nodes=1)
async def test_at_most_once_discards_dead_letters_without_a_route(cluster):
    for name, config in (("a", {}), ("b", {"dead_letter_exchange": "none"}), ("c", into("none"))):
        queue = await declared(cluster, name, **config, **AT_MOST_ONCE)
        await queue.publish(b"job")
        await queue.settle(await queue.get(), dead_letter={"reason": "rejected"})
        await asyncio.sleep(1)
        (state,) = cluster.leader(queue.group_id).store.machine.queues
        assert state.done_below == 1


@pytest.mark.longer
@pytest.mark.parametrize("moment", [pytest.param("decided", marks=pytest.mark.longer), "stored"])
@with_api
async def test_dead_letters_arrive_once_and_in_order_when_the_source_leader_dies(
    cluster, *, moment
):
    dead = await declared(cluster, "dead")
    queue = await declared(cluster, message_ttl_ms=500, **into("dead"))
    await asyncio.gather(dead.info(), queue.info())  # Both are open afterwards.
    leader = queue.avoid_leader()
    dead.via = queue.via
    (state,) = cluster.leader(queue.group_id).store.machine.queues
    target = cluster.leader(dead.group_id).store.machine
    await queue.publish(*numbers(30))
    for _ in range(10_000):
        if state.dead_letters if moment == "decided" else target.next_offset:
            break
        await asyncio.sleep(0.0002)
    assert state.dead_letters
    await leader.crash()
    await asyncio.sleep(10)
    assert await dead.values() == numbers(30)
