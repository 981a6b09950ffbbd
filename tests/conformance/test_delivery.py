"""What who works through a queue relies on, said with the public client and, where it has no words
for it, with the messages of the contract."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import quorumq
from quorumq import errors, methods
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import QUEUE, RUNS, TOPIC, Run, Work, nothing_comes

SETTLED = pb.SETTLEMENT_OUTCOME_SETTLED
ALREADY = pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED
LEASE_LOST = pb.SETTLEMENT_OUTCOME_LEASE_LOST
NOT_FOUND = pb.SETTLEMENT_OUTCOME_NOT_FOUND
LATE_S = 2  # how much later than it is due a record may come
JITTER = 0.8  # of the delay that a broker chooses

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


def test_several_consumers_share_the_work_and_each_record_is_done_once(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=900, partitions=3)
        done: dict[int, list[bytes | None]] = {0: [], 1: [], 2: []}

        async def consume(number: int) -> None:
            async with work.consumer(window_records=20) as consumer:
                while records := await consumer.getmany(20, timeout_ms=2_000):
                    await asyncio.sleep(0.01)
                    for record in records:
                        record.ack()
                    done[number] += [record.value for record in records]

        await asyncio.gather(*map(consume, done))
        values = [value for part in done.values() for value in part]
        assert sorted(int(value or b"-1") for value in values) == list(range(900))
        assert all(len(part) > 100 for part in done.values())
        async with work.consumer() as late:
            assert await nothing_comes(late)

    run(scenario)


def test_records_of_a_partition_come_in_order_with_all_that_was_sent(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        async with work.client.producer(TOPIC, compression="zstd") as producer:
            for number in range(300):
                headers = [("number", number)]
                producer.send(b"x" * number, key=b"%d" % number, headers=headers, timestamp_ms=7)
        async with work.consumer() as consumer:
            for number in range(300):
                record = await anext(consumer)
                assert (record.topic, record.partition, record.offset) == (TOPIC, 0, number)
                assert (record.key, record.value) == (b"%d" % number, b"x" * number)
                assert [(header.name, header.value) for header in record.headers] == [
                    ("number", number)
                ]
                assert (record.timestamp_ms, record.delivery_count, record.failed_attempts) == (
                    7,
                    1,
                    0,
                )
                record.ack()

    run(scenario)


def test_a_consumer_that_waits_gets_what_is_produced(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        async with work.consumer() as consumer:
            waiting = asyncio.ensure_future(anext(consumer))
            await asyncio.sleep(20)
            assert not waiting.done()
            await work.produce(1)
            (await waiting).ack()

    run(scenario)


def test_a_released_record_comes_again_at_once_and_has_not_failed(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1)
        async with work.consumer() as consumer:
            (await anext(consumer)).release()
            (again,) = await consumer.getmany(timeout_ms=500)
            assert (again.value, again.delivery_count, again.failed_attempts) == (b"0", 2, 0)
            again.ack()

    run(scenario)


def test_a_failed_record_comes_again_later_each_time(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1, retry_delay_ms=2_000, retry_delay_ms_max=5_000)
        now = asyncio.get_running_loop().time
        async with work.consumer() as consumer:
            record = await anext(consumer)
            for failures, delay_s in enumerate([2, 4, 5, 5], start=1):
                failed_at = now()
                record.retry(reason="not today")
                record = await anext(consumer)
                assert JITTER * delay_s <= now() - failed_at < delay_s + LATE_S
                assert (record.delivery_count, record.failed_attempts) == (failures + 1, failures)
            failed_at = now()
            record.retry(delay_ms=60_000)
            (await anext(consumer)).ack()
            assert 60 <= now() - failed_at < 60 + LATE_S

    run(scenario)


def test_a_lease_ends_when_its_consumer_hangs_and_others_get_the_records(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=2)
        async with work.consumer(lease_ms=2_000, max_processing_ms=10_000) as hanging:
            first, second = await hanging.getmany(2)
            await asyncio.sleep(5)
            second.ack()  # slow, but it was kept
            await second.settled()
            async with work.consumer() as other:
                (again,) = await other.getmany(timeout_ms=30_000)
                assert (again.value, again.failed_attempts) == (b"0", 1)
                again.ack()
                await again.settled()
            first.ack()
            await first.settled()  # somebody did it, so it is done

    run(scenario)


def test_who_settles_too_late_is_told(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1)
        slow = work.consumer(lease_ms=1_000, max_processing_ms=0)
        async with slow, work.consumer() as other:
            record = await anext(slow)
            again = await anext(other)
            record.ack()
            with pytest.raises(errors.LeaseLost):
                await record.settled()
            again.ack()
            await again.settled()

    run(scenario)


@pytest.mark.parametrize(
    ("options", "extended_ms"),
    [({"lease_ms": 1_000, "max_processing_ms": 0}, 20_000), ({}, 1_000)],
    ids=["by time", "as long as the session"],
)
def test_to_extend_a_lease_never_makes_it_shorter(
    run: Run, options: dict[str, int], extended_ms: int
) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1)
        async with work.consumer(**options) as consumer:
            record = await anext(consumer)
            record.extend(extended_ms)
            async with work.consumer() as other:
                assert await nothing_comes(other, within_ms=15_000)
            record.ack()
            await record.settled()

    run(scenario)


@pytest.mark.longer
def test_a_broken_connection_gives_nothing_twice_and_loses_no_settlement(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(partitions=2)
        seen: list[tuple[int, int]] = []
        is_done = asyncio.Event()
        async with work.consumer(window_records=50) as consumer:

            async def consume() -> None:
                async for record in consumer:
                    seen.append((record.partition, record.offset))
                    assert record.delivery_count == 1
                    await asyncio.sleep(0.001)
                    record.ack()
                    if len(seen) == 1_000:
                        is_done.set()

            consuming = asyncio.ensure_future(consume())
            for _ in range(20):
                await work.produce(50, keys=7)
                work.backend.disconnect()
                await asyncio.sleep(0.03)
            async with asyncio.timeout(60):
                await is_done.wait()
            consumer.stop()
            await consuming
            await consumer.flush()
        assert len(set(seen)) == len(seen) == 1_000
        async with work.consumer() as late:
            assert await nothing_comes(late)

    run(scenario)


def test_a_silent_session_loses_what_it_holds(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=3)
        lost = await work.backend.connect()
        consumer = lost.consumer(TOPIC, QUEUE, session_timeout_ms=5_000)
        assert len(await consumer.getmany()) == 3
        await lost.connection.close()  # as if its process was killed
        async with work.consumer() as other:
            assert await nothing_comes(other, within_ms=2_000)
            records = await other.getmany(timeout_ms=30_000)
            assert [(record.value, record.failed_attempts) for record in records] == [
                (b"0", 1),
                (b"1", 1),
                (b"2", 1),
            ]
            for record in records:
                record.ack()
        await consumer.close(timeout_ms=0)

    run(scenario)


def test_closing_gives_back_what_was_not_settled_and_nothing_of_it_has_failed(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=10)
        async with work.consumer() as consumer:
            (await anext(consumer)).ack()
            await anext(consumer)
        async with work.consumer() as other:
            records = []
            while len(records) < 9:
                records += await other.getmany(timeout_ms=5_000)
            assert sorted(record.offset for record in records) == list(range(1, 10))
            assert {record.failed_attempts for record in records} == {0}
            for record in records:
                record.ack()

    run(scenario)


def test_a_window_is_never_exceeded(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=100, partitions=4)
        async with work.consumer(window_records=10) as consumer, work.consumer() as other:
            held = await consumer.getmany(100)
            while more := await consumer.getmany(100, timeout_ms=2_000):
                held += more
            assert len(held) <= 10
            count = len(held)
            for record in held:
                record.ack()
            while records := await other.getmany(timeout_ms=2_000):
                count += len(records)
                for record in records:
                    record.ack()
            while records := await consumer.getmany(timeout_ms=2_000):
                count += len(records)
                for record in records:
                    record.ack()
            assert count == 100

    run(scenario)


def test_a_handler_works_on_many_records_and_on_one_of_each_key(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(retry_delay_ms=0)
        await work.produce(200, keys=10)
        busy: dict[bytes | None, int] = {}
        done: dict[bytes | None, list[int]] = {}
        failures: list[str] = []

        async def handle(record: quorumq.ConsumedRecord) -> None:
            assert busy.setdefault(record.key, record.offset) == record.offset
            together.append(len(busy))
            await asyncio.sleep(0.01)
            del busy[record.key]
            if record.offset == 77 and not record.failed_attempts:
                raise ValueError("once")
            done.setdefault(record.key, []).append(record.offset)
            if sum(map(len, done.values())) == 200:
                consumer.stop()

        together: list[int] = []
        async with work.consumer() as consumer:
            await consumer.run(
                handle, concurrency=5, on_error=lambda _, error: failures.append(repr(error))
            )
        assert max(together) == 5
        assert failures == ["ValueError('once')"]
        for key, offsets in done.items():
            retried = [offset for offset in offsets if offset != 77]
            assert retried == sorted(retried), key

    run(scenario)


def test_a_handler_that_waits_for_something_that_is_cancelled_has_failed(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=3, retry_delay_ms=0)
        done: list[int] = []
        failures: list[str] = []

        async def handle(record: quorumq.ConsumedRecord) -> None:
            if record.offset == 0 and not record.failed_attempts:
                other = asyncio.ensure_future(asyncio.sleep(10))
                other.cancel()
                await other
            done.append(record.offset)
            if len(done) == 3:
                consumer.stop()

        async with work.consumer() as consumer:
            await consumer.run(handle, on_error=lambda _, error: failures.append(str(error)))
        assert sorted(done) == [0, 1, 2]
        assert failures == ["what the handler waited for was cancelled"]

    run(scenario)


def test_a_plain_function_as_handler_is_refused_and_does_not_do_its_work_again(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=3, retry_delay_ms=0)
        called: list[quorumq.ConsumedRecord] = []
        handler: Any = called.append
        async with work.consumer() as consumer:
            with pytest.raises(ValueError, match="concurrency must be at least 1"):
                await consumer.run(handler, concurrency=0)
            with pytest.raises(TypeError, match="must be an async function"):
                await consumer.run(handler)
            assert len(called) == 1
        async with work.consumer() as consumer:
            records = [await anext(consumer) for _ in range(3)]
            assert not any(record.failed_attempts for record in records)

    run(scenario)


def test_settlements_have_outcomes_range_by_range(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=10)
        pulled = await work.pull("1", max_records=10, wait_ms=5_000)
        assert sum(last - first + 1 for _, first, last in _ranges(pulled)) == 10
        (lease_id,) = {delivery.lease_id for delivery in pulled.deliveries}

        def ack(first: int, last: int, lease: int = lease_id) -> pb.Settlement:
            ranges = [pb.OffsetRange(first=first, last=last)]
            return pb.Settlement(ranges=ranges, lease_id=lease, ack=pb.Acknowledge())

        assert await work.settle(ack(0, 2), ack(2, 3), ack(0, 3)) == [SETTLED, SETTLED, ALREADY]
        assert await work.settle(ack(9, 10), ack(4, 4, lease_id + 1000)) == [NOT_FOUND, NOT_FOUND]
        both = pb.Settlement(
            lease_id=lease_id,
            ranges=[pb.OffsetRange(first=4, last=4), pb.OffsetRange(first=3, last=3)],
            ack=pb.Acknowledge(),
        )
        assert await work.settle(both) == [SETTLED, ALREADY]
        rest = pb.Settlement(lease_id=lease_id, release=pb.Release())
        assert await work.settle(rest) == [SETTLED]
        assert await work.settle(ack(5, 5)) == [LEASE_LOST]

    run(scenario)


def test_a_repeated_pull_gives_the_same_leases(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=4)
        first = await work.pull("a", max_records=2, wait_ms=5_000)
        assert _ranges(await work.pull("a", max_records=2, wait_ms=5_000)) == _ranges(first)
        second = await work.pull("b", max_records=2, wait_ms=5_000)
        assert _ranges(first) != _ranges(second)
        assert not (await work.pull("c", wait_ms=1_000)).deliveries

    run(scenario)


def test_a_receipt_is_all_it_takes_to_settle_a_record(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=4)
        pulled = await work.pull("a", max_records=4, wait_ms=5_000)
        first, second, third, last = pulled.deliveries[0].receipts

        async def settle(*receipts: str, **action: Any) -> list[pb.SettlementOutcome]:
            request = pb.AckRequest(settlements=[pb.Settlement(receipts=receipts, **action)])
            response = await work.client.connection.call(methods.ACK, request, timeout_s=30)
            return [result.outcome for result in response.results]

        assert await settle(third, first, ack=pb.Acknowledge()) == [SETTLED, SETTLED]
        assert await settle(second, extend=pb.Extend(lease_ms=60_000)) == [SETTLED]
        assert await settle(first, second, release=pb.Release()) == [ALREADY, SETTLED]
        assert (await work.pull("b", wait_ms=5_000)).deliveries[0].ranges[0].first == 1
        assert await settle(last, ack=pb.Acknowledge()) == [SETTLED]
        assert await settle(second, ack=pb.Acknowledge()) == [LEASE_LOST]

    run(scenario)


def test_pulled_records_are_settled_by_their_receipts(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(retry_delay_ms=10, retry_delay_ms_max=10)
        async with work.client.producer(TOPIC, compression="zstd") as producer:
            for number in range(2):
                producer.send(b"%d" % number, key=b"k", headers=[("n", number)])
        done, failed = await work.client.pull(TOPIC, QUEUE, 2, wait_ms=5_000)
        assert done.record[:5] == (TOPIC, 0, 0, b"k", b"0")
        assert done.record.headers[0][:2] == ("n", 0)
        await work.client.settle([done.receipt])
        await work.client.settle([done.receipt])  # as after an answer that was lost
        await work.client.settle([failed.receipt], "retry", reason="busy")
        with pytest.raises(errors.LeaseLost, match="1 of 2"):
            await work.client.settle([done.receipt, failed.receipt])
        await asyncio.sleep(0.1)
        (again,) = await work.client.pull(TOPIC, QUEUE, 1, lease_ms=5_000)
        assert (again.record.offset, again.failed_attempts) == (1, 1)

    run(scenario)


def test_who_asks_for_what_is_not_there_is_told(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        with pytest.raises(errors.NotFound):
            async with work.client.consumer(TOPIC, "nobody"):
                pass
        with pytest.raises(errors.TopicNotFound):
            await work.client.consumer("nothing", QUEUE).getmany()

    run(scenario)


def _ranges(pulled: pb.PullResponse) -> list[tuple[int, int, int]]:
    return [
        (delivery.lease_id, held.first, held.last)
        for delivery in pulled.deliveries
        for held in delivery.ranges
    ]
