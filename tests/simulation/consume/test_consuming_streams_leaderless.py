"""Consumers of a stream subscription while some of its partitions have no leader: the others go
on."""

from __future__ import annotations

import asyncio

import pytest

from node.delivery.stream.commits import COMMITS_MAX
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.reading_harness import store_values, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream


@with_topic(partitions=2, copies=2)
async def test_a_partition_that_stores_no_commits_leaves_room_for_the_others(cluster: SimCluster):
    """It has no leader, and more records than the window."""
    await create_stream(cluster)
    await store_values(cluster, 99, partition=1)
    async with StreamConsumer(cluster, 1, window_records=9) as consumer:
        await consumer.until(9, partition=1)
        await cluster.nodes[3].crash()
        await asyncio.sleep(5.0)
        for _ in range(20):
            await asyncio.sleep(0.1)
            position = len(consumer.offsets(1))
            await consumer.say(commit=pb.CommitPosition(partition=1, position=position))
        assert position < 30, "all that would come again if the consumer died"
        await store_values(cluster, 9)
        await consumer.until(9)
        await asyncio.sleep(1.0)
        assert len(consumer.offsets(1)) == position
        cluster.nodes[3].start()
        await cluster.until(lambda: consumer.committed, "an answer")
        await consumer.commit(0, 9)
        await consumer.commit(1, position)
        await consumer.until(position + 9, partition=1)
        assert consumer.offsets(1) == list(range(position + 9))


@pytest.mark.exhaustive
@with_topic(partitions=2, copies=2)
async def test_commits_to_a_partition_without_a_leader_hold_up_no_others(cluster: SimCluster):
    """More than may be unanswered: all of them are refused when one is."""
    loop = asyncio.get_running_loop()
    await create_stream(cluster)
    for partition in range(2):
        await store_values(cluster, 6, partition=partition)
    async with StreamConsumer(cluster, 1, window_records=100) as consumer:
        for partition in range(2):
            await consumer.until(6, partition=partition)
        await cluster.nodes[3].crash()
        await asyncio.sleep(5.0)
        began = loop.time()
        for _ in range(COMMITS_MAX + 10):
            await consumer.say(commit=pb.CommitPosition(partition=1, position=6))
        await consumer.say(commit=pb.CommitPosition(partition=0, position=6))
        await cluster.until(
            lambda: any(result.partition == 0 for result in consumer.committed), "its answer"
        )
        assert loop.time() - began < 25.0  # each answer takes 10 s


@pytest.mark.longer
@pytest.mark.parametrize("seed", [1, 6])
@with_topic(partitions=2, copies=2)
async def test_who_could_not_commit_in_time_still_hands_over_without_a_repeat(cluster, *, seed):
    await create_stream(cluster, revoke_timeout_ms=3_000)
    await store_values(cluster, 6, partition=1)
    first = StreamConsumer(cluster, 1, window_records=100)
    other = StreamConsumer(cluster, 2, window_records=100, partitions=[1])

    async def commit() -> None:
        """Behind the first record, then behind all, until that is answered for good."""
        while not first.committed or first.committed[-1].error.retriable:
            await asyncio.sleep(0.1)
            count = len(first.committed)
            for position in (1, 6):
                commit = pb.CommitPosition(partition=1, position=position, generation=1)
                await first.say(commit=commit)
            await cluster.until(lambda n=count: len(first.committed) > n + 1, "answers")  # type: ignore[misc]

    async with first:
        await first.until(6, partition=1)
        await cluster.nodes[3].crash()
        committing = asyncio.ensure_future(commit())
        async with other:
            await asyncio.sleep(cluster.random.uniform(8.0, 14.0))
            cluster.nodes[3].start()
            await cluster.until(lambda: bool(other.assigned), "the partition")
            assert other.assigned[1].position == 6
        await committing


@pytest.mark.longer
@with_topic(partitions=2, copies=2)
async def test_a_hand_over_without_grace_waits_quietly_for_a_leader(cluster: SimCluster) -> None:
    """Simulated time stands still while a node is busy."""
    await create_stream(cluster, revoke_timeout_ms=0)
    await store_values(cluster, 6, partition=1)
    async with StreamConsumer(cluster, 1, window_records=9) as first:
        await first.until(6, partition=1)
        await cluster.nodes[3].crash()
        await asyncio.sleep(5.0)
        async with StreamConsumer(cluster, 2, window_records=9, partitions=[1]) as other:
            await cluster.until(lambda: 1 in first.revoking, "a hand-over")
            cluster.nodes[3].start()
            await other.until(6, partition=1)


@pytest.mark.exhaustive
@with_topic(partitions=4, copies=2)
async def test_who_closes_gives_the_other_partitions_back_at_once(cluster: SimCluster) -> None:
    """Though the position in one can not be committed."""
    await create_stream(cluster)
    async with (
        await ClusterBackend(cluster).connect() as client,
        StreamConsumer(cluster, 1, window_records=9) as other,
    ):
        consumer = client.consumer("t", "s")
        await consumer.start()
        await cluster.until(lambda: len(other.assigned) == 2, "a fair share")
        lost, kept = (p for p in (2, 1, 0, 3) if p not in other.assigned)
        assert lost in (1, 2)
        assert kept in (0, 3)
        for partition in (lost, kept):
            await store_values(cluster, 1, partition=partition)
        records = [await anext(consumer), await anext(consumer)]
        await cluster.nodes[3].crash()
        for record in records:
            record.ack()
        await asyncio.sleep(5.0)
        closing = asyncio.ensure_future(consumer.close())
        await cluster.until(lambda: kept in other.assigned, "its partition", within_s=3.0)
        assert other.assigned[kept].position == 1
        await closing


