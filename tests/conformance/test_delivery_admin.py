"""What operators can see of subscriptions and do to them, while consumers are at work."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import RecordOptions, errors
from quorumq.offsets import Time
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import BACKENDS, DeliveryBackend, as_parameters
from tests.conformance.queue_work import QUEUE, RUNS, TOPIC, Run, Work, nothing_comes
from tests.conformance.stream_readers import (
    PARTITIONS,
    STREAM,
    Reading,
    positions,
    produce,
    set_up,
    until_positions,
    until_seen,
)
from tests.conformance.stream_readers import TOPIC as EVENTS
from tests.conformance.test_delivery_streams import Run as StreamRun

queues = pytest.mark.parametrize("run", as_parameters(RUNS))
streams = pytest.mark.parametrize("run", as_parameters(BACKENDS))


@queues
def test_a_queue_goes_on_where_it_was_sent(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=5)
        async with work.consumer() as consumer:
            held = await consumer.getmany()
            with pytest.raises(errors.FailedPrecondition, match="allow_data_loss is needed"):
                await work.client.admin.seek(TOPIC, QUEUE, 2)
            for start, position in ((2, 2), ("earliest", 0), (Time(0), 0)):
                moved = await work.client.admin.seek(TOPIC, QUEUE, start, allow_data_loss=True)
                assert moved == {0: position}
                held[0].ack()
                with pytest.raises(errors.LeaseLost):
                    await held[0].settled()
                held = await consumer.getmany()
                assert [record.offset for record in held] == list(range(position, 5))

    run(scenario)


@queues
def test_what_is_purged_does_not_come(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=5)
        async with work.consumer(window_records=1) as consumer:
            await anext(consumer)
            assert await work.client.admin.purge(TOPIC, QUEUE) == 5
            assert await nothing_comes(consumer)
            await work.produce(1)
            assert (await anext(consumer)).offset == 5

    run(scenario)


@queues
def test_a_cancelled_record_is_done_whoever_has_it(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=3)
        async with work.client.producer(TOPIC) as producer:
            producer.send(b"", dedup_id="job 3")
        async with work.consumer(window_records=1) as consumer:
            held = await anext(consumer)
            results = await work.client.admin.cancel_records(
                TOPIC, QUEUE, [(0, 0), (0, 1), (0, 9)], dedup_ids=["job 3", "job 4"]
            )
            settled, not_found = pb.SETTLEMENT_OUTCOME_SETTLED, pb.SETTLEMENT_OUTCOME_NOT_FOUND
            outcomes = [result.outcome for result in results]
            assert outcomes == [settled, settled, not_found, settled, not_found]
            assert (results[3].offset, results[3].dedup_id) == (3, "job 3")
            held.ack()
            await held.settled()
            last = await anext(consumer)
            assert last.offset == 2
            last.ack()
            assert await nothing_comes(consumer)
        (result,) = await work.client.admin.cancel_records(TOPIC, QUEUE, [(0, 2)])
        assert result.outcome == pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED

    run(scenario)


@queues
def test_a_delayed_record_has_no_age(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=0)
        await work.client.send(TOPIC, b"later", options=RecordOptions(delay_ms=3_600_000))
        await asyncio.sleep(1)
        (left,) = (await work.client.admin.describe_subscription(TOPIC, QUEUE)).partitions
        assert (left.backlog_records, left.oldest_unsettled_ms) == (1, 0)

    run(scenario)


@queues
def test_it_is_told_what_is_left_of_a_queue_and_who_holds_it(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=6)
        admin = work.client.admin
        async with work.client.consumer(
            TOPIC, QUEUE, window_records=3, lease_ms=60_000, name="worker 7"
        ) as consumer:
            first, second, third = await consumer.getmany(3)
            first.ack()
            third.retry(delay_ms=60_000)
            await consumer.flush()
            consumer.stop()
            await asyncio.sleep(3)  # nodes tell each other of sessions now and then
            (left,) = (await admin.describe_subscription(TOPIC, QUEUE)).partitions
            assert (left.ack_floor, left.leased_records, left.delayed_records) == (1, 1, 1)
            assert left.backlog_records == 4
            assert left.oldest_unsettled_ms >= 3_000
            (session,) = await admin.list_sessions(TOPIC, QUEUE)
            assert (session.consumer_name, session.leased_records) == ("worker 7", 1)
            assert list(session.partitions) == [0]
            (lease,) = await admin.list_leases(TOPIC, QUEUE)
            assert [(held.first, held.last) for held in lease.ranges] == [(1, 1)]
            assert lease.session_id == session.session_id
            assert 0 < lease.remaining_ms <= 60_000
            second.ack()
        assert not await admin.list_sessions(TOPIC, QUEUE)
        assert not await admin.list_leases(TOPIC, QUEUE)

    run(scenario)


@streams
def test_it_is_told_how_far_a_stream_is_and_who_reads_it(run: StreamRun) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=5)
            await client.admin.commit(EVENTS, STREAM, {1: 3})
            left = (await client.admin.describe_subscription(EVENTS, STREAM)).partitions
            assert [one.ack_floor for one in left] == [0, 3, 0, 0]
            assert [one.backlog_records for one in left] == [5, 2, 5, 5]
            async with client.consumer(EVENTS, STREAM, name="reader 7") as consumer:
                await anext(consumer)
                await asyncio.sleep(3)
                (session,) = await client.admin.list_sessions(EVENTS, STREAM)
                assert session.consumer_name == "reader 7"
                assert list(session.partitions) == list(range(PARTITIONS))
                left = (await client.admin.describe_subscription(EVENTS, STREAM)).partitions
                assert {one.session_id for one in left} == {session.session_id}

    run(scenario)


@streams
def test_a_stream_goes_on_where_it_was_sent(run: StreamRun) -> None:
    async def scenario(backend: DeliveryBackend) -> None:
        async with await backend.connect() as client:
            await set_up(client, each=5)
            seen: list[tuple[int, int]] = []
            reader = Reading(client, seen)
            await until_positions(client, 5)
            assert await client.admin.seek(EVENTS, STREAM, {2: 3}) == {2: 3}
            await until_seen(seen, 5 * PARTITIONS + 2)
            assert seen[-2:] == [(2, 3), (2, 4)]
            await reader.leave()
            await produce(client, 2)
            assert await client.admin.purge(EVENTS, STREAM, [0, 1]) == 4
            assert await positions(client) == [7, 7, 5, 5]

    run(scenario)
