"""Records that queues do not just deliver in order: later, sooner, not at all."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from quorumq import methods
from quorumq.records import encoded_header
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest, store_each, values
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import (
    group_of,
    leading_node,
    transfer_leadership,
    with_topic,
)
from tests.tiers import tiered


@with_topic(nodes=1)
async def test_a_delayed_record_comes_when_it_is_due_and_holds_up_no_other(cluster: SimCluster):
    await create_newest(cluster)
    wall_ms = cluster.clock.wall_ms()
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await cluster.until(lambda: consumer.opened, "a session")
        await store_each(cluster, {"delay_ms": 3_000}, {}, {"deliver_at_ms": wall_ms + 6_000}, {})
        await asyncio.sleep(1.0)
        assert values(consumer) == [b"1", b"3"]
        for value, due_ms in ((b"0", 3_000), (b"2", 6_000)):
            await cluster.until(lambda v=value: v in values(consumer), f"{value!r}")  # type: ignore[misc]
            late_ms = cluster.clock.wall_ms() - wall_ms - due_ms
            assert 0 <= late_ms <= 1_000, f"{value!r} came {late_ms} ms late"


@pytest.mark.longer
@with_topic
async def test_a_delay_goes_on_when_the_leader_changes(cluster: SimCluster) -> None:
    await create_newest(cluster)
    wall_ms = cluster.clock.wall_ms()
    await store_each(cluster, {"delay_ms": 5_000})
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await asyncio.sleep(1.0)
        await cluster.nodes[2].crash()
        await cluster.nodes[3].crash()
        await asyncio.sleep(0.5)
        cluster.nodes[2].start()
        cluster.nodes[3].start()
        await consumer.until(1)
        assert 5_000 <= cluster.clock.wall_ms() - wall_ms <= 6_000


@pytest.mark.longer
@with_topic(nodes=1)
async def test_higher_priorities_come_first_and_lower_ones_come_too(cluster: SimCluster) -> None:
    await create_newest(cluster)
    for _ in range(20):
        await store_each(cluster, {}, {"priority": 9}, {"priority": 5}, {})
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        for number in range(80):
            await cluster.until(lambda: len(consumer.settled) < len(consumer.received), "one")
            await consumer.ack(consumer.received[number])
    order = values(consumer)
    assert order.count(b"1") == 20
    # Each eighth is the oldest, whatever its priority: so none waits for ever.
    assert order[:20].count(b"1") >= 15
    assert order[:45].count(b"1") == 20
    assert order[60:].count(b"2") == 0
    assert set(order[:20]) != {b"1"}


@pytest.mark.longer
@with_topic(nodes=1)
async def test_the_oldest_record_is_overtaken_seven_times_at_most(cluster: SimCluster) -> None:
    """However many were delivered before it by their priority."""
    await create_newest(cluster)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await store_each(cluster, {"priority": 9}, {"priority": 9})
        for number in range(60):
            await store_each(cluster, {"value": b"low"} if number == 40 else {"priority": 9})
            if number == 40:
                await store_each(cluster, {"priority": 9})
            await consumer.until(number + 1)
            await consumer.ack(consumer.received[number])
    assert b"low" in values(consumer)[42 : 42 + 8]


@pytest.mark.longer
@pytest.mark.parametrize("changes_leader", tiered([True, False]))
@with_topic
async def test_a_priority_overtakes_whatever_was_stored_before_anybody_consumed(
    cluster, *, changes_leader
):
    await create_newest(cluster)
    for _ in range(30):
        await store_each(cluster, {}, {}, {})
    await store_each(cluster, {"value": b"urgent", "priority": 9})
    await store_each(cluster, {})
    if changes_leader:
        await transfer_leadership(cluster)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        assert values(consumer) == [b"urgent"]


@pytest.mark.parametrize("pause_s", [0, 1])
@with_topic(nodes=1)
async def test_an_idle_queue_finds_a_priority_among_plain_records(cluster, *, pause_s):
    await create_newest(cluster)
    for fields in ({}, {}, {"value": b"urgent", "priority": 9}, {}, {}):
        await store_each(cluster, fields)
        await asyncio.sleep(pause_s)
    await asyncio.sleep(1)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        assert values(consumer) == [b"urgent"]


@pytest.mark.longer
@with_topic(nodes=1)
async def test_records_with_delays_of_all_lengths_hold_up_no_other(cluster: SimCluster) -> None:
    """Each has a time of its own, weeks away, and there is room for so many rows only."""
    await create_newest(cluster)
    random, month_ms = Random(1), 30 * 86_400_000
    for _ in range(60):
        delays = [{"delay_ms": random.randrange(60_000, month_ms)} for _ in range(100)]
        await store_each(cluster, *delays)
    await store_each(cluster, {"value": b"now"})
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(1)
        assert values(consumer) == [b"now"]
    local = cluster.leader(group_of(cluster))
    assert local is not None
    (queue,) = local.store.machine.queues
    assert queue.delayed_records == 6_000
    assert queue.row_count < 500


@pytest.mark.exhaustive
@pytest.mark.parametrize("config", [{"ordered_by_key": True}, {}])
@with_topic
async def test_each_of_many_delayed_records_comes_when_it_is_due(cluster, *, config):
    """Also those that share a row, and after a change of leader."""
    await create_newest(cluster, **config)
    random, due_ms = Random(1), dict[bytes, int]()
    now_ms = cluster.clock.wall_ms()
    for number in range(20):
        records = []
        for _ in range(5):
            value = b"%d" % len(due_ms)
            due_ms[value] = now_ms + random.randrange(10_000, 120_000)
            key = b"%d" % random.randrange(50)
            records.append({"value": value, "key": key, "deliver_at_ms": due_ms[value]})
        if number % 3:  # a single record is a batch, too
            await store_each(cluster, *records)
        else:
            for one in records:
                await store_each(cluster, one)
    came_ms: dict[bytes, int] = {}
    async with SimConsumer(cluster, 1, window_records=1_000) as consumer:
        while len(came_ms) < len(due_ms):
            count = len(came_ms)
            await consumer.until(count + 1)
            for value in values(consumer)[count:]:
                came_ms[value] = cluster.clock.wall_ms()
            await consumer.ack()
            if count < 50 <= len(came_ms):
                await transfer_leadership(cluster)
        late_ms = [came_ms[value] - due_ms[value] for value in due_ms]
        assert 0 <= min(late_ms) <= max(late_ms) <= 2_000, "one came early, or too late"


@with_topic(nodes=1)
async def test_what_has_expired_is_not_delivered(cluster: SimCluster) -> None:
    await create_newest(cluster)
    await store_each(cluster, {"ttl_ms": 1_000}, {"ttl_ms": 600_000}, {})
    await asyncio.sleep(2.0)
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(2)
        await consumer.ack()
        await asyncio.sleep(1.0)
        assert values(consumer) == [b"1", b"2"]
    local = cluster.leader(group_of(cluster))
    assert local is not None
    assert [queue.settled.floor for queue in local.store.machine.queues] == [3]


@pytest.mark.longer
@with_topic
async def test_a_subscription_gets_the_subjects_that_it_wants(cluster: SimCluster) -> None:
    await create_queue(cluster, subject_filter="order.*.paid")
    await create_queue(cluster, "all")
    subjects = ("order.7.paid", "order.7.sent", "", "order.8.paid", "order.paid")
    filtered = SimConsumer(cluster, 1, window_records=100)
    everything = SimConsumer(cluster, 2, name="all", window_records=100)
    async with filtered, everything:
        await store_each(cluster, *({"subject": subject} for subject in subjects))
        await everything.until(5)
        await filtered.until(2)
        await filtered.ack()
        await asyncio.sleep(1.0)
        assert values(filtered) == [b"0", b"3"]
    local = cluster.leader(group_of(cluster))
    assert local is not None
    assert max(queue.settled.floor for queue in local.store.machine.queues) == 5


@pytest.mark.longer
@with_topic
async def test_a_filter_is_asked_once_whoever_leads(cluster: SimCluster) -> None:
    text = 'headers.type == "order" && !key.startsWith("us-")'
    await create_queue(cluster, filter=text, subject_filter="a")
    order, other = ([encoded_header(("type", name))] for name in ("order", "other"))
    records: list[dict[str, Any]] = [
        {"subject": "a", "key": b"eu-1", "headers": order},
        {"subject": "a", "key": b"us-1", "headers": order},
        {"subject": "a", "key": b"eu-2", "headers": other},
        {"subject": "b", "key": b"eu-3", "headers": order},
        {"subject": "a", "key": b"eu-4"},
        {"subject": "a", "key": b"eu-5", "headers": order},
    ]
    await store_each(cluster, *records)
    leader = leading_node(cluster)
    follower = next(n for n, node in cluster.nodes.items() if node is not leader)
    async with SimConsumer(cluster, follower, window_records=1) as consumer:
        await consumer.until(1)
        local = cluster.leader(group_of(cluster))
        assert local is not None
        assert [queue.cursor for queue in local.store.machine.queues] == [6], "all are sorted"
        await leader.crash()
        # What was skipped stays so; what waits was wanted when it was sorted.
        alter = admin.AlterSubscriptionRequest(
            topic="t", name="q", config=admin.SubscriptionConfig(filter='key == "nobody"')
        )
        await ask(cluster, follower, methods.ALTER_SUBSCRIPTION, alter)
        leader.start()
        await asyncio.sleep(2.0)  # until all nodes know
        await store_each(cluster, *records)
        await consumer.ack()
        await consumer.until(2)
        await consumer.ack(consumer.received[-1])
        await asyncio.sleep(1.0)
        assert values(consumer) == [b"0", b"5"]
    local = cluster.leader(group_of(cluster))
    assert local is not None
    assert [queue.settled.floor for queue in local.store.machine.queues] == [12]


@pytest.mark.longer
@with_topic
async def test_no_tenant_waits_for_the_backlog_of_another_whoever_leads(cluster: SimCluster):
    await create_newest(cluster, tenant_header="tenant")

    async def produce(tenant: str, count: int, priority: int = 0) -> None:
        headers = [encoded_header(("tenant", tenant))]
        value = {"value": tenant.encode(), "headers": headers, "priority": priority}
        await store_each(cluster, *([value] * count))

    for _ in range(5):
        await produce("greedy", 1_000, priority=9)
    async with SimConsumer(cluster, 1, window_records=30) as consumer:
        acknowledged = 0
        for number, tenant in enumerate(("first", "second", "third"), start=1):
            if number == 3:
                await transfer_leadership(cluster)
            await produce(tenant, 50)
            before = len(values(consumer))
            while len(values(consumer)) < before + 200:
                new = consumer.received[acknowledged:]
                acknowledged += len(new)
                await (consumer.ack(*new) if new else asyncio.sleep(0.01))
            # What it held, one turn of the other, and then as many of each.
            assert values(consumer)[before : before + 200].count(tenant.encode()) == 50


@with_topic
async def test_a_failed_record_keeps_its_priority(cluster: SimCluster) -> None:
    await create_newest(cluster)
    await store_each(cluster, {"priority": 3}, {"priority": 1}, {"priority": 1})
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        retry = pb.Settlement(
            partition=0,
            lease_id=consumer.received[0].lease_id,
            retry=pb.Retry(delay_ms=0),
        )
        await consumer.settle([retry])
        await consumer.until(2)
        assert values(consumer) == [b"0", b"0"]


@pytest.mark.longer
@with_topic
async def test_priorities_count_again_when_a_queue_goes_back(cluster: SimCluster) -> None:
    """Also for a leader that began behind them and has looked at newer records since."""

    async def consume(count: int) -> None:
        async with SimConsumer(cluster, 1, window_records=100) as consumer:
            await consumer.until(count)
            await consumer.ack()
            await consumer.close()

    await create_newest(cluster)
    for _ in range(3):
        await store_each(cluster, {"value": b"low"})
    await store_each(cluster, {"value": b"high", "priority": 9})
    await consume(4)
    await transfer_leadership(cluster)
    await store_each(cluster, {"value": b"new"})
    await consume(1)
    earliest = pb.StartPosition(earliest=pb.Earliest())
    back = admin.SeekRequest(topic="t", subscription="q", start=earliest)
    await ask(cluster, 1, methods.SEEK, back)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        assert values(consumer) == [b"high"]