@pytest.mark.exhaustive
@pytest.mark.parametrize(("outage_s", "position"), [(14.0, 6), (50.0, 0)])
@with_topic(partitions=2, copies=2)
async def test_the_last_commit_of_who_closes_waits_for_a_leader_as_long_as_the_session_lasts(
    cluster, *, outage_s, position
):
    """It is refused after 10 s, and the consumer can not repeat it any more."""
    await create_stream(cluster)
    await store_values(cluster, 6, partition=1)
    async with StreamConsumer(cluster, 1, window_records=9, session_timeout_ms=25_000) as first:
        await first.until(6, partition=1)
        await cluster.nodes[3].crash()
        await asyncio.sleep(5.0)
        await first.say(commit=pb.CommitPosition(partition=1, position=6))
        closing = asyncio.ensure_future(first.close())
        await asyncio.sleep(outage_s)
        cluster.nodes[3].start()
        await closing
        assert len(first.committed) == 1
    async with StreamConsumer(cluster, 2, window_records=0) as other:
        await cluster.until(lambda: 1 in other.assigned, "the partition", within_s=60.0)
        assert other.assigned[1].position == position


async def come_back(
    cluster: SimCluster, first: StreamConsumer, other: StreamConsumer
) -> StreamConsumer:
    """The node of the first one dies, and with it the leaders of partitions 1 and 2."""
    for partition in range(4):
        await store_values(cluster, 6, partition=partition)
    await cluster.until(lambda: len(first.assigned) == len(other.assigned) == 2, "a fair share")
    assert sorted(first.has) == [2, 3]
    for partition in first.has:
        await first.until(6, partition=partition)
    assert first.opened is not None
    await cluster.nodes[3].crash()
    arrived = [
        pb.LastOffset(partition=partition, generation=generation, next_offset=6)
        for partition, generation in first.has.items()
    ]
    opened = {"session_id": first.opened.session_id, "last_offsets": arrived}
    return StreamConsumer(cluster, 2, window_records=0, **opened)


@pytest.mark.longer
@with_topic(partitions=4, copies=2)
async def test_who_comes_back_takes_what_is_free_though_a_partition_has_no_leader(cluster):
    await create_stream(cluster)
    first = StreamConsumer(cluster, 3, window_records=100)
    other = StreamConsumer(cluster, 1, window_records=100)
    async with first, other, await come_back(cluster, first, other) as again:
        await other.say(close=pb.CloseSession())
        await cluster.until(lambda: sorted(again.has) == [0, 3], "its share", within_s=4.0)


@pytest.mark.exhaustive
@with_topic(partitions=4, copies=2)
async def test_who_gets_a_partition_back_late_finishes_what_had_arrived_of_it(cluster: SimCluster):
    await create_stream(cluster)
    first = StreamConsumer(cluster, 3, window_records=100)
    other = StreamConsumer(cluster, 1, window_records=100)
    async with first, other, await come_back(cluster, first, other) as again:
        await asyncio.sleep(15.0)
        cluster.nodes[3].start()
        await cluster.until(lambda: again.has == first.has, "its partitions")
        async with StreamConsumer(cluster, 1, window_records=0, partitions=[2]) as picky:
            await cluster.until(lambda: again.revoking or again.revoked, "a hand-over")
            await asyncio.sleep(2.0)
            assert not picky.assigned
            await again.commit(2, 6, generation=first.has[2])
            await cluster.until(lambda: bool(picky.assigned), "the partition")
            assert picky.assigned[2].position == 6


@pytest.mark.exhaustive
@with_topic(partitions=2, copies=2)
async def test_who_changed_its_node_in_an_outage_closes_without_a_repeat(cluster: SimCluster):
    """That node could not learn yet that the partition is the consumer's."""
    await create_stream(cluster)
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client:
        (subscription,) = await client.admin.list_subscriptions("t")
        async with client.consumer("t", subscription.name) as consumer:
            await client.send("t", b"done", partition=1)
            record = await anext(consumer)
            await cluster.nodes[3].crash()
            await asyncio.sleep(17)
            asyncio.get_running_loop().call_later(14, cluster.nodes[3].start)
            record.ack()
        await client.send("t", b"new", partition=1)
        async with asyncio.timeout(10), client.consumer("t", subscription.name) as consumer:
            assert (await anext(consumer)).value == b"new"


@pytest.mark.longer
@with_topic(partitions=3, copies=2)
async def test_partitions_of_a_dead_member_move_while_partition_0_has_no_leader(cluster):
    await create_stream(cluster)
    dead = StreamConsumer(cluster, 2, window_records=9, session_timeout_ms=5_000)
    async with dead:
        await cluster.until(lambda: len(dead.has) == 3, "all partitions")
        async with StreamConsumer(cluster, 1, window_records=9, partitions=[0, 2]) as other:
            await cluster.nodes[2].crash()  # It has replicas of partitions 0 and 1.
            await cluster.until(lambda: 2 in other.has, "the partition", within_s=15.0)
            assert 0 not in other.has
            generation = other.has[2]
            cluster.nodes[2].start()
            await cluster.until(lambda: 0 in other.has, "partition 0")
            assert other.has[2] == generation
