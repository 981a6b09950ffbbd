"""Reads a compacted topic in every way, before and after the replicas have rewritten their logs."""

from __future__ import annotations

import asyncio

import pytest

from node.base.rpc import backup_methods
from node.store.replica.sweeper import CompactionSweeper
from node.v1 import backup_pb2 as backup
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import ask, refused
from tests.simulation.compaction.harness import CompactedTopic, delivered, merged, with_compaction
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.stream_harness import create_stream


async def check_reads(topic: CompactedTopic, expected: dict[int, Record]) -> None:
    offsets = list(expected)
    for first in topic.cluster.random.sample(range(topic.end - 30), 5):
        wanted = [offset for offset in offsets if offset >= first]
        assert list(await topic.read(2, first, max_records=4)) == wanted[:4]
        found = await topic.read(3, first, until_offset=first + 30)
        assert list(found) == [offset for offset in wanted if offset < first + 30]
    assert await topic.read(accept_codecs=[1]) == expected


async def check_lookups(topic: CompactedTopic, expected: dict[int, Record]) -> None:
    cluster = topic.cluster
    for offset in range(topic.end - 40, topic.end):
        get = admin.GetRecordRequest(topic="t", offset=offset)
        trace = admin.TraceRecordRequest(topic="t", partition=0, offset=offset)
        (traced,) = (await ask(cluster, 1, methods.TRACE_RECORD, trace)).traces
        assert (traced.presence == admin.RECORD_PRESENCE_STORED) == (offset in expected)
        if offset in expected:
            assert (await ask(cluster, 1, methods.GET_RECORD, get)).record == expected[offset]
        else:
            assert "compaction" in (await refused(cluster, 1, methods.GET_RECORD, get)).message
    search = admin.TraceRecordRequest(topic="t", key=b"a")
    traces = (await ask(cluster, 1, methods.TRACE_RECORD, search)).traces
    assert [one.offset for one in traces] == [n for n in expected if expected[n].key == b"a"]
    (described,) = (
        await ask(cluster, 1, methods.DESCRIBE_TOPIC, admin.DescribeTopicRequest(name="t"))
    ).partitions
    assert described.record_count == len(expected)


async def check_times(topic: CompactedTopic, expected: dict[int, Record]) -> None:
    """The last batch has creation times that equal the offsets, from far in the future."""
    request = admin.ListOffsetsRequest(topic="t", by=pb.TIME_BY_CREATED)
    offsets = range(topic.end - 6, topic.end)
    for offset in offsets:
        request.queries.add(start=pb.StartPosition(time_ms=(1 << 50) + offset))
    results = (await ask(topic.cluster, 1, methods.LIST_OFFSETS, request)).results
    wanted = [min(n for n in expected if n >= offset) for offset in offsets]
    assert [(one.offset, one.time_ms) for one in results] == [(n, (1 << 50) + n) for n in wanted]


async def backlog(topic: CompactedTopic, name: str) -> int:
    request = admin.DescribeSubscriptionRequest(topic="t", name=name)
    (partition,) = (await ask(topic.cluster, 1, methods.DESCRIBE_SUBSCRIPTION, request)).partitions
    return partition.backlog_records + partition.leased_records


async def check_queues(topic: CompactedTopic, expected: dict[int, Record]) -> None:
    kinds = {"plain": {}, "ordered": {"ordered_by_key": True}, "tenants": {"tenant_header": "h"}}
    for name, config in kinds.items():
        await create_queue(topic.cluster, name, **config)
        assert await backlog(topic, name) == len(expected)
        browse = admin.BrowseRecordsRequest(topic="t", subscription=name, page_size=1_000)
        browsed = (await ask(topic.cluster, 1, methods.BROWSE_RECORDS, browse)).records
        assert {one.offset: one.record for one in browsed} == expected
        async with SimConsumer(topic.cluster, 2, name=name, window_records=7) as consumer:
            acked = 0
            while (count := len(consumer.offsets())) < len(expected) or acked < len(
                consumer.received
            ):
                await topic.cluster.until(lambda: len(consumer.received) > acked, "a lease")  # noqa: B023
                leases, acked = consumer.received[acked:], len(consumer.received)
                await consumer.ack(*leases)
            assert (count, merged(consumer.received)) == (len(expected), expected)
        assert await backlog(topic, name) == 0


async def check_stream(topic: CompactedTopic, expected: dict[int, Record]) -> None:
    await create_stream(topic.cluster)
    async with SimConsumer(topic.cluster, 2, name="s", window_records=2) as consumer:
        for done in range(0, len(expected), 2):
            count = min(done + 2, len(expected))
            await topic.cluster.until(lambda: len(merged(consumer.received)) >= count, "records")  # noqa: B023
            assert await backlog(topic, "s") <= len(expected) - max(0, done - 2)
            assert len(merged(consumer.received)) == count, "the window counts records"
            (assigned,) = [one.assigned for one in consumer.others if one.HasField("assigned")]
            position = max(delivered(consumer.received[-1])) + 1
            await consumer.say(
                commit=pb.CommitPosition(position=position, generation=assigned.generation)
            )
        assert merged(consumer.received) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_rewritten", [False, True])
def test_every_reader_sees_exactly_the_survivors(
    is_rewritten: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(topic: CompactedTopic) -> None:
        await topic.write_randomly(40, keys=15)
        await topic.write(
            *(
                Record(key=key.encode(), value=bytes(99), timestamp_ms=(1 << 50) + offset)
                for offset, key in enumerate("abcbab", topic.end)
            )
        )
        await topic.becomes(topic.latest())
        if is_rewritten:
            await topic.is_reclaimed()
            await asyncio.sleep(3)
        store = topic.cluster.leader(topic.group_id).store
        assert (len(store.batch(store.find(topic.end - 1))) < 400) == is_rewritten
        for check in (check_reads, check_lookups, check_times, check_queues, check_stream):
            await check(topic, topic.latest())

    if not is_rewritten:
        monkeypatch.setattr(CompactionSweeper, "run", lambda _: asyncio.Event().wait())
    with_compaction.run(scenario)


def test_a_backup_passes_rows_whose_entries_a_checkpoint_has_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(topic: CompactedTopic) -> None:
        cluster = topic.cluster
        for _ in range(3):
            await topic.write_keys("a")
        await topic.becomes([2])
        leader = cluster.leader(topic.group_id)
        first_index = leader.store.index.find(0).entry_index
        await cluster.until(lambda: leader.log.entry(first_index) is None, "a deleted entry")
        place = backup.BackupPlace(
            topic_id=cluster.brokers()[0].catalog.topic(leader.topic).topic_id
        )
        capture = backup.CapturePartitionRequest(place=place, capture_id="c")
        assert (
            await ask(cluster, 1, backup_methods.CAPTURE_PARTITION, capture)
        ).compacted_records == 2
        export = backup.ExportRecordsRequest(place=place, capture_id="c", end_offset=3)
        page = (await ask(cluster, 1, backup_methods.EXPORT_RECORDS, export)).batches
        batches = backup.BackupBatches.FromString(page).batches
        assert [(one.base_offset, bool(one.batch)) for one in batches] == [
            (0, False),
            (1, False),
            (2, True),
        ]

    monkeypatch.setattr(CompactionSweeper, "run", lambda _: asyncio.Event().wait())
    with_compaction.run(scenario)
