"""Credit follows supply: across partitions, nodes, consumers and long polls."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cluster.tasks import TaskGroup
from node.delivery.queue.leader.leader_link import LeaderLink
from node.delivery.queue.scheduling.delay import TICK_MS
from node.v1 import consume_pb2 as own
from quorumq import RecordOptions
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.placement_harness import PARTITIONS, holding, serving
from tests.simulation.consume.pull_harness import offsets, pull
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consuming_harness import SimConsumer, settlement
from tests.simulation.produce.harness import lead
from tests.simulation.reading_harness import (
    batch_of,
    group_of,
    record,
    store,
    store_values,
    with_topic,
)


def now() -> float:
    return asyncio.get_running_loop().time()


def last_index(cluster: SimCluster) -> int:
    local = cluster.leader(group_of(cluster))
    assert local is not None
    return local.group.last_index


async def send(
    cluster: SimCluster, partition: int, count: int, key: bytes | None = None, **options: Any
) -> None:
    async with await ClusterBackend(cluster).connect() as client, client.producer("t") as producer:
        for _ in range(count):
            producer.send(b"", key=key, partition=partition, options=RecordOptions(**options))


async def work(consumer: SimConsumer, jobs: int) -> list[int]:
    """Acknowledges so many deliveries one by one, and returns their partitions."""
    partitions = []
    for _ in range(jobs):
        await consumer.cluster.until(lambda: consumer.received, "a job")
        (delivery,) = consumer.received
        consumer.received.clear()
        partitions.append(delivery.partition)
        await consumer.ack(delivery)
    return partitions


@pytest.mark.longer
@with_topic
async def test_an_ack_and_the_next_lease_share_an_entry(cluster: SimCluster) -> None:
    await create_newest(cluster)
    await send(cluster, 0, 30)
    async with SimConsumer(cluster, 2, window_records=1) as consumer:
        await asyncio.sleep(2)
        before = last_index(cluster)
        await work(consumer, 20)
        assert last_index(cluster) - before == 20


@pytest.mark.longer
@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_delivery_carries_the_result_of_an_ack_only_on_request(is_accepted: bool) -> None:
    attached: list[int] = []

    class Recording(SimConsumer):
        def take(self, response: pb.ConsumeResponse) -> None:
            if response.HasField("attached_settled"):
                attached.append(response.attached_settled.settle_id)
                super().take(pb.ConsumeResponse(settled=response.attached_settled))
            super().take(response)

    async def scenario(cluster: SimCluster) -> None:
        await create_newest(cluster)
        await lead(cluster, group_of(cluster), node_id=1)
        await send(cluster, 0, 4)
        consumer = Recording(cluster, 1, window_records=1, accept_attached_settled=is_accepted)
        async with consumer:
            await work(consumer, 4)
        assert attached == ([1, 2, 3] if is_accepted else [])

    with_topic.run(scenario)


@with_topic
async def test_repeated_and_foreign_acks_do_not_widen_the_window(cluster: SimCluster) -> None:
    await create_newest(cluster)
    await send(cluster, 0, 30)
    one, other = (SimConsumer(cluster, node_id, window_records=1) for node_id in (1, 2))
    async with one, other:
        await one.until(1)
        await other.until(1)
        acks = [
            settlement(delivery, [(delivery.ranges[0].first,) * 2])
            for delivery in (one.received[0], one.received[0], other.received[0])
        ]
        await asyncio.gather(one.settle(acks), one.settle(acks))
        await asyncio.sleep(1)
        assert (len(one.offsets()), len(other.offsets())) == (2, 2)


@pytest.mark.longer
def test_a_job_moves_the_credit_of_one_idle_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    allows: list[own.Allow] = []
    handle = LeaderLink.send

    def counting(link: LeaderLink, request: own.ConsumeLinkRequest) -> None:
        if request.HasField("allow"):
            allows.append(request.allow)
        handle(link, request)

    monkeypatch.setattr(LeaderLink, "send", counting)

    async def scenario(cluster: SimCluster) -> None:
        await create_newest(cluster)
        workers = [SimConsumer(cluster, 1, window_records=1) for _ in range(30)]
        async with AsyncExitStack() as stack:
            for worker in workers:
                await stack.enter_async_context(worker)
            await asyncio.sleep(1)
            allows.clear()
            await send(cluster, 1, 11)
            await asyncio.sleep(1)
            assert sum(len(worker.received) for worker in workers) == 11
            assert len(allows) == 2, "ten had credit there; one recalls its own and sends it"

    with_topic.run(scenario, partitions=3)


@pytest.mark.longer
@with_topic(partitions=4)
async def test_urgent_records_overtake_other_partitions_without_starving_them(cluster: SimCluster):
    await create_newest(cluster)
    for partition in range(3):
        await send(cluster, partition, 40)
    await send(cluster, 3, 21, priority=9)
    await asyncio.sleep(1)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        order = await work(consumer, 24)
        assert order.count(3) == 21
        assert sorted(order[7::8]) == [0, 1, 2]
        assert set(await work(consumer, 24)) == {0, 1, 2}


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_consumer_of_higher_priority_goes_first_until_it_is_full_or_cut_off(cluster):
    await create_newest(cluster)
    for partition in range(3):
        await lead(cluster, group_of(cluster, partition), node_id=2)
    high = SimConsumer(cluster, 1, window_records=1, priority=5)
    async with high, SimConsumer(cluster, 3, window_records=30) as low:
        for partition in (2, 1, 0):
            await asyncio.sleep(0.3)
            await store_values(cluster, 1, partition=partition)
            assert await work(high, 1) == [partition]
        await asyncio.sleep(0.3)
        await send(cluster, 1, 3)
        await asyncio.sleep(0.2)
        assert (len(high.offsets(1)), len(low.offsets(1))) == (1, 2)
        await work(high, 1)
        await asyncio.sleep(0.3)
        cluster.network.isolate(1, cluster.nodes)
        await store(cluster, batch_of([record(b"")]), partition=2, node_id=2)
        await cluster.until(lambda: low.offsets(2), "the fallback", within_s=1)


@pytest.mark.longer
@pytest.mark.parametrize("config", [{"ordered_by_key": True}, {"leased_records_max": 1}])
@with_topic(partitions=3)
async def test_a_blocked_partition_gives_up_its_credit(cluster, *, config):
    await create_newest(cluster, **config)
    await send(cluster, 0, 50, key=b"hot")
    async with SimConsumer(cluster, 1, window_records=2) as consumer:
        await consumer.until(1)
        await send(cluster, 2, 1)
        await cluster.until(lambda: consumer.offsets(2), "the other record", within_s=0.2)


@pytest.mark.longer
@pytest.mark.parametrize("delay_ms", [0, 700])
@with_topic(partitions=3)
async def test_a_record_wakes_one_long_poll_when_it_is_due(cluster: SimCluster, *, delay_ms: int):
    await create_newest(cluster)
    async with TaskGroup("polls") as tasks:
        polls = [
            tasks.start(pull(cluster, f"{n}", node_id=1 + n % 3, wait_ms=20_000), name="poll")
            for n in range(15)
        ]
        await asyncio.sleep(0.5)
        for job in range(6):
            await send(cluster, job % 3, 1, None, **({"delay_ms": delay_ms} if delay_ms else {}))
            await asyncio.sleep((delay_ms and delay_ms + TICK_MS) / 1000 + 0.1)
            assert [len(offsets(p.result())) for p in polls if p.done()] == [1] * (job + 1)
        tasks.cancel()
    (queue,) = cluster.replicas(group_of(cluster))[0].store.machine.queues
    assert queue.next_session == 3, "no poll opened a session in vain"


@pytest.mark.longer
@pytest.mark.parametrize(
    "config",
    [{"ordered_by_key": True}, {"leased_records_max": 1}, {"single_active_consumer": True}],
)
@with_topic
async def test_a_pull_without_a_wait_returns_at_once_from_a_blocked_queue(cluster, *, config):
    await create_newest(cluster, **config)
    await send(cluster, 0, 5, key=b"hot")
    assert offsets(await pull(cluster, "first")) == [(0, 0)]
    began = now()
    assert not offsets(await pull(cluster, "second"))
    assert now() - began < 0.15


@pytest.mark.longer
@pytest.mark.parametrize("option", ["session_timeout_ms", "lease_ms"])
@with_topic(partitions=PARTITIONS)
async def test_a_consumer_keeps_its_records_when_its_node_reaches_only_some_leaders(
    cluster, *, option
):
    for partition in range(PARTITIONS):
        await lead(cluster, group_of(cluster, partition), node_id=partition + 1)
    async with holding(cluster, "queue", **{option: 5_000}) as consumer:
        node_id = serving(cluster).node_id
        cluster.network.partition([node_id], [node_id % 3 + 1])
        assert not await consumer.getmany(timeout_ms=12_000)
