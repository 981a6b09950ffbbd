"""Tests the adaptive window, and the expiry and extension of records that a client holds."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import ConsumedRecord, RecordOptions
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Run, Work, nothing_comes

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


@pytest.mark.longer
@pytest.mark.parametrize(("fast", "concurrency"), [(0, 1), (0, 8), (500, 1)])
def test_a_late_worker_gets_a_share(run: Run, fast: int, concurrency: int) -> None:
    async def scenario(work: Work) -> None:
        slow = 20 * concurrency
        await work.set_up(records=fast + slow)
        consumers = work.consumer(), work.consumer()
        done: list[list[ConsumedRecord]] = [[], []]

        async def serve(number: int) -> None:
            async def handle(record: ConsumedRecord) -> None:
                if record.offset >= fast:
                    await asyncio.sleep(1)
                    done[number].append(record)
                if sum(map(len, done)) == slow:
                    for consumer in consumers:
                        consumer.stop()

            await asyncio.sleep(2 * number)
            await consumers[number].run(handle, concurrency=concurrency)

        await asyncio.gather(serve(0), serve(1))
        assert len(done[1]) >= slow // 3
        for records in done:
            assert [r.offset for r in records] == sorted(r.offset for r in records)
            assert all(r.delivery_count <= 1 + bool(fast) for r in records)
            assert not any(r.failed_attempts for r in records)

    run(scenario)


def test_no_record_waits_behind_a_long_job(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=4)
        busy = work.consumer()
        first = await anext(busy)
        await asyncio.sleep(5)
        first.ack()
        assert (await anext(busy)).offset == 1
        await asyncio.sleep(5)
        # The busy consumer has stopped prefetching, so this record was never leased to it.
        record = await anext(work.consumer())
        assert (record.offset, record.delivery_count) == (2, 1)

    run(scenario)


def test_an_explicit_window_stays_full(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=20)
        await anext(work.consumer(window_records=20))
        assert await nothing_comes(work.consumer(), within_ms=5_000)

    run(scenario)


def test_the_default_window_lets_a_program_collect_1000_records(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1_100, partitions=3)
        async with asyncio.timeout(10), work.consumer() as consumer:
            records = [await anext(consumer) for _ in range(1_000)]
            assert {record.delivery_count for record in records} == {1}
            assert await nothing_comes(consumer)

    run(scenario)


@pytest.mark.parametrize("concurrency", [1, 2], ids=["in the inbox", "behind its key"])
def test_a_buffered_record_expires(run: Run, concurrency: int) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        is_cluster = run is not RUNS["memory"]  # The in-memory broker lacks this setting.
        settings = {"dead_letter_expired": True} if is_cluster else {}
        await work.set_up(dead_letter_topic=DEAD, **settings)
        for ttl_ms in (60_000, 5_000, 60_000):
            await work.client.send(TOPIC, b"job", key=b"k", options=RecordOptions(ttl_ms=ttl_ms))
        await asyncio.sleep(3)
        consumer, handled = work.consumer(window_records=10), []

        async def handle(record: ConsumedRecord) -> None:
            handled.append(record.offset)
            await asyncio.sleep(3)
            if record.offset == 2:
                consumer.stop()

        await consumer.run(handle, concurrency=concurrency)
        assert handled == [0, 2]
        (row,) = (await work.client.admin.describe_subscription(TOPIC, QUEUE)).partitions
        assert row.ttl_dropped_records == 1
        assert (await work.client.admin.list_offsets(DEAD, {0: "latest"}))[0].offset == is_cluster

    run(scenario)


@pytest.mark.parametrize("is_redriven", [False, True])
def test_a_dead_letter_does_not_expire_in_the_buffer(run: Run, is_redriven: bool) -> None:
    if is_redriven and run is RUNS["memory"]:
        pytest.skip("the in-memory broker does not redrive")

    async def scenario(work: Work) -> None:
        admin = work.client.admin
        await admin.create_topic(DEAD)
        await admin.create_subscription(DEAD, QUEUE, kind="queue")
        await work.set_up(dead_letter_topic=DEAD)
        async with work.consumer() as consumer:
            for _ in range(5):
                await work.client.send(TOPIC, b"job", options=RecordOptions(ttl_ms=1_000))
                (await anext(consumer)).dead_letter()
        await asyncio.sleep(2)
        if is_redriven:
            await admin.redrive(DEAD)
            await asyncio.sleep(3)
        topic = TOPIC if is_redriven else DEAD
        async with work.client.consumer(topic, QUEUE, window_records=5) as consumer:
            for _ in range(5):
                record = await anext(consumer)
                assert record.delivery_count == 1
                await asyncio.sleep(1)
                record.ack()

    run(scenario)


def test_an_extension_covers_one_record_and_survives_automatic_renewal(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=2)
        consumer = work.consumer(window_records=2, lease_ms=2_000, max_processing_ms=3_000)
        kept, _ = await anext(consumer), await anext(consumer)
        kept.extend(60_000)
        other = work.consumer()
        assert [record.offset for record in await other.getmany(timeout_ms=20_000)] == [1]
        assert await nothing_comes(other)
        kept.ack()
        await kept.settled()

    run(scenario)
