"""Tests consumers, pulls and views with selectors, and queues with message groups."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consume.transaction_harness import ABORT, Steps
from tests.simulation.consuming_harness import QUEUE, SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import (
    batch_of,
    group_of,
    store,
    transfer_leadership,
    with_topic,
)
from tests.unit.delivery.targeting_harness import BLUE, RED, colored

COLORS = {"r": "red", "b": "blue"}


async def send(cluster: SimCluster, colors: str, partition: int = 0, **fields) -> None:
    records = [colored(COLORS[letter], **fields) for letter in colors]
    await store(cluster, batch_of(records), partition=partition)


def pull_request(**fields) -> pb.PullRequest:
    return pb.PullRequest(topic="t", subscription="q", request_id="1", max_records=99, **fields)


async def pull(cluster: SimCluster, **fields) -> list[tuple[int, int]]:
    response = await ask(cluster, 1, methods.PULL, pull_request(**fields), timeout_s=60)
    return [
        (one.partition, offset)
        for one in response.deliveries
        for leased in one.ranges
        for offset in range(leased.first, leased.last + 1)
    ]


async def waits(cluster: SimCluster, offset: int) -> list[str]:
    request = admin.TraceRecordRequest(topic="t", partition=0, offset=offset)
    (trace,) = (await ask(cluster, 1, methods.TRACE_RECORD, request)).traces
    (delivery,) = trace.subscriptions[0].deliveries
    return [admin.WaitReason.Name(one.reason)[len("WAIT_REASON_") :] for one in delivery.waits]


async def sessions(cluster: SimCluster) -> list[admin.SessionInfo]:
    request = admin.ListSessionsRequest(topic="t", subscription="q")
    return list((await ask(cluster, 1, methods.LIST_SESSIONS, request)).sessions)


@with_topic(nodes=1)
async def test_skipped_records_stay_in_order_and_views_say_why(cluster: SimCluster) -> None:
    await create_newest(cluster)
    await send(cluster, "r", delay_ms=3_000)
    await send(cluster, "brbr")
    async with SimConsumer(cluster, 1, window_records=9, selector=RED) as red:
        await red.until(3)
        await send(cluster, "br")
        await red.until(4)
        assert red.offsets() == [2, 4, 0, 6]
        assert await waits(cluster, 1) == ["NOT_SELECTED"]
        assert [one.selector for one in await sessions(cluster)] == [RED]
        request = admin.BrowseRecordsRequest(topic="t", subscription="q", selector=BLUE)
        browsed = await ask(cluster, 1, methods.BROWSE_RECORDS, request)
        assert [one.offset for one in browsed.records] == [1, 3, 5]
        async with SimConsumer(cluster, 1, window_records=9) as other:
            await other.until(3)
            assert other.offsets() == [1, 3, 5]


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_window_of_one_follows_its_records_through_partitions_and_leaders(cluster):
    await create_queue(cluster)
    for partition in range(3):
        await send(cluster, "bbb", partition)
    async with SimConsumer(cluster, 2, window_records=1, selector=RED) as red:
        for count, partition in enumerate((2, 0, 1, 1), start=1):
            await send(cluster, "r", partition)
            async with asyncio.timeout(2):
                await cluster.until(lambda count=count: len(red.received) == count, "a record")
            await red.ack(red.received[-1])
            if count == 3:
                await transfer_leadership(cluster, 1)
        assert [red.offsets(partition) for partition in range(3)] == [[3], [3, 4], [3]]


@with_topic(nodes=1, partitions=2)
async def test_a_consumer_with_a_priority_gets_its_matches_and_holds_back_nothing_else(cluster):
    await create_queue(cluster)
    async with (
        SimConsumer(cluster, 1, window_records=20) as other,
        SimConsumer(cluster, 1, window_records=20, selector=RED, priority=5) as red,
    ):
        await asyncio.sleep(1)
        await send(cluster, "brbr")
        await asyncio.sleep(0.1)
        assert (red.offsets(), other.offsets()) == ([1, 3], [0, 2])


@with_topic(nodes=1)
async def test_a_skipped_record_holds_up_its_key_in_an_ordered_queue(cluster: SimCluster) -> None:
    await create_queue(cluster, ordered_by_key=True)
    await send(cluster, "br", key=b"a")
    await send(cluster, "r", key=b"b")
    async with SimConsumer(cluster, 1, window_records=9, selector=RED) as red:
        await red.until(1)
        async with SimConsumer(cluster, 1, window_records=9, selector=BLUE) as blue:
            await blue.until(1)
            assert red.offsets() == [2]
            await blue.ack()
            await red.until(2)
        assert red.offsets() == [2, 1]


@with_topic(nodes=1, partitions=2)
async def test_a_pull_finds_its_records_and_waits_for_them_without_writing(cluster: SimCluster):
    await create_queue(cluster)
    await send(cluster, "bbrb")
    assert await pull(cluster, selector=RED) == [(0, 2)]
    waiting = asyncio.create_task(pull(cluster, selector=RED, wait_ms=30_000))
    await asyncio.sleep(1)
    (queue,) = cluster.leader(group_of(cluster)).store.machine.queues
    opened = queue.next_session
    await asyncio.sleep(9)
    assert (waiting.done(), queue.next_session) == (False, opened)
    await send(cluster, "br", 1)
    async with asyncio.timeout(0.3):
        assert await waiting == [(1, 1)]
    assert await pull(cluster, selector=RED) == []
    assert await pull(cluster, partitions=[0]) == [(0, 0), (0, 1), (0, 3)]


@with_topic(nodes=1)
async def test_a_subscription_with_a_selector_discards_the_other_records(cluster: SimCluster):
    await create_queue(cluster, selector=RED)
    await send(cluster, "brb")
    assert await pull(cluster) == [(0, 1)]
    request = admin.BrowseRecordsRequest(topic="t", subscription="q")
    assert len((await ask(cluster, 1, methods.BROWSE_RECORDS, request)).records) == 1


@with_topic(nodes=1)
async def test_bad_selectors_and_settings_are_refused(cluster: SimCluster) -> None:
    await create_queue(cluster)
    browse = admin.BrowseRecordsRequest(topic="t", subscription="q", selector="a =")
    for method, request in (
        (methods.PULL, pull_request(selector="a =")),
        (methods.BROWSE_RECORDS, browse),
    ):
        assert (await refused(cluster, 1, method, request)).reason == "BAD_REQUEST"
    stream = {"kind": admin.SUBSCRIPTION_KIND_STREAM}
    create = admin.CreateSubscriptionRequest(topic="t", name="s", config=stream)
    await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, create)
    for name, selector in (("q", "a ="), ("s", RED)):
        async with SimConsumer(cluster, 1, name=name, selector=selector) as consumer:
            await cluster.until(lambda one=consumer: one.error is not None, "a refusal")
            assert consumer.error.reason == "BAD_REQUEST"
    for config in (
        {"kind": QUEUE, "selector": "a ="},
        {"kind": QUEUE, "message_groups": True, "ordered_by_key": True},
        {**stream, "message_groups": True},
    ):
        create = admin.CreateSubscriptionRequest(topic="t", name="other", config=config)
        error = await refused(cluster, 1, methods.CREATE_SUBSCRIPTION, create)
        assert error.reason == "BAD_CONFIG"
    alter = admin.AlterSubscriptionRequest(topic="t", name="q", config={"message_groups": True})
    assert "fixed" in str(await refused(cluster, 1, methods.ALTER_SUBSCRIPTION, alter))


async def owner_and_other(*consumers: SimConsumer) -> tuple[SimConsumer, SimConsumer]:
    await consumers[0].cluster.until(lambda: any(one.received for one in consumers), "a record")
    owner, other = sorted(consumers, key=lambda one: not one.received)
    return owner, other


@pytest.mark.longer
@with_topic
async def test_a_group_stays_with_its_consumer_until_that_leaves(cluster: SimCluster) -> None:
    await create_queue(cluster, message_groups=True)
    async with (
        SimConsumer(cluster, 1, window_records=2) as first,
        SimConsumer(cluster, 2, window_records=2) as second,
    ):
        await send(cluster, "r", key=b"a")
        owner, other = await owner_and_other(first, second)
        await owner.ack()
        await send(cluster, "rrr", key=b"a")
        await send(cluster, "r")
        await owner.until(3)
        await other.until(1)
        assert await waits(cluster, 3) == ["GROUP_BUSY"]
        assert sorted(one.message_groups for one in await sessions(cluster)) == [0, 1]
        await transfer_leadership(cluster)
        await asyncio.sleep(2)
        assert (owner.offsets(), other.offsets()) == ([0, 1, 2], [4])
        await other.say(set_window=pb.SetWindow(window_records=9))
        await owner.close()
        await other.until(4)
        assert other.offsets() == [4, 1, 2, 3]


@with_topic(nodes=1)
async def test_a_closed_group_moves_once_its_records_are_settled(cluster: SimCluster) -> None:
    await create_queue(cluster, message_groups=True)
    async with (
        SimConsumer(cluster, 1, window_records=1) as first,
        SimConsumer(cluster, 1, window_records=1) as second,
    ):
        await send(cluster, "r", key=b"a", closes=True)
        owner, other = await owner_and_other(first, second)
        await send(cluster, "r", key=b"a")
        await owner.say(set_window=pb.SetWindow(window_records=0))
        await asyncio.sleep(1)
        assert not other.received
        await owner.ack()
        await other.until(1)


@pytest.mark.parametrize("failure", ["retry", "transaction"])
@with_topic(nodes=1)
async def test_a_record_that_may_return_is_not_overtaken(cluster: SimCluster, *, failure: str):
    await create_queue(cluster, message_groups=True)
    await send(cluster, "rr", key=b"a")
    await send(cluster, "r", key=b"b")
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        steps, (first,) = Steps(cluster), consumer.received
        if failure == "retry":
            await consumer.settle([settlement(first, retry=pb.Retry(delay_ms=2_000))])
        else:
            await steps.settle(settlement(first, [(0, 0)]))
        await consumer.until(2)
        await consumer.ack(consumer.received[-1])
        await asyncio.sleep(1)
        assert await waits(cluster, 1) == ["GROUP_BUSY"]
        if failure == "transaction":
            await steps.run(ABORT)
        await consumer.until(3)
        await consumer.ack(consumer.received[-1])
        await consumer.until(4)
        assert consumer.offsets() == [0, 2, 0, 1]


@with_topic(nodes=1)
async def test_only_the_groups_of_an_added_partition_wait_for_the_older_ones(cluster: SimCluster):
    await create_queue(cluster, message_groups=True)
    await send(cluster, "r", key=b"a")
    await ask(
        cluster,
        1,
        methods.ALTER_TOPIC,
        admin.AlterTopicRequest(name="t", config={"partitions": 2}),
    )
    await send(cluster, "r", 1, key=b"a")
    await send(cluster, "r", 1)
    async with SimConsumer(cluster, 1, window_records=9) as consumer:
        await asyncio.sleep(2)
        assert (consumer.offsets(0), consumer.offsets(1)) == ([0], [1])
        await consumer.ack()
        await consumer.until(2, partition=1)


@with_topic(nodes=1)
async def test_a_pull_has_a_group_only_while_it_holds_records_of_it(cluster: SimCluster) -> None:
    await create_queue(cluster, message_groups=True)
    await send(cluster, "r", key=b"a")
    assert await pull(cluster, lease_ms=2_000) == [(0, 0)]
    await send(cluster, "r", key=b"a")
    assert await pull(cluster) == []
    assert await pull(cluster, wait_ms=9_000) == [(0, 0), (0, 1)]
