"""What consumers of a stream subscription rely on: they share its partitions, and hand them over
where they are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

import quorumq
from quorumq import errors, methods
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import (
    BACKENDS,
    DeliveryBackend,
    DeliveryScenario,
    as_parameters,
)
from tests.conformance.stream_readers import (
    PARTITIONS,
    STREAM,
    TOPIC,
    Reading,
    positions,
    produce,
    set_up,
    until_positions,
    until_seen,
)

Run = Callable[[DeliveryScenario], None]

pytestmark = pytest.mark.parametrize("run", as_parameters(BACKENDS))


@pytest.mark.longer
def test_partitions_are_handed_over_without_a_gap_or_a_repeat(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client)
            seen: list[tuple[int, int]] = []
            readers = [Reading(client, seen)]
            for _ in range(3):
                await produce(client, 50)
                readers.append(Reading(client, seen))
                await produce(client, 50)
                await asyncio.sleep(2)
            assert sorted(p for reader in readers for p in reader.assigned) == [0, 1, 2, 3]
            assert all(reader.assigned for reader in readers)
            while readers:
                await produce(client, 50)
                if len(readers) == 1:
                    await until_seen(seen, 500 * PARTITIONS)
                await readers.pop().leave()
            for partition in range(PARTITIONS):
                assert [at for p, at in seen if p == partition] == list(range(500))

    run(scenario)


@pytest.mark.longer
def test_a_broken_connection_repeats_nothing_that_had_arrived(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client)
            seen: list[tuple[int, int]] = []
            reader = Reading(client, seen)
            for _ in range(10):
                await produce(client, 20)
                backend.disconnect()
                await asyncio.sleep(0.05)
            await until_seen(seen, 200 * PARTITIONS)
            await reader.leave()
            assert sorted(seen) == [(p, at) for p in range(PARTITIONS) for at in range(200)]

    run(scenario)


def test_the_position_waits_for_what_is_retried(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=3)
            async with client.consumer(TOPIC, STREAM) as consumer:
                for _ in range(3 * PARTITIONS):
                    record = await anext(consumer)
                    if record.offset == 1:
                        record.retry(delay_ms=5_000)
                    else:
                        record.ack()
                await asyncio.sleep(2)
                assert await positions(client) == [1] * PARTITIONS
                for _ in range(PARTITIONS):
                    again = await anext(consumer)
                    assert (again.offset, again.failed_attempts) == (1, 1)
                    again.ack()
                await consumer.flush()
                assert await positions(client) == [3] * PARTITIONS

    run(scenario)


def test_others_go_on_at_the_position_of_a_lost_consumer(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=3)
            lost = await backend.connect()
            consumer = lost.consumer(TOPIC, STREAM, session_timeout_ms=5_000)
            for _ in range(3 * PARTITIONS):
                record = await anext(consumer)
                if record.offset < 2:
                    record.ack()
            await until_positions(client, 2)
            await lost.connection.close()  # as if its process was killed
            async with client.consumer(TOPIC, STREAM) as other:
                assert not await other.getmany(timeout_ms=2_000)
                async with asyncio.timeout(60):
                    left = [await anext(other) for _ in range(PARTITIONS)]
                assert sorted((r.partition, r.offset) for r in left) == [
                    (p, 2) for p in range(PARTITIONS)
                ]
                for record in left:
                    record.ack()
            await consumer.close(timeout_ms=0)

    run(scenario)


def test_a_consumer_finishes_a_partition_before_another_one_gets_it(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=1)
            async with client.consumer(TOPIC, STREAM) as slow:
                held = [await anext(slow) for _ in range(PARTITIONS)]
                async with client.consumer(TOPIC, STREAM) as other:
                    await asyncio.sleep(3)
                    backend.disconnect()  # what had arrived is still waited for
                    await asyncio.sleep(3)
                    for record in held:
                        record.ack()
                        await record.settled()
                    assert not await other.getmany(timeout_ms=3_000)

    run(scenario)


def test_who_does_not_finish_a_partition_in_time_loses_it(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await client.admin.create_topic(TOPIC, partitions=2)
            await client.admin.create_subscription(
                TOPIC, STREAM, kind="stream", revoke_timeout_ms=2_000
            )
            async with client.producer(TOPIC) as producer:
                for partition in range(2):
                    producer.send(b"", partition=partition)
            async with client.consumer(TOPIC, STREAM) as slow:
                held = {
                    record.partition: record for record in [await anext(slow), await anext(slow)]
                }
                async with client.consumer(TOPIC, STREAM) as other:
                    again = await anext(other)
                    again.ack()
                    await again.settled()
                    late = held.pop(again.partition)
                    late.ack()
                    with pytest.raises(errors.LeaseLost):
                        await late.settled()
                    for record in held.values():
                        record.ack()
                        await record.settled()

    run(scenario)


def test_a_window_bounds_what_is_not_committed(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=10)
            async with client.consumer(TOPIC, STREAM, window_records=7) as consumer:
                count = 0
                while records := await consumer.getmany(timeout_ms=2_000):
                    held = list(records)
                    while more := await consumer.getmany(timeout_ms=2_000):
                        held += more
                    assert len(held) <= 7
                    count += len(held)
                    for record in held:
                        record.ack()
                assert count == 10 * PARTITIONS

    run(scenario)


def test_to_flush_waits_only_for_what_can_be_committed(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=2)
            async with client.consumer(TOPIC, STREAM) as consumer:
                records = [await anext(consumer) for _ in range(2 * PARTITIONS)]
                next(record for record in records if record.offset == 1).ack()
                async with asyncio.timeout(10):
                    await consumer.flush()
                assert await positions(client) == [0] * PARTITIONS

    run(scenario)


def test_a_record_that_is_given_again_is_settled_by_whoever_got_it_last(run: Run) -> None:
    """A handler may ask for a retry and go on for a while: its end says nothing of the retry."""

    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=1)
            attempts: list[int] = []

            async def handle(record: quorumq.ConsumedRecord) -> None:
                if record.partition == 0:
                    attempts.append(record.failed_attempts)
                    if record.failed_attempts < 3:
                        record.retry(delay_ms=0)
                        await asyncio.sleep(0.05)
                        return
                    consumer.stop()

            async with client.consumer(TOPIC, STREAM) as consumer:
                await consumer.run(handle, concurrency=5)
            assert attempts == [0, 1, 2, 3]

    run(scenario)


def test_leases_mean_nothing_to_a_stream(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=1)
            async with client.consumer(TOPIC, STREAM, lease_ms=1_000) as consumer:
                for _ in range(PARTITIONS):
                    record = await anext(consumer)
                    record.extend(60_000)
                    await asyncio.sleep(2)
                    record.ack()
                await consumer.flush()
                assert await positions(client) == [1] * PARTITIONS

    run(scenario)


def test_a_program_can_keep_positions_itself(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=5)
            assert await positions(client) == [0] * PARTITIONS
            await client.admin.commit(TOPIC, STREAM, {1: 4}, metadata="by hand")
            told = await client.admin.positions(TOPIC, STREAM, [1])
            assert {partition: at.metadata for partition, at in told.items()} == {1: "by hand"}
            assert (told[1].position, told[1].end_offset) == (4, 5)
            with pytest.raises(errors.OffsetOutOfRange):
                await client.admin.commit(TOPIC, STREAM, {1: 6})
            reader = client.reader(TOPIC, partitions=[2], max_records=3)
            assert len([record async for record in reader]) == 3
            await reader.commit(STREAM)
            assert await positions(client) == [0, 4, 3, 0]
            async with client.consumer(TOPIC, STREAM) as consumer:
                seen = [await anext(consumer) for _ in range(13)]
                assert min(record.offset for record in seen if record.partition == 1) == 4
                assert min(record.offset for record in seen if record.partition == 2) == 3

    run(scenario)


def test_only_who_has_a_partition_commits_with_its_generation(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=5)

            async def commit(position: int, generation: int) -> pb.CommitResult:
                wanted = pb.CommitPosition(partition=0, generation=generation, position=position)
                request = pb.CommitRequest(topic=TOPIC, subscription=STREAM, positions=[wanted])
                response = await client.connection.call(methods.COMMIT, request, timeout_s=30)
                return response.results[0]

            async def generation() -> int:
                return (await client.admin.positions(TOPIC, STREAM, [0]))[0].generation

            async with client.consumer(TOPIC, STREAM) as consumer:
                await anext(consumer)
                former = await generation()
                assert (await commit(3, former)).position == 3
                assert (await commit(2, former)).position == 3  # it is late
            assert await generation() > former
            assert (await commit(4, former)).error.reason == errors_pb2.REASON_STALE_GENERATION
            assert (await positions(client))[0] == 3

    run(scenario)


def test_each_kind_of_subscription_has_its_own_calls(run: Run) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client)
            await client.admin.create_subscription(TOPIC, "workers", kind="queue")
            with pytest.raises(errors.InvalidRequest):
                await client.pull(TOPIC, STREAM)
            with pytest.raises(errors.InvalidRequest):
                await client.admin.positions(TOPIC, "workers")
            with pytest.raises(errors.NotFound):
                await client.admin.positions(TOPIC, "nobody")

    run(scenario)
