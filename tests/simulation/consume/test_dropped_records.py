"""Tests retention of delayed records and dead-letter back-pressure in a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from node.partition.queues import queue
from quorumq import RecordOptions
from quorumq.v1 import admin_pb2
from tests.conformance.delivery_backends import ClusterBackend
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Work

run = RUNS["cluster"]


async def progress(work: Work) -> admin_pb2.SubscriptionPartition:
    return (await work.client.admin.describe_subscription(TOPIC, QUEUE)).partitions[0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("ordered_by_key", [False, True])
def test_a_delayed_record_outlives_retention_and_restarts(ordered_by_key: bool) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(TOPIC, retention_ms=3_000)
        await work.subscribe(QUEUE, ordered_by_key=ordered_by_key)
        for _ in range(2):
            await work.produce(5, keys=2)
            await work.client.send(
                TOPIC, b"later", key=b"k", options=RecordOptions(delay_ms=40_000)
            )
        await asyncio.sleep(12)
        assert isinstance(work.backend, ClusterBackend)
        for node in work.backend.cluster.nodes.values():
            await node.crash()
            node.start()
        await asyncio.sleep(12)
        row = await progress(work)
        assert (row.backlog_records, row.retention_dropped_records) == (2, 10)
        async with work.consumer() as consumer:
            for offset in (5, 11):
                (record,) = await consumer.getmany(1, timeout_ms=30_000)
                assert record.offset == offset
                record.ack()

    run(scenario)


def test_deleting_records_is_not_counted_as_retention() -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=5)
        await work.client.admin.delete_records(TOPIC)
        row = await progress(work)
        assert (row.backlog_records, row.retention_dropped_records) == (0, 0)

    run(scenario)


@pytest.mark.exhaustive
def test_delivery_pauses_until_dead_letters_can_be_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "LETTER_ROWS_MAX", 4)

    async def scenario(work: Work) -> None:
        await work.set_up(records=100, dead_letter_topic=DEAD)
        offsets = []
        async with work.consumer(window_records=5) as consumer:

            async def reject_all() -> None:
                while records := await consumer.getmany(timeout_ms=12_000):
                    for record in records:
                        offsets.append(record.offset)
                        record.dead_letter()

            await reject_all()
            assert 4 <= len(offsets) <= 30
            await work.client.admin.create_topic(DEAD)
            await reject_all()
        assert offsets == list(range(100))
        assert (await work.client.admin.list_offsets(DEAD, {0: "latest"}))[0].offset == 100

    run(scenario)
