"""Consumers of a stream subscription share its partitions: each is one consumer's at a time, and a
planned hand-over repeats nothing (invariant 8)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest

from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.read.test_positions import subscribe
from tests.simulation.reading_harness import Writer, leading_node, store_values, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream


async def owners(cluster: SimCluster) -> dict[int, str]:
    """The session that has each partition, as every node tells it."""
    request = admin.DescribeSubscriptionRequest(topic="t", name="s")
    node = next(node for node in cluster.nodes.values() if node.is_up)
    answer = await ask(cluster, node.node_id, methods.DESCRIBE_SUBSCRIPTION, request)
    return {one.partition: one.session_id for one in answer.partitions}


async def until_shared(
    cluster: SimCluster, *consumers: StreamConsumer, partitions: int, within_s: float = 60.0
) -> None:
    """Every partition is somebody's, and none has two more than another."""

    def is_shared() -> bool:
        counts = [len(consumer.assigned) for consumer in consumers]
        has = sorted(partition for consumer in consumers for partition in consumer.assigned)
        return has == list(range(partitions)) and max(counts) - min(counts) <= 1

    await cluster.until(is_shared, "a fair share for everybody", within_s=within_s)


def processed(consumers: Iterable[StreamConsumer], partition: int) -> list[int]:
    """All that was delivered, by offset, repeats included."""
    return sorted(offset for consumer in consumers for offset in consumer.offsets(partition))


@pytest.mark.longer
@with_topic
async def test_records_come_in_order_and_the_position_is_kept(cluster: SimCluster) -> None:
    await create_stream(cluster)
    await store_values(cluster, 20)
    async with StreamConsumer(cluster, 2, window_records=100) as first:
        await first.until(20)
        assert first.offsets() == list(range(20))
        assert {delivery.generation for delivery in first.received} == {1}
        await first.commit(0, 12)
        await first.close()
        assert first.error is None
    async with StreamConsumer(cluster, 3, window_records=100) as second:
        await second.until(8)
        assert second.offsets() == list(range(12, 20))
        assert second.assigned[0].position == 12
        assert second.assigned[0].generation > first.generations[0]


@pytest.mark.longer
@with_topic
async def test_who_comes_before_the_subscription_has_begun_everywhere_waits_for_it(cluster):
    """Else it would read everything, though the subscription is to begin at the end."""
    await store_values(cluster, 9)
    await subscribe(cluster)  # the catalog has it, the partition does not
    async with StreamConsumer(cluster, 2, window_records=100) as consumer:
        await asyncio.sleep(3.0)
        kind = admin.SubscriptionConfig(kind=admin.SUBSCRIPTION_KIND_STREAM)
        create = admin.CreateSubscriptionRequest(topic="t", name="s", config=kind)
        await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, create)
        await until_shared(cluster, consumer, partitions=1)
        assert consumer.assigned[0].position == 9


@with_topic
async def test_any_number_of_subscriptions_read_the_same_records(cluster: SimCluster) -> None:
    names = ["s", "t", "u"]
    for name in names:
        await create_stream(cluster, name)
    consumers = [
        StreamConsumer(cluster, node_id, name=name, window_records=100)
        for node_id, name in enumerate(names, 1)
    ]
    async with consumers[0], consumers[1], consumers[2]:
        await store_values(cluster, 9)
        for consumer in consumers:
            await consumer.until(9)
            assert consumer.offsets() == list(range(9))


