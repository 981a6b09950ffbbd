"""Tests which records compaction removes, and when."""

from __future__ import annotations

import asyncio

import pytest

from node.partition.commands import SeekQueue
from node.store.replica import compaction_pass
from node.store.replica.codec import encode
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import ask, refused
from tests.simulation.compaction.harness import CompactedTopic, with_compaction
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import batch_of


@pytest.mark.longer
@with_compaction
async def test_an_idle_topic_is_compacted_and_then_rests(topic: CompactedTopic) -> None:
    cluster = topic.cluster
    await topic.write_keys("z")
    emptied = await topic.write_keys("abab")
    await topic.write_keys("cbA")
    await topic.becomes([0, 5, 6, 7])
    await topic.is_reclaimed()
    leader = cluster.leader(topic.group_id)
    await cluster.until(lambda: leader.group.is_quiesced, "quiescence")
    last_index = leader.group.last_index
    await asyncio.sleep(10)
    assert (leader.group.is_quiesced, leader.group.last_index) == (True, last_index)
    assert sum(broker.counters.compacted_records for broker in cluster.brokers()) == 4
    assert all(broker.counters.compaction_reclaimed_bytes for broker in cluster.brokers())
    repeat = await ask(cluster, 1, methods.PRODUCE, emptied)
    assert (repeat.base_offset, repeat.duplicate) == (1, True)


@with_compaction(compaction=False, nodes=1)
async def test_compaction_can_be_switched_on_and_off(topic: CompactedTopic) -> None:
    await topic.write(Record(value=b"no key"), Record(), Record(key=b""), Record(key=b""))
    await topic.stays([0, 1, 2, 3], 2)
    await topic.alter(compaction=True)
    await topic.becomes([0, 1, 3])
    batch = batch_of([Record(key=b"a"), Record(value=b"v")], compressed=True)
    request = pb.ProduceRequest(topic="t", partition=0, batch=batch)
    error = await refused(topic.cluster, 1, methods.PRODUCE, request)
    assert (error.reason, "record 1 has no key" in error.message) == ("MALFORMED_BATCH", True)
    await topic.alter(compaction=False)
    await asyncio.sleep(1)
    await topic.write_keys("aa")
    await topic.stays([0, 1, 3, 4, 5], 2)


@with_compaction(compaction_lag_ms=10_000, nodes=1)
async def test_records_stay_for_the_lag(topic: CompactedTopic) -> None:
    await topic.write_keys("aab")
    await topic.stays([0, 1, 2], 9)
    await topic.becomes([1, 2])


@with_compaction(tombstone_retention_ms=5_000, nodes=1)
async def test_a_tombstone_outlasts_the_older_records_by_its_retention(topic: CompactedTopic):
    await create_queue(topic.cluster)
    await topic.write_keys("abAbAc")
    await topic.stays(range(6), 2)
    async with SimConsumer(topic.cluster, 1, window_records=100) as consumer:
        await consumer.until(6)
        (lease,) = consumer.received
        await consumer.settle([settlement(lease, [(1, 5)])])
        await topic.becomes([0, 2, 3, 4, 5])
        await topic.stays([0, 2, 3, 4, 5], 8)
        await consumer.settle([settlement(lease, [(0, 0)])])
    await topic.becomes([3, 4, 5])
    await topic.stays([3, 4, 5], 4)
    await topic.becomes([3, 5])


@with_compaction(tombstone_retention_ms=0, nodes=1)
async def test_a_final_tombstone_goes_once_another_record_follows(topic: CompactedTopic) -> None:
    await topic.write_keys("aA")
    await topic.stays([1], 3)
    await topic.write_keys("b")
    await topic.becomes([2])


@with_compaction(nodes=1)
async def test_records_wait_for_a_queue_that_was_moved_back(topic: CompactedTopic) -> None:
    async def seek(offset: int) -> None:
        start = pb.StartPosition(offset=offset)
        request = admin.SeekRequest(topic="t", subscription="q", start=start, allow_data_loss=True)
        await ask(topic.cluster, 1, methods.SEEK, request)

    await create_queue(topic.cluster)
    await topic.write_keys("aabb")
    await seek(4)
    leader, propose = topic.cluster.leader(topic.group_id), compaction_pass.Compact

    def seek_first(*fields):
        """Lets a seek overtake the command that the scan has decided on."""
        leader.group.propose(encode(SeekQueue(leader.store.stamp(), queue.subscription_id, 2)))
        return propose(*fields)

    (queue,) = leader.store.machine.queues
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compaction_pass, "Compact", seek_first)
        await topic.becomes([1, 2, 3])
    await topic.stays([1, 2, 3], 2)
    await seek(4)
    await topic.becomes([1, 3])


@pytest.mark.longer
def test_more_keys_than_the_map_holds_take_several_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(topic: CompactedTopic) -> None:
        await topic.write_randomly(40, keys=40)
        await topic.alter(compaction=True)
        await topic.becomes(topic.latest(tombstones=False))

    monkeypatch.setattr(compaction_pass, "KEYS_MAX", 7)
    with_compaction.run(scenario, compaction=False, tombstone_retention_ms=1_000, nodes=1)


@pytest.mark.longer
@with_compaction(retention_bytes=1 << 20, nodes=1)
async def test_retention_by_size_counts_only_the_survivors(topic: CompactedTopic) -> None:
    await topic.write_keys("a")
    for _ in range(8):
        await topic.write(Record(key=b"b", value=bytes(400_000)))
        await topic.becomes([0, topic.end - 1])
    for key in (b"c", b"d"):
        await topic.write(Record(key=key, value=bytes(400_000)))
    await topic.becomes([9, 10])


@with_compaction(retention_ms=6_000, nodes=1)
async def test_retention_by_age_moves_the_start_only_past_expired_batches(topic: CompactedTopic):
    await topic.write_keys("aa")
    await topic.write_keys("a")
    await topic.stays([2], 3)
    assert topic.cluster.leader(topic.group_id).store.machine.first_offset == 0
    await topic.write_keys("b")
    await topic.becomes([3])


@with_compaction(retention_consumed=True, nodes=1)
async def test_consumed_batches_become_holes_between_compacted_ones(topic: CompactedTopic) -> None:
    await topic.write_keys("z")
    await topic.write_randomly(30, keys=5)
    await topic.becomes(topic.latest())
    await topic.is_reclaimed()
    await topic.write_keys("y")
    await create_queue(topic.cluster)
    async with SimConsumer(topic.cluster, 1, window_records=100) as consumer:
        await consumer.until(len(topic.latest()))
        await consumer.ack(*consumer.received[1:])
        await topic.becomes([0, topic.end - 1])
        await consumer.ack(consumer.received[0])
        await topic.becomes([])
