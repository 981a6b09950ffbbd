"""Which records of a queue come next, by the settings of the subscription and of each record."""

from __future__ import annotations

import asyncio

import pytest

import quorumq
from quorumq.consumer import Consumer
from quorumq.records import RecordOptions
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Run, Work, nothing_comes

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


async def produce(work: Work, *records: tuple[bytes, RecordOptions]) -> None:
    """One batch."""
    async with work.client.producer(TOPIC) as producer:
        for value, options in records:
            producer.send(value, options=options)


async def values(consumer: Consumer, count: int) -> list[bytes | None]:
    """They are acknowledged."""
    found = []
    async with asyncio.timeout(60):
        for _ in range(count):
            record = await anext(consumer)
            record.ack()
            found.append(record.value)
    return found


def test_a_record_waits_for_the_one_before_it_with_the_same_key(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(ordered_by_key=True)
        async with work.client.producer(TOPIC) as producer:
            for number, key in enumerate([b"a", b"a", b"b", None, None, b"a"]):
                producer.send(b"%d" % number, key=key)
        async with work.consumer() as consumer, work.consumer() as other:
            held = {}
            while len(held) < 4:
                for one in (consumer, other):
                    held |= {record.value: record for record in await one.getmany(timeout_ms=500)}
            assert sorted(held) == [b"0", b"2", b"3", b"4"]
            held.pop(b"0").retry(delay_ms=3_000)
            for record in held.values():
                record.ack()
            both = [
                asyncio.ensure_future(nothing_comes(one, within_ms=2_000))
                for one in (consumer, other)
            ]
            assert all(await asyncio.gather(*both))
        async with work.consumer() as consumer:
            assert await values(consumer, 3) == [b"0", b"1", b"5"]

    run(scenario)


@pytest.mark.longer
def test_keys_stay_in_order_through_retries_and_many_consumers(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(ordered_by_key=True, retry_delay_ms=10, partitions=2)
        await work.produce(100, keys=5)
        done: dict[bytes | None, list[int]] = {}
        all_done = asyncio.Event()

        async def handle(record: quorumq.ConsumedRecord) -> None:
            await asyncio.sleep(0.01)
            number = int(record.value or b"")
            if number % 7 == 0 and not record.failed_attempts:
                record.retry()
                return
            done.setdefault(record.key, []).append(number)
            if sum(map(len, done.values())) == 100:
                all_done.set()

        consumers = [work.consumer(window_records=10) for _ in range(3)]
        running = [asyncio.ensure_future(one.run(handle, concurrency=5)) for one in consumers]
        async with asyncio.timeout(60):
            await all_done.wait()
        for consumer, handling in zip(consumers, running, strict=True):
            consumer.stop()
            await handling
            await consumer.close()
        assert done == {b"key %d" % key: list(range(key, 100, 5)) for key in range(5)}

    run(scenario)


def test_a_delayed_record_comes_when_it_is_due_and_holds_up_no_other(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        late = RecordOptions(delay_ms=5_000)
        await produce(work, (b"late", late), (b"first", RecordOptions()), (b"late too", late))
        async with work.consumer() as consumer:
            assert await values(consumer, 1) == [b"first"]
            assert await nothing_comes(consumer, within_ms=4_000)
            assert await values(consumer, 2) == [b"late", b"late too"]

    run(scenario)


def test_records_of_a_higher_priority_come_first(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        records = [(b"%d" % number, RecordOptions(priority=number % 3)) for number in range(9)]
        await produce(work, *records)
        async with work.consumer(window_records=1) as consumer:
            found = await values(consumer, 9)
            assert found == [b"2", b"5", b"8", b"1", b"4", b"7", b"0", b"3", b"6"]

    run(scenario)


def test_what_has_expired_is_not_delivered(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        short = RecordOptions(ttl_ms=2_000)
        await produce(work, (b"held", short), (b"useless", short), (b"lasting", RecordOptions()))
        async with work.consumer(window_records=1) as consumer:
            held = await anext(consumer)
            await asyncio.sleep(3)
            held.release()
            assert await values(consumer, 1) == [b"lasting"]
            assert await nothing_comes(consumer)

    run(scenario)


@pytest.mark.longer
def test_a_dead_letter_comes_at_once_and_does_not_expire(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        await work.client.admin.create_subscription(DEAD, "clerks", kind="queue")
        await work.set_up(dead_letter_topic=DEAD)
        await produce(work, (b"late", RecordOptions(delay_ms=20_000, ttl_ms=30_000)))
        async with work.consumer() as consumer:
            (await anext(consumer)).dead_letter()
            await consumer.flush()
        async with work.client.consumer(DEAD, "clerks", window_records=1) as clerk:
            (letter,) = await clerk.getmany(timeout_ms=10_000)
            letter.release()
            await asyncio.sleep(40)
            assert (await anext(clerk)).value == b"late"

    run(scenario)


def test_a_subscription_gets_the_subjects_that_it_wants(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(subject_filter="order.*.paid")
        subjects = ["order.eu.paid", "order.paid", "", "order.us.paid", "order.eu.paid.late"]
        await work.subscribe("orders", subject_filter="order.#")
        await work.subscribe("anything", subject_filter="#")
        await produce(work, *((s.encode(), RecordOptions(subject=s)) for s in subjects))
        wanted = {QUEUE: [0, 3], "orders": [0, 1, 3, 4], "anything": [0, 1, 2, 3, 4]}
        for name, places in wanted.items():
            async with work.client.consumer(TOPIC, name) as consumer:
                found = await values(consumer, len(places))
                assert found == [subjects[place].encode() for place in places]
                assert await nothing_comes(consumer)

    run(scenario)


def test_a_record_expires_while_it_awaits_a_retry_and_frees_its_key(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(ordered_by_key=True)
        await work.client.send(TOPIC, b"first", key=b"a", options=RecordOptions(ttl_ms=3_000))
        await work.client.send(TOPIC, b"second", key=b"a")
        async with work.consumer() as consumer:
            (await anext(consumer)).retry(delay_ms=3_600_000)
            assert await nothing_comes(consumer, within_ms=1_000)
            assert await values(consumer, 1) == [b"second"]
        (partition,) = (await work.client.admin.describe_subscription(TOPIC, QUEUE)).partitions
        assert (partition.ttl_dropped_records, partition.delayed_records) == (1, 0)

    run(scenario)
