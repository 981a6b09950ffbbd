"""Checks what a leader leases ahead for native consumers with a small window."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from node.delivery.queue.scheduling.lease_ahead import TICK_S
from quorumq.fetching import Responses
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.reserve_harness import JOB_S, Worker, fill, queue_of
from tests.simulation.consuming_harness import create_queue
from tests.simulation.reading_harness import (
    batch_of,
    group_of,
    leading_node,
    record,
    store,
    transfer_leadership,
    with_topic,
)


def waiting_histories(cluster: SimCluster) -> set[tuple[int, int]]:
    histories = (row.history for row in queue_of(cluster).waiting.values())
    return {(one.delivery_count, one.failed_attempts) for one in histories}


@pytest.mark.longer
@with_topic(nodes=1)
async def test_jobs_share_entries_and_a_stuck_worker_keeps_only_its_window(cluster: SimCluster):
    await fill(cluster, 500)
    group = cluster.leader(group_of(cluster)).group
    async with Worker(cluster, 1) as worker:
        await worker.hurry()
        index = group.last_index
        await worker.work(100)
        assert group.last_index - index < 25
        await worker.hurry()
        await asyncio.sleep(4 * TICK_S)
        assert queue_of(cluster).leased_records == 1
        assert waiting_histories(cluster) == {(0, 0)}
        assert queue_of(cluster).settled.floor == len(worker.settled) == worker.done
        await worker.hurry()
        await worker.work(1, release=pb.Release())
        assert worker.offsets()[: worker.done] == list(range(worker.done))
        released = worker.done - 1
        await worker.work(1)
        assert worker.offsets()[released + 1] == released


@with_topic(nodes=1)
async def test_a_worker_that_dies_is_charged_only_for_the_record_that_it_had(cluster: SimCluster):
    await fill(cluster, 300, {"failed_attempts_max": 2, "count_every_delivery": True})
    async with Worker(cluster, 1) as worker:
        await worker.hurry()
    await cluster.until(lambda: not queue_of(cluster).sessions, "the end of the session")
    assert waiting_histories(cluster) == {(0, 0), (1, 1)}
    charged = [row for row in queue_of(cluster).waiting.values() if row.history.delivery_count]
    assert [(row.base_offset, row.bits) for row in charged] == [(worker.done, 1)]


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_reserved_record_is_not_sent_after_its_expiry(cluster: SimCluster) -> None:
    await fill(cluster, 1_000, ttl_ms=2_000)
    await asyncio.sleep(1.5)
    now = cluster.leader(group_of(cluster)).store.stamp
    async with Worker(cluster, 1) as worker:
        await worker.hurry()
        (expiry_ms,) = {one.history.expires_at_ms for one in queue_of(cluster).leases.values()}
        while now().wall_time_ms < expiry_ms - 20:
            await worker.work(1)
        await worker.next_job()
        assert queue_of(cluster).leased_records > 1
        await asyncio.sleep((expiry_ms + 1 - now().wall_time_ms) / 1000)
        await worker.work(1)
        await asyncio.sleep(1)
        assert len(worker.received) == worker.done
        assert queue_of(cluster).dropped.ttl == 1_000 - worker.done


@pytest.mark.longer
@pytest.mark.parametrize("fault", ["transfer", "crash", "reconnect"])
@with_topic
async def test_the_window_and_the_order_hold_across_a_fault(cluster: SimCluster, *, fault: str):
    await fill(cluster, 300)
    leader = leading_node(cluster)
    serving, other = (n for n, node in cluster.nodes.items() if node is not leader)
    async with Worker(cluster, serving) as first:
        await first.hurry()
        if fault != "reconnect":
            await (leader.crash() if fault == "crash" else transfer_leadership(cluster))
            await first.work(40)
        held = await first.next_job()
    last = [pb.LastLease(partition=0, lease_id=held.lease_id)]
    session_id = first.opened.session_id
    async with Worker(cluster, other, session_id=session_id, last_lease_ids=last) as second:
        second.received.append(held)
        await asyncio.sleep(0.02)
        await second.work(300 - first.done)
        await cluster.until(lambda: queue_of(cluster).settled.floor == 300, "all are settled")
    assert first.offsets()[:-1] + second.offsets() == list(range(300))
    assert {one.ranges[0].delivery_count for one in second.received} == {1}


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_program_that_awaits_each_result_is_rarely_delayed(cluster: SimCluster) -> None:
    await fill(cluster, 150)
    loop, waits = asyncio.get_running_loop(), []
    client = await ClusterBackend(cluster).connect()
    async with client, client.consumer("t", "q", window_records=1) as consumer:
        for _ in range(150):
            job = await anext(consumer)
            await asyncio.sleep(JOB_S)
            job.ack()
            began = loop.time()
            await job.settled()
            waits.append(loop.time() - began)
            assert queue_of(cluster).settled.floor > job.offset
    assert 1 <= sum(wait > 0.015 for wait in waits) <= 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 13))
def test_fast_workers_do_each_job_once_while_connections_and_nodes_fail(seed: int) -> None:
    partitions, jobs = 1 + seed % 2, 600
    done: set[tuple[int, int]] = set()

    async def work(backend: ClusterBackend, window: int) -> None:
        random, client = backend.cluster.random, await backend.connect()
        async with client, client.consumer("t", "q", window_records=window) as consumer:
            while len(done) < jobs * partitions:
                batch = await consumer.getmany(100, timeout_ms=500)
                await asyncio.sleep(random.choice([0.004] * 150 + [0.3]))
                assert len(batch) <= window
                for job in batch:
                    assert (job.partition, job.offset) not in done
                    assert (job.delivery_count, job.failed_attempts) == (1, 0)
                    done.add((job.partition, job.offset))
                    job.ack()

    async def scenario(cluster: SimCluster) -> None:
        backend = ClusterBackend(cluster)
        await create_queue(cluster, failed_attempts_max=2)
        for partition in list(range(partitions)) * 6:
            await store(cluster, batch_of([record(b"job")] * (jobs // 6)), partition=partition)
        troubling = asyncio.ensure_future(backend.trouble(cluster.random))
        async with asyncio.timeout(200):
            await asyncio.gather(work(backend, 1), work(backend, 2))
        troubling.cancel()
        await asyncio.wait([troubling])

    with_topic.run(scenario, seed=seed, partitions=partitions)


@pytest.mark.longer
def test_workers_at_a_moderate_rate_share_entries_and_need_one_message_per_job(monkeypatch) -> None:
    counts: Counter[str] = Counter()
    receive = Responses.next

    def counted(responses: Responses):
        counts["messages"] += 1
        return receive(responses)

    monkeypatch.setattr(Responses, "next", counted)

    async def work(cluster: SimCluster) -> None:
        client = await ClusterBackend(cluster).connect()
        async with client, client.consumer("t", "q", window_records=1) as consumer:
            for _ in range(90):
                job = await anext(consumer)
                await asyncio.sleep(cluster.random.uniform(0.008, 0.018))
                job.ack()
                counts["jobs"] += 1

    async def scenario(cluster: SimCluster) -> None:
        await fill(cluster, 1_000)
        group = cluster.leader(group_of(cluster)).group
        workers = asyncio.gather(*(work(cluster) for _ in range(8)))
        await asyncio.sleep(0.5)
        counts.clear()
        index = group.last_index
        await asyncio.sleep(0.5)
        assert group.last_index - index < 0.125 * counts["jobs"], counts
        assert counts["messages"] < 1.2 * counts["jobs"]
        await workers
        assert queue_of(cluster).acknowledged_records == 8 * 90

    with_topic.run(scenario, nodes=1)