@with_topic(nodes=1)
async def test_the_window_counts_what_is_not_committed(cluster: SimCluster) -> None:
    """Never exceeded, and filled though the stored batches do not fit."""
    await create_stream(cluster)
    await store_values(cluster, 12)  # in batches of three
    async with StreamConsumer(cluster, 1, window_records=4) as consumer:
        for committed, position in ((0, 1), (1, 2), (2, 5), (5, 7)):
            await consumer.until(committed + 4)
            await asyncio.sleep(1.0)
            assert consumer.offsets() == list(range(committed + 4))
            await consumer.commit(0, position)
        await consumer.until(11)
        await consumer.say(set_window=pb.SetWindow(window_records=0))
        await consumer.commit(0, 11)
        await asyncio.sleep(1.0)
        assert len(consumer.offsets()) == 11
        await consumer.say(set_window=pb.SetWindow(window_records=1))
        await consumer.until(12)


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_paused_partition_waits_and_the_others_go_on(cluster: SimCluster) -> None:
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=100) as consumer:
        await until_shared(cluster, consumer, partitions=2)
        await consumer.say(pause=pb.PausePartitions(partitions=[1]))
        await asyncio.sleep(0.1)
        for partition in range(2):
            await store_values(cluster, 6, partition=partition)
        await consumer.until(6)
        await asyncio.sleep(1.0)
        assert not consumer.offsets(1)
        await consumer.say(resume=pb.ResumePartitions())
        await consumer.until(6, partition=1)
        assert consumer.offsets(0) == consumer.offsets(1) == list(range(6))


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_topic(partitions=5)
async def test_a_planned_hand_over_repeats_nothing(cluster: SimCluster, *, seed: int) -> None:
    """Consumers come and go while records are written; each commits what it processed."""
    partitions = 5
    await create_stream(cluster)
    writers = [Writer(cluster, partition) for partition in range(partitions)]
    consumers = [
        StreamConsumer(cluster, node_id, window_records=30, commits=True)
        for node_id in (1, 2, 3, 1)
    ]

    async def write() -> None:
        for _ in range(40):
            for writer in writers:
                await writer.write(3)
            await asyncio.sleep(cluster.random.uniform(0.0, 0.2))

    writing = asyncio.ensure_future(write())
    for count, consumer in enumerate(consumers, 1):
        await consumer.__aenter__()
        await until_shared(cluster, *consumers[:count], partitions=partitions)
    for count in (3, 2, 1):
        await consumers[count].close()
        assert consumers[count].error is None
        await until_shared(cluster, *consumers[:count], partitions=partitions, within_s=3.0)
    await writing
    for partition in range(partitions):
        await cluster.until(
            lambda p=partition: len(processed(consumers, p)) >= 120,  # type: ignore[misc]
            f"all of partition {partition}",
        )
        assert processed(consumers, partition) == list(range(120))
        for consumer in consumers:
            assert consumer.offsets(partition) == sorted(consumer.offsets(partition))
    for consumer in consumers:
        await consumer.__aexit__()


@pytest.mark.longer
@with_topic(partitions=2)
async def test_who_does_not_finish_in_time_loses_the_partition_and_its_late_commit(cluster):
    await create_stream(cluster, revoke_timeout_ms=3_000)
    for partition in range(2):
        await store_values(cluster, 6, partition=partition)
    slow = StreamConsumer(cluster, 1, window_records=100)
    other = StreamConsumer(cluster, 2, window_records=100)
    async with slow:
        await slow.until(6, partition=1)
        await slow.until(6)
        generations = dict(slow.generations)
        async with other:
            await cluster.until(lambda: slow.revoking, "a revocation")
            [partition] = slow.revoking
            await asyncio.sleep(2.0)
            assert not other.assigned
            await other.until(6, partition=partition)
            assert partition not in slow.assigned
            late = await slow.commit(partition, 6, generation=generations[partition])
            assert late.error.reason == errors_pb2.REASON_STALE_GENERATION
            assert (await other.commit(partition, 2)).position == 2


