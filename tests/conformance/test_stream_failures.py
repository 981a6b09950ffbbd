"""A failing record of a stream delays only its own partition, and is skipped only on request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import BACKENDS, DeliveryScenario, as_parameters
from tests.conformance.failing_streams import (
    BAD,
    LETTERS,
    Worker,
    cancel,
    fill,
    letters,
    positions,
    set_up,
    until,
    until_positions,
)
from tests.conformance.stream_readers import STREAM, TOPIC

Run = Callable[[DeliveryScenario], None]

pytestmark = pytest.mark.parametrize("run", as_parameters(BACKENDS))


@pytest.mark.parametrize(
    "options",
    [
        {"window_records": 1},
        {"window_records": 20},
        {"window_records": 20, "concurrency": 4},
        {"window_records": 20, "is_transactional": True},
    ],
    ids=str,
)
def test_failing_partitions_do_not_stop_the_others(run: Run, options) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, partitions=3)
            async with Worker(client, **options) as worker:
                for partition in (0, 1):
                    await fill(client, partition, 60, bad=[2])
                    await until(lambda p=partition: worker.failures[p, 2] >= 2)
                await fill(client, 2, 60)
                await until_positions(client, [2, 2, 60], within_s=4)
                worker.is_repaired = True
                await until_positions(client, [60, 60, 60])
            assert set(worker.handled.values()) == {1}

    run(scenario)


@pytest.mark.parametrize("is_transactional", [False, True])
def test_the_attempt_limit_spans_consumers(run: Run, is_transactional: bool) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, failed_attempts_max=4, dead_letter_topic=LETTERS)
            await fill(client, 0, 5, bad=[1])
            async with Worker(client, is_transactional=is_transactional) as first:
                await until(lambda: first.failures[0, 1] == 2)
            async with Worker(client, is_transactional=is_transactional) as second:
                await until_positions(client, [5])
            assert first.failed_attempts + second.failed_attempts == [0, 1, 2, 3]
            (letter,) = await letters(client)
            headers = letter.header_map
            assert letter.value == BAD
            assert "it is bad" in headers["quorumq-dead-letter-reason"]
            assert headers["quorumq-dead-letter-subscription"] == STREAM
            assert headers["quorumq-dead-letter-offset"] == 1
            assert headers["quorumq-dead-letter-attempts"] == 4

    run(scenario)


def test_a_dead_letter_moves_at_once_and_is_not_delivered_again(run: Run) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, dead_letter_topic=LETTERS)
            await fill(client, 0, 3)
            async with client.consumer(TOPIC, STREAM) as consumer:
                _, rejected, last = [await anext(consumer) for _ in range(3)]
                rejected.dead_letter(reason="no such customer", headers={"customer": "7"})
                last.ack()
            (letter,) = await letters(client)
            assert letter.header_map["quorumq-dead-letter-reason"] == "no such customer"
            assert letter.header_map["customer"] == "7"
            assert await positions(client) == [0]
            async with Worker(client) as worker:
                await until_positions(client, [3])
            assert list(worker.handled) == [(0, 0), (0, 2)]

    run(scenario)


def test_closing_commits_the_records_behind_a_dead_letter(run: Run) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, dead_letter_topic=LETTERS)
            await fill(client, 0, 2)
            async with client.consumer(TOPIC, STREAM) as consumer:
                (await anext(consumer)).dead_letter()
                (await anext(consumer)).ack()
            assert await positions(client) == [2]

    run(scenario)


def test_a_dead_letter_without_a_topic_is_retried(run: Run) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client)
            await fill(client, 0, 1)
            async with client.consumer(TOPIC, STREAM) as consumer:
                for attempts in range(3):
                    record = await anext(consumer)
                    assert (record.offset, record.failed_attempts) == (0, attempts)
                    record.dead_letter(reason="it is bad")
            assert await positions(client) == [0]

    run(scenario)


@pytest.mark.parametrize("is_transactional", [False, True])
def test_a_cancellation_skips_one_record_and_repeats_none(run: Run, is_transactional) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, retry_delay_ms=3_600_000)
            await fill(client, 0, 40, bad=[1, 39])
            options = {"window_records": 10, "is_transactional": is_transactional}
            async with Worker(client, **options) as worker:
                await until(lambda: worker.failures[0, 1])
                for offset in (39, 20, 1):
                    assert await cancel(client, offset) == pb.SETTLEMENT_OUTCOME_SETTLED
                await until_positions(client, [40], within_s=5)
            assert await cancel(client, 1) == pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED
            assert await cancel(client, 40) == pb.SETTLEMENT_OUTCOME_NOT_FOUND
            assert worker.handled == {(0, at): 1 for at in range(40) if at not in (1, 20, 39)}
            assert worker.failures == {(0, 1): 1}

    run(scenario)


def test_a_seek_forgets_the_failures(run: Run) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client)
            await fill(client, 0, 3, bad=[0])
            await cancel(client, 2)
            async with Worker(client) as first:
                await until(lambda: first.failures[0, 0] == 2)
            await client.admin.seek(TOPIC, STREAM, "earliest")
            async with Worker(client) as second:
                await until(lambda: (0, 2) in second.handled)
            assert second.failed_attempts[0] == 0

    run(scenario)


def test_slow_retries_do_not_starve_other_partitions(run: Run) -> None:
    async def scenario(backend) -> None:
        async with await backend.connect() as client:
            await set_up(client, partitions=2)
            await fill(client, 0, 10, bad=range(10))
            async with Worker(client, failure_s=0.3) as worker:
                await asyncio.sleep(5)
                await fill(client, 1, 5)
                await until(lambda: len(worker.handled) == 5, within_s=10)

    run(scenario)
