"""Dead letters: what a queue gave up, wherever it runs."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from quorumq.records import HeaderValue
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Run, Work, nothing_comes

LETTER = "quorumq-dead-letter-"

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


def test_what_fails_too_often_becomes_a_dead_letter(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        await work.set_up(
            records=3, failed_attempts_max=3, retry_delay_ms=0, dead_letter_topic=DEAD
        )
        async with work.consumer() as consumer:
            attempts = 0
            async with asyncio.timeout(60):
                while attempts < 3:
                    record = await anext(consumer)
                    if record.value == b"1":
                        attempts += 1
                        record.retry()
                    else:
                        record.ack()
            assert await nothing_comes(consumer)
        async for letter in work.client.reader(DEAD, max_records=1):
            told = {header.name: header.value for header in letter.headers}
            assert letter.value == b"1"
            assert told["quorumq-dead-letter-reason"] == "processing failed"
            assert told["quorumq-dead-letter-offset"] == 1
            assert told["quorumq-dead-letter-attempts"] == 3

    run(scenario)


def test_a_dead_letter_tells_where_it_comes_from_and_what_went_wrong(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        await work.set_up(failed_attempts_max=2, retry_delay_ms=0, dead_letter_topic=DEAD)
        async with work.client.producer(TOPIC) as producer:
            producer.send(b"", headers=[("trace", "4bf92f")])
        async with work.consumer() as consumer:
            (await anext(consumer)).retry(reason="the printer is busy")
            (await anext(consumer)).retry()
        async for letter in work.client.reader(DEAD, max_records=1):
            told = [(header.name.removeprefix(LETTER), header.value) for header in letter.headers]
            first_at_ms, last_at_ms = told[6][1], told[7][1]
            assert told == [
                ("trace", "4bf92f"),
                ("reason", "processing failed"),
                ("topic", f"default/{TOPIC}"),
                ("partition", 0),
                ("subscription", QUEUE),
                ("attempts", 2),
                ("first-at-ms", first_at_ms),
                ("last-at-ms", last_at_ms),
                ("history", f"{_utc(first_at_ms)} the printer is busy"),
                ("history", f"{_utc(last_at_ms)} processing failed"),
                ("offset", 0),
            ]

    run(scenario)


def test_a_dead_letter_waits_for_its_topic(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=2, dead_letter_topic=DEAD)
        async with work.consumer() as consumer:
            (await anext(consumer)).dead_letter()
            (await anext(consumer)).ack()
            await consumer.flush()
            assert await nothing_comes(consumer)
        await work.client.admin.create_topic(DEAD)
        async for letter in work.client.reader(DEAD, max_records=1):
            assert letter.value == b"0"

    run(scenario)


def test_a_consumer_can_give_up_at_once(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        await work.set_up(records=1, dead_letter_topic=DEAD)
        async with work.consumer() as consumer:
            record = await anext(consumer)
            record.dead_letter(reason="not JSON", headers=[("by", "worker 7")])
            await record.settled()
            assert await nothing_comes(consumer)
        async for letter in work.client.reader(DEAD, max_records=1):
            told = {header.name: header.value for header in letter.headers}
            assert (letter.value, told["by"]) == (b"0", "worker 7")
            assert told["quorumq-dead-letter-reason"] == "not JSON"

    run(scenario)


def _utc(time_ms: HeaderValue) -> str:
    assert isinstance(time_ms, int)
    at = datetime.fromtimestamp(time_ms / 1000, tz=UTC)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"
