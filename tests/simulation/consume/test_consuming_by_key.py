"""Queues that deliver the records of a key one at a time and in order."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from node.delivery.queue.scheduling import key_order
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.queue import Queue
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest, store_each, values
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import batch_of, group_of, record, store, with_topic


@with_topic(nodes=1)
async def test_a_key_waits_for_its_record_before_and_no_other_key_does(cluster: SimCluster) -> None:
    await create_queue(cluster, ordered_by_key=True)
    keys = (b"a", b"a", b"b", b"", b"", None, None, b"a")
    await store_each(cluster, *({} if key is None else {"key": key} for key in keys))
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(5)
        await asyncio.sleep(1.0)
        assert consumer.offsets() == [0, 2, 3, 5, 6]
        (delivery,) = consumer.received
        await consumer.settle([settlement(delivery, [(0, 0)], retry=pb.Retry(delay_ms=3_000))])
        await asyncio.sleep(2.0)
        assert len(consumer.offsets()) == 5, "a later record of the key came before the retry"
        await consumer.until(6)
        assert consumer.offsets()[5:] == [0]
        await consumer.ack()
        await consumer.until(8)
        assert consumer.offsets()[6:] == [1, 4]


@with_topic(nodes=1)
async def test_whether_keys_are_in_order_is_fixed_at_creation(cluster: SimCluster) -> None:
    await create_queue(cluster)
    config = admin.SubscriptionConfig(ordered_by_key=True)
    request = admin.AlterSubscriptionRequest(topic="t", name="q", config=config)
    error = await refused(cluster, 1, methods.ALTER_SUBSCRIPTION, request)
    assert error.reason == "BAD_CONFIG"


@with_topic(nodes=1)
async def test_a_record_with_a_delay_takes_its_place_when_it_is_due(cluster: SimCluster) -> None:
    await create_newest(cluster, ordered_by_key=True)
    await store_each(cluster, {"key": b"a", "delay_ms": 3_000}, *[{"key": b"a"}] * 3)
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(1)
        await asyncio.sleep(4.0)
        assert values(consumer) == [b"1"]
        for count in (2, 3, 4):
            await consumer.ack(consumer.received[-1])
            await consumer.until(count)
        assert values(consumer) == [b"1", b"0", b"2", b"3"]


@pytest.mark.longer
@with_topic
async def test_a_record_that_no_consumer_takes_holds_up_its_key_alone(cluster: SimCluster) -> None:
    await create_queue(cluster, ordered_by_key=True)
    large = {"key": b"a", "value": bytes(200_000)}
    await store_each(cluster, large, {"key": b"a"}, {"key": b"b"})
    async with SimConsumer(cluster, 1, window_records=100, max_message_bytes=100_000) as consumer:
        await consumer.until(1)
        await asyncio.sleep(1.0)
        assert consumer.offsets() == [2]
        skipped = [one for one in consumer.others if one.HasField("record_skipped")]
        assert [one.record_skipped.offset for one in skipped] == [0]
        async with SimConsumer(cluster, 2, window_records=100) as other:
            await other.until(1)
            await other.ack()
            await cluster.until(
                lambda: len(other.offsets() + consumer.offsets()) == 3, "the record behind it"
            )


@pytest.mark.longer
@pytest.mark.parametrize("is_trimmed", [False, True])
@with_topic
async def test_a_retry_that_is_taken_away_frees_its_key(cluster: SimCluster, *, is_trimmed: bool):
    await create_queue(cluster, ordered_by_key=True)
    for _ in range(2):
        await store_each(cluster, {"key": b"a"})
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(1)
        later = pb.Retry(delay_ms=5_000)
        await consumer.settle([settlement(consumer.received[0], retry=later)])
        if is_trimmed:
            trim = admin.DeleteRecordsRequest(topic="t")
            trim.before.add(partition=0, offset=1)
            await ask(cluster, 1, methods.DELETE_RECORDS, trim)
        else:
            cancel = admin.CancelRecordsRequest(topic="t", subscription="q")
            cancel.records.add(partition=0, offset=0)
            await ask(cluster, 1, methods.CANCEL_RECORDS, cancel)
        await cluster.until(lambda: consumer.offsets() == [0, 1], "next record", within_s=10)


@with_topic(nodes=1)
async def test_a_record_that_nobody_takes_holds_up_its_key_until_it_expires(cluster: SimCluster):
    await create_newest(cluster, ordered_by_key=True)
    large = {"key": b"a", "value": bytes(200_000), "ttl_ms": 3_000}
    await store_each(cluster, large, {"key": b"a"})
    async with SimConsumer(cluster, 1, window_records=100, max_message_bytes=100_000) as consumer:
        await cluster.until(lambda: consumer.offsets() == [1], "next record", within_s=10)


@pytest.mark.longer
def test_a_key_with_many_records_holds_up_others_only_beyond_the_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_order, "KEY_GROUPS_MAX", 2)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster, ordered_by_key=True)
        hot = [record(b"x", key=b"hot")] * 20
        for _ in range(4):
            await store(cluster, batch_of([*hot, record(b"x", key=b"cold")]))
        async with SimConsumer(cluster, 1, window_records=100) as consumer:
            await consumer.until(2)
            await asyncio.sleep(1.0)
            assert consumer.offsets() == [0, 20], "cold has its next record at 41"
            for number in range(83):
                await cluster.until(lambda n=number: len(consumer.received) > n, "the next one")  # type: ignore[misc]
                await consumer.ack(consumer.received[number])
            assert sorted(consumer.offsets()) == list(range(84))

    with_topic.run(scenario, nodes=1)


class _Worker:
    """Acknowledges, gives back, fails and dies, again and again."""

    def __init__(self, cluster: SimCluster, random: Random) -> None:
        self.cluster = cluster
        self.random = random
        self.acknowledged: list[int] = []

    async def work(self, node_id: int) -> None:
        while True:
            window = self.random.choice((1, 7, 50))
            with contextlib.suppress(CallFailed):
                async with SimConsumer(
                    self.cluster, node_id, window_records=window, session_timeout_ms=5_000
                ) as consumer:
                    await self._settle_all(consumer, life_s=self.random.uniform(1, 10))
                    if self.random.random() < 0.5:
                        await consumer.close()
            await asyncio.sleep(0.2)

    async def _settle_all(self, consumer: SimConsumer, life_s: float) -> None:
        loop, done = asyncio.get_running_loop(), 0
        until = loop.time() + life_s
        while loop.time() < until and consumer.error is None:
            await asyncio.sleep(0.01)
            for delivery in consumer.received[done:]:
                done += 1
                for leased in delivery.ranges:
                    for offset in range(leased.first, leased.last + 1):
                        await self._settle(consumer, delivery, offset)

    async def _settle(self, consumer: SimConsumer, delivery: pb.Delivery, offset: int) -> None:
        acks: list[dict[str, Any]] = [{}] * 3
        action = self.random.choice([*acks, {"retry": pb.Retry()}, {"release": pb.Release()}])
        one = settlement(delivery, [(offset, offset)], **action)
        answers = consumer.settled
        settle_id = len(answers) + 1
        await consumer.say(settle=pb.Settle(settle_id=settle_id, settlements=[one]))
        await self.cluster.until(lambda: settle_id in answers or consumer.error, "an answer")
        results = answers.get(settle_id, pb.Settled()).results
        if not action and [one.outcome for one in results] == [pb.SETTLEMENT_OUTCOME_SETTLED]:
            self.acknowledged.append(offset)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2))
def test_keys_stay_in_order_whatever_happens(seed: int) -> None:
    """Also when leaders crash."""
    random = Random(seed)
    keys = [random.choice((None, *range(12))) for _ in range(300)]

    async def crash_each(cluster: SimCluster) -> None:
        for node in cluster.nodes.values():
            await asyncio.sleep(random.uniform(0.5, 2))
            await node.crash()
            await asyncio.sleep(1.0)
            node.start()

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster, ordered_by_key=True, retry_delay_ms=200, lease_ms=5_000)
        for at in range(0, len(keys), 20):
            some = [{} if key is None else {"key": b"%d" % key} for key in keys[at : at + 20]]
            await store_each(cluster, *some)
        worker, floor = _Worker(cluster, random), 0
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(worker.work(node_id)) for node_id in (1, 2, 3)]
        tasks.append(loop.create_task(crash_each(cluster)))
        while floor < len(keys):
            assert loop.time() < 600, f"only {floor} are settled"
            await asyncio.sleep(0.005)
            local = cluster.leader(group_of(cluster))
            for queue in local.store.machine.queues if local is not None else ():
                leased = [keys[offset] for offset in _leased(queue) if keys[offset] is not None]
                assert len(leased) == len(set(leased)), "two records of a key are leased"
                floor = queue.settled.floor
        for task in tasks:
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
        assert [end for end in ends if isinstance(end, Exception)] == []
        assert len(worker.acknowledged) > len(keys) * 0.9
        for key in range(12):
            order = [offset for offset in worker.acknowledged if keys[offset] == key]
            assert order == sorted(set(order)), f"key {key}"

    with_topic.run(scenario)


def _leased(queue: Queue) -> Iterator[int]:
    for lease in queue.leases.values():
        for first, last in inclusive_ranges(lease.base_offset, lease.bits):
            yield from range(first, last + 1)