@pytest.mark.exhaustive
@with_topic(partitions=4)
async def test_a_dead_consumers_partitions_move_when_its_session_timeout_is_over(cluster):
    loop = asyncio.get_running_loop()
    await create_stream(cluster)
    for partition in range(4):
        await store_values(cluster, 6, partition=partition)
    dying = StreamConsumer(cluster, 1, window_records=100, session_timeout_ms=5_000)
    other = StreamConsumer(cluster, 2, window_records=100)
    async with dying, other:
        await until_shared(cluster, dying, other, partitions=4)
        dying.is_alive = False
        silent_since = loop.time()
        await dying.say(heartbeat=pb.Heartbeat())
        await asyncio.sleep(4.9)
        assert len(other.assigned) == 2
        await until_shared(cluster, other, partitions=4)
        assert loop.time() - silent_since < 6.0
        await cluster.until(lambda: dying.error, "the end of its stream")
        assert dying.error is not None
        assert dying.error.reason == "SESSION_EXPIRED"


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
@with_topic(partitions=3)
async def test_a_killed_leader_moves_no_partition_and_repeats_nothing(cluster, *, seed):
    """Also the leader of partition 0, which says who should have what."""
    await create_stream(cluster)
    writers = [Writer(cluster, partition) for partition in range(3)]
    victim = leading_node(cluster, seed % 3)
    through = [node_id for node_id in cluster.nodes if node_id != victim.node_id]
    consumers = [
        StreamConsumer(cluster, node_id, window_records=20, commits=True) for node_id in through
    ]
    async with consumers[0], consumers[1]:
        await until_shared(cluster, *consumers, partitions=3)
        before, had = await owners(cluster), [consumer.has for consumer in consumers]
        for writer in writers:
            await writer.write(20)
        await asyncio.sleep(cluster.random.uniform(0.0, 0.02))
        await victim.crash()
        for writer in writers:
            await writer.write(20)
        for partition in range(3):
            await cluster.until(
                lambda p=partition: len(processed(consumers, p)) >= 40,  # type: ignore[misc]
                f"all of partition {partition}",
            )
        await asyncio.sleep(6.0)
        for partition in range(3):
            assert processed(consumers, partition) == list(range(40))
        assert await owners(cluster) == before
        assert [consumer.has for consumer in consumers] == had, "generations included"


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(4))
@with_topic(partitions=4)
async def test_who_comes_back_through_another_node_keeps_its_partitions(cluster, *, seed):
    """Its node died. What it had processed still counts, for its generation is the same."""
    await create_stream(cluster)
    for partition in range(4):
        await store_values(cluster, 6, partition=partition)
    first = StreamConsumer(cluster, 1, window_records=100)
    other = StreamConsumer(cluster, 2, window_records=100, commits=True)
    async with first, other:
        await until_shared(cluster, first, other, partitions=4)
        for partition in first.assigned:
            await first.until(6, partition=partition)
        assert first.opened is not None
        had = first.has
        await cluster.nodes[1].crash()
        async with StreamConsumer(
            cluster, 3, window_records=100, session_id=first.opened.session_id
        ) as again:
            await until_shared(cluster, again, other, partitions=4, within_s=15.0)
            assert again.has == had
            assert not other.revoked
            for partition, generation in had.items():
                result = await again.commit(partition, 6, generation=generation)
                assert result.position == 6


@pytest.mark.longer
@with_topic(partitions=2)
async def test_who_comes_back_and_has_to_share_finishes_what_had_arrived(cluster: SimCluster):
    await create_stream(cluster)
    for partition in range(2):
        await store_values(cluster, 6, partition=partition)
    async with StreamConsumer(cluster, 1, window_records=100) as first:
        for partition in range(2):
            await first.until(6, partition=partition)
        assert first.opened is not None
        await cluster.nodes[1].crash()
    arrived = [
        pb.LastOffset(partition=partition, generation=generation, next_offset=6)
        for partition, generation in first.has.items()
    ]
    opened = {"session_id": first.opened.session_id, "last_offsets": arrived}
    again = StreamConsumer(cluster, 3, window_records=0, **opened)
    other = StreamConsumer(cluster, 2, window_records=100)
    async with again, other:
        await cluster.until(lambda: bool(again.revoking), "a partition for the other one")
        await asyncio.sleep(2.0)
        (partition,) = again.revoking
        await again.commit(partition, 6, generation=first.has[partition])
        await cluster.until(lambda: bool(other.assigned), "the partition")
        assert other.assigned[partition].position == 6


