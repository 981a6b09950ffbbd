"""Queue subscriptions of a simulated cluster, through any node: nothing lost, nothing given twice
while somebody holds it (invariant 6, invariant 7)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import (
    Writer,
    batch_of,
    group_of,
    leading_node,
    record,
    store,
    store_values,
    transfer_leadership,
    with_topic,
)
from tests.tiers import tiered

SETTLED = pb.SETTLEMENT_OUTCOME_SETTLED


@with_topic(nodes=1)
async def test_a_record_is_delivered_acknowledged_and_gone(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 5)
    for number, node_id in enumerate(cluster.nodes):
        async with SimConsumer(cluster, node_id, window_records=10) as consumer:
            await consumer.until(5)
            assert consumer.offsets() == list(range(5 * number, 5 * number + 5))
            assert set(await consumer.ack()) == {SETTLED}
            await store_values(cluster, 5)
            await consumer.until(10)
            await consumer.close()
            assert consumer.error is None


@with_topic(partitions=3, nodes=1)
async def test_a_window_is_never_exceeded_and_always_filled(cluster: SimCluster) -> None:
    """One record at a time of three partitions, led by three nodes."""
    await create_queue(cluster)
    for partition in range(3):
        await store_values(cluster, 7, partition=partition)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        for count in range(1, 22):
            await cluster.until(lambda: len(consumer.settled) < len(consumer.received), "a record")
            await asyncio.sleep(0.2)
            assert len(consumer.received) == count
            assert await consumer.ack(consumer.received[-1]) == [SETTLED]
    assert [consumer.offsets(partition) for partition in range(3)] == [list(range(7))] * 3


@pytest.mark.parametrize("partitions", [1, 3])
def test_each_record_that_is_done_makes_room_for_the_next(partitions: int) -> None:
    """Whoever works on as many records as its window has would have nothing to do otherwise."""

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster)
        await store(cluster, batch_of([record(b"")] * 60))
        async with SimConsumer(cluster, 1, window_records=40) as consumer:
            await consumer.until(40)
            for done in range(20):
                delivery = next(one for one in consumer.received if one.ranges[-1].last >= done)
                assert await consumer.settle([settlement(delivery, [(done, done)])]) == [SETTLED]
                await cluster.until(
                    lambda count=done + 41: len(consumer.offsets()) == count,  # type: ignore[misc]
                    "next record",
                    within_s=0.1,
                )

    with_topic.run(scenario, partitions=partitions, nodes=1)


@pytest.mark.longer
@with_topic
async def test_consumers_share_what_there_is(cluster: SimCluster) -> None:
    await create_queue(cluster)
    first = SimConsumer(cluster, 1, window_records=100)
    second = SimConsumer(cluster, 2, window_records=100)
    async with first, second:
        await cluster.until(lambda: first.opened and second.opened, "two consumers")
        await asyncio.sleep(0.5)
        for _ in range(10):
            await store_values(cluster, 4)
        await cluster.until(
            lambda: len(first.offsets()) + len(second.offsets()) == 40, "all records"
        )
        assert sorted(first.offsets() + second.offsets()) == list(range(40))
        assert 15 <= len(first.offsets()) <= 25


@with_topic(nodes=1)
async def test_a_single_active_consumer_is_followed_by_the_next(cluster: SimCluster) -> None:
    await create_queue(cluster, single_active_consumer=True)
    async with AsyncExitStack() as stack:
        consumers = []
        for node_id in cluster.nodes:
            consumer = SimConsumer(cluster, node_id, window_records=4)
            consumers.append(await stack.enter_async_context(consumer))
            await cluster.until(lambda one=consumer: one.opened, "a session")  # type: ignore[misc]
            await asyncio.sleep(0.5)
        await store_values(cluster, 12)
        for number, consumer in enumerate(consumers):
            await consumer.until(4)
            await asyncio.sleep(1.0)
            assert consumer.offsets() == list(range(4 * number, 4 * number + 4))
            assert not any(later.received for later in consumers[number + 1 :])
            await consumer.ack()
            await consumer.close()


@pytest.mark.longer
@pytest.mark.parametrize("wants_less", [False, True])
@pytest.mark.parametrize("node_id", [1, 2])
@with_topic
async def test_who_closes_while_its_session_is_opened_leaves_none_behind(
    cluster, *, node_id, wants_less
):
    await create_queue(cluster, single_active_consumer=True)
    await store(cluster, batch_of([record(b"") for _ in range(4)]))
    loop = asyncio.get_running_loop()
    for moment in range(12):
        async with SimConsumer(cluster, node_id, window_records=1) as hasty:
            await asyncio.sleep(moment * 0.00025)
            if wants_less:
                await hasty.say(set_window=pb.SetWindow(window_records=0))
            await hasty.close()
        began = loop.time()
        async with SimConsumer(cluster, node_id, window_records=10) as consumer:
            await consumer.until(4)
            assert loop.time() - began < 1.0, f"moment {moment}"
            counts = [held.failed_attempts for d in consumer.received for held in d.ranges]
            assert not any(counts)
            await consumer.close()


@pytest.mark.longer
@with_topic
async def test_what_is_settled_just_before_the_close_counts(cluster: SimCluster) -> None:
    """Through any node: the leader is told of both by different ways."""
    await create_queue(cluster)
    for number in range(30):
        await store(cluster, batch_of([record(b"")]))
        async with SimConsumer(cluster, 1 + number % 3, window_records=10) as consumer:
            await consumer.until(1)
            assert consumer.offsets() == [number]
            settle = pb.Settle(settle_id=1, settlements=map(settlement, consumer.received))
            await consumer.say(settle=settle)
            await consumer.close()
            assert [result.outcome for result in consumer.settled[1].results] == [SETTLED]


@pytest.mark.longer
@with_topic
async def test_consumers_of_a_higher_priority_are_served_first_whoever_leads(cluster: SimCluster):
    await create_queue(cluster)
    low = SimConsumer(cluster, 1, window_records=100)
    high = SimConsumer(cluster, 2, window_records=10, priority=9)
    middle = SimConsumer(cluster, 3, window_records=10, priority=5)
    wrong = SimConsumer(cluster, 1, window_records=10, priority=10)

    def counts() -> list[int]:
        return [len(consumer.offsets()) for consumer in (high, middle, low)]

    async with low, high, middle, wrong:
        await cluster.until(lambda: wrong.error, "a refusal")
        await cluster.until(lambda: low.opened and high.opened and middle.opened, "consumers")
        for before in (0, 10):
            await asyncio.sleep(1.0)
            await store_values(cluster, 9)
            await store(cluster, batch_of([record(b"more")] * 21))
            await cluster.until(lambda n=before: sum(counts()) == 3 * n + 30, "all records")  # type: ignore[misc]
            assert counts() == [before + 10] * 3
            for consumer in (low, high, middle):
                await consumer.ack()
            await transfer_leadership(cluster)


@with_topic
async def test_a_waiting_consumer_is_given_records_by_the_entry_that_stores_them(cluster):
    await create_queue(cluster)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await cluster.until(lambda: consumer.opened, "a session")
        await asyncio.sleep(0.5)
        local = cluster.leader(group_of(cluster))
        assert local is not None
        before = local.store.machine.applied_index
        await store_values(cluster, 3)
        await consumer.until(3)
        assert local.store.machine.applied_index == before + 1


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(6))
@with_topic
async def test_a_killed_leader_redelivers_nothing_that_a_consumer_holds(cluster, *, seed):
    """Also what was granted and not sent when it died arrives, under the same lease."""
    await create_queue(cluster)
    writer = Writer(cluster, 0)
    await writer.write(20)
    leader = leading_node(cluster)
    other = next(n for n in cluster.nodes if n != leader.node_id)
    async with SimConsumer(cluster, other, window_records=50) as consumer:
        await asyncio.sleep(cluster.random.uniform(0.0, 0.02))
        await leader.crash()
        await cluster.until(lambda: len(consumer.offsets()) >= 20, "all records")
        await writer.write(20)
        await consumer.until(40)
        await asyncio.sleep(1.0)
        assert consumer.offsets() == list(range(40))
        assert set(await consumer.ack()) == {SETTLED}
        queue = next(iter(cluster.leader(group_of(cluster)).store.machine.queues))  # type: ignore[union-attr]
        assert queue.settled.floor == 40
        assert not queue.waiting


@with_topic
async def test_who_comes_back_through_another_node_keeps_what_it_holds(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 6)
    async with SimConsumer(cluster, 1, window_records=10) as first:
        await first.until(6)
    assert first.opened is not None
    await store_values(cluster, 6)
    last = pb.LastLease(partition=0, lease_id=first.received[0].lease_id)
    async with SimConsumer(
        cluster,
        2,
        window_records=10,
        session_id=first.opened.session_id,
        last_lease_ids=[last],
    ) as second:
        held = sum(d.ranges[0].last - d.ranges[0].first + 1 for d in first.received[:1])
        await second.until(10 - held)
        await asyncio.sleep(1.0)
        assert second.offsets() == list(range(held, 10)), "the window counts what it holds"
        assert await second.ack(first.received[0]) == [SETTLED]
        await second.until(12 - held)


@pytest.mark.longer
@with_topic(partitions=2)
async def test_who_comes_back_gets_nothing_beyond_its_window_though_a_leader_is_missing(cluster):
    """Only that leader knows that the window is full."""
    await create_queue(cluster)
    await store_values(cluster, 6)
    leader = leading_node(cluster)
    other = next(n for n in cluster.nodes if n != leader.node_id)
    async with SimConsumer(cluster, other, window_records=6) as first:
        await first.until(6)
    assert first.opened is not None
    await store_values(cluster, 6, partition=1)
    await leader.crash()
    last = pb.LastLease(partition=0, lease_id=first.received[-1].lease_id)
    async with SimConsumer(
        cluster,
        other,
        window_records=6,
        session_id=first.opened.session_id,
        last_lease_ids=[last],
    ) as second:
        await asyncio.sleep(3.0)
        assert not second.received
        assert set(await second.ack(*first.received)) == {SETTLED}
        await second.until(6, partition=1)


@pytest.mark.longer
@with_topic
async def test_a_new_leader_counts_the_bytes_that_a_consumer_holds(cluster: SimCluster) -> None:
    await create_queue(cluster)
    for _ in range(40):
        await store(cluster, batch_of([record(bytes(10_000))]))
    async with SimConsumer(cluster, 1, window_records=1_000, window_bytes=100_000) as consumer:
        await consumer.until(10)
        for _ in range(3):
            await transfer_leadership(cluster)
            await asyncio.sleep(2.0)
        assert len(consumer.offsets()) == 10


@pytest.mark.longer
@with_topic
async def test_a_node_that_was_cut_off_does_not_take_the_session_back(cluster: SimCluster) -> None:
    """It still believes to serve the consumer, who is served by another one by then."""
    await create_queue(cluster)
    await store_values(cluster, 6)
    leader = leading_node(cluster)
    cut_off, other = (n for n in cluster.nodes if n != leader.node_id)
    async with SimConsumer(cluster, cut_off, window_records=10) as first:
        await first.until(6)
        assert first.opened is not None
        first.is_alive = False
        cluster.network.isolate(cut_off, cluster.nodes)
        async with SimConsumer(
            cluster,
            other,
            window_records=10,
            session_id=first.opened.session_id,
            last_lease_ids=[pb.LastLease(partition=0, lease_id=first.received[-1].lease_id)],
        ) as second:
            await asyncio.sleep(5.0)
            cluster.network.heal()
            await cluster.until(lambda: first.error, "the end of the older stream")
            assert first.error is not None
            assert first.error.reason == "SESSION_REPLACED"
            assert set(await second.ack(*first.received)) == {SETTLED}
            await store_values(cluster, 3)
            await second.until(3)
            assert second.error is None


@pytest.mark.longer
@with_topic
async def test_a_consumer_that_dies_gives_back_what_it_held(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 6)
    async with SimConsumer(cluster, 1, window_records=10, session_timeout_ms=5_000) as first:
        await first.until(6)
        first.is_alive = False
        async with SimConsumer(cluster, 2, window_records=10) as second:
            await asyncio.sleep(4.0)
            assert not second.offsets()
            await second.until(6)
            assert {r.failed_attempts for d in second.received for r in d.ranges} == {1}
            assert first.error is not None
            assert first.error.reason == "SESSION_EXPIRED"


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_failed_record_comes_back_later_and_a_released_one_at_once(cluster: SimCluster):
    loop = asyncio.get_running_loop()
    await create_queue(cluster, retry_delay_ms=2_000)
    await store_values(cluster, 1)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.until(1)
        for action, failures, at_least_s, at_most_s in (
            ({"release": pb.Release()}, 0, 0.0, 0.5),
            ({"retry": pb.Retry()}, 1, 1.5, 2.5),
            ({"retry": pb.Retry()}, 2, 3.1, 4.5),
            ({"retry": pb.Retry(delay_ms=10_000)}, 3, 10.0, 10.5),
            ({"retry": pb.Retry(delay_ms=0)}, 4, 0.0, 0.5),
        ):
            last, count = consumer.received[-1], len(consumer.received)
            begun_at = loop.time()
            assert await consumer.settle([settlement(last, **action)]) == [SETTLED]
            await consumer.until(count + 1)
            assert at_least_s <= loop.time() - begun_at <= at_most_s, action
            assert consumer.received[-1].ranges[0].failed_attempts == failures


@pytest.mark.parametrize("together", [True, False])
@with_topic(nodes=1)
async def test_what_is_said_of_a_whole_delivery_is_about_the_rest_of_it(cluster, *, together):
    """In one message, or in several that reach the leader at once."""
    await create_queue(cluster)
    await store_values(cluster, 3)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.until(3)
        (delivery,) = consumer.received
        retry = settlement(delivery, [(1, 1)], retry=pb.Retry(delay_ms=0))
        said = [
            retry,
            settlement(delivery),
            settlement(delivery, [(2, 2)], release=pb.Release()),
        ]
        if together:
            outcomes = await consumer.settle(said)
        else:
            answers = await asyncio.gather(*(consumer.settle([one]) for one in said))
            outcomes = [outcome for answer in answers for outcome in answer]
        assert outcomes == [SETTLED, SETTLED, pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED]
        await consumer.until(4)
        await asyncio.sleep(2.0)
        assert consumer.offsets() == [0, 1, 2, 1]


@pytest.mark.longer
@pytest.mark.parametrize("node_id", tiered([1, 2, 3], quick=2))
@with_topic(partitions=2)
async def test_the_rest_of_a_delivery_is_what_was_not_settled_a_moment_before(cluster, *, node_id):
    """Though the two are asked of a leader on another node apart."""
    await create_queue(cluster)
    for partition in range(2):
        await store(cluster, batch_of([record(b""), record(b"")]), partition=partition)
    async with SimConsumer(cluster, node_id, window_records=10) as consumer:
        for partition in range(2):
            await consumer.until(2, partition)
        done = [settlement(delivery, [(0, 0)]) for delivery in consumer.received]
        rest = [settlement(one, release=pb.Release()) for one in consumer.received]
        answers = await asyncio.gather(consumer.settle(done), consumer.settle(rest))
        assert answers == [[SETTLED] * 2] * 2
        await asyncio.sleep(1.0)
        assert consumer.offsets(0) == consumer.offsets(1) == [0, 1, 1]


@pytest.mark.longer
@with_topic
async def test_a_lease_with_a_time_expires_unless_it_is_extended(cluster: SimCluster) -> None:
    await create_queue(cluster, lease_ms=2_000)
    await store_values(cluster, 2)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.until(2)
        kept = consumer.received[0]
        await asyncio.sleep(1.0)
        assert await consumer.settle([settlement(kept, extend=pb.Extend(lease_ms=10_000))]) == [
            SETTLED
        ]
        await asyncio.sleep(3.0)
        if len(consumer.received) > 1:  # the two records came in two leases
            assert consumer.offsets().count(kept.ranges[0].first) == 1
        assert await consumer.ack(kept) == [SETTLED]