@with_topic
async def test_who_comes_back_is_not_sent_what_it_has_committed_since(cluster: SimCluster) -> None:
    """It would not commit that once more, and its window is full."""
    await create_stream(cluster)
    await store_values(cluster, 1)
    async with StreamConsumer(cluster, 1, window_records=1) as first:
        await first.until(1)
        assert first.opened is not None
    session_id = first.opened.session_id
    async with StreamConsumer(cluster, 2, window_records=0, session_id=session_id) as again:
        await cluster.until(lambda: again.has, "its partition")
        await again.commit(0, 1, generation=first.has[0])
        await again.say(set_window=pb.SetWindow(window_records=1))
        await store_values(cluster, 1)
        await cluster.until(lambda: 1 in again.offsets(), "the next record")


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(3))
@with_topic(partitions=6)
async def test_who_loses_its_node_with_the_leader_of_partition_0_keeps_its_partitions(
    cluster, *, seed
):
    """Two consumers of the same node: the new leader has heard of neither."""
    await create_stream(cluster)
    victim = leading_node(cluster)
    near = [n for n in cluster.nodes if n != victim.node_id]
    there = [StreamConsumer(cluster, victim.node_id, window_records=9) for _ in range(2)]
    other = StreamConsumer(cluster, near[0], window_records=9)
    async with there[0], there[1], other:
        await until_shared(cluster, *there, other, partitions=6)
        before = await owners(cluster)
        await victim.crash()
        again = []
        for consumer in there:
            assert consumer.opened is not None
            session_id = consumer.opened.session_id
            again.append(StreamConsumer(cluster, near[1], window_records=9, session_id=session_id))
        async with again[0]:
            await asyncio.sleep(cluster.random.uniform(0.0, 3.0))
            async with again[1]:
                await until_shared(cluster, *again, other, partitions=6, within_s=15.0)
                assert await owners(cluster) == before
                assert not other.revoked
                assert [c.has for c in again] == [c.has for c in there]


@pytest.mark.longer
@with_topic
async def test_a_seek_moves_the_consumer_that_reads_the_partition(cluster: SimCluster) -> None:
    await create_stream(cluster)
    await store_values(cluster, 9)
    async with StreamConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(9)
        await consumer.commit(0, 9)
        start = pb.StartPosition(offset=6)
        request = admin.SeekRequest(topic="t", subscription="s", start=start)
        await ask(cluster, 2, methods.SEEK, request)
        await consumer.until(12)
        assert consumer.offsets() == [*range(9), 6, 7, 8]
        late = await consumer.commit(0, 9, generation=1)
        assert late.error.reason == errors_pb2.REASON_STALE_GENERATION


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_session_that_is_opened_again_ends_its_older_stream(cluster: SimCluster) -> None:
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as first:
        await until_shared(cluster, first, partitions=2)
        assert first.opened is not None
        session_id = first.opened.session_id
        async with StreamConsumer(cluster, 2, window_records=10, session_id=session_id) as second:
            await until_shared(cluster, second, partitions=2)
            await cluster.until(lambda: first.error, "the end of the older stream")
            assert first.error is not None
            assert first.error.reason == "SESSION_REPLACED"
            await asyncio.sleep(10.0)
            assert second.error is None
            assert set(await owners(cluster)) == {0, 1}
            assert set((await owners(cluster)).values()) == {session_id}


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_consumer_may_want_only_some_partitions(cluster: SimCluster) -> None:
    await create_stream(cluster)
    picky = StreamConsumer(cluster, 1, window_records=10, partitions=[2])
    async with picky:
        await cluster.until(lambda: list(picky.assigned) == [2], "partition 2")
        async with StreamConsumer(cluster, 2, window_records=10) as other:
            await cluster.until(lambda: sorted(other.assigned) == [0, 1], "the others")
            assert list(picky.assigned) == [2]


@pytest.mark.longer
@with_topic
async def test_a_deleted_subscription_ends_its_consumers(cluster: SimCluster) -> None:
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as consumer:
        await until_shared(cluster, consumer, partitions=1)
        request = admin.DeleteSubscriptionRequest(topic="t", name="s")
        await ask(cluster, 2, methods.DELETE_SUBSCRIPTION, request)
        await cluster.until(lambda: consumer.error, "the end of the stream")
        assert consumer.error is not None
        assert consumer.error.reason == "SUBSCRIPTION_NOT_FOUND"
