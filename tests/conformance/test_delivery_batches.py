"""Tests consumers that collect several records before they settle any."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Run, Work

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


async def lose_session(work: Work) -> None:
    stream = work.client.connection.pick().channel.bidi_stream(methods.CONSUME)
    opening = pb.OpenSession(
        topic=TOPIC, subscription=QUEUE, window_records=10, session_timeout_ms=5_000
    )
    await stream.write(pb.ConsumeRequest(open=opening))
    async for response in stream:
        if response.HasField("delivery"):
            break
    stream.cancel()
    await asyncio.sleep(15)


@pytest.mark.longer
@pytest.mark.parametrize(
    ("dead_letter_topic", "losses", "is_isolated"), [("", 1, False), ("", 2, True), (DEAD, 1, True)]
)
def test_waiting_behind_a_suspect_is_reported(
    run: Run,
    dead_letter_topic: str,
    losses: int,
    is_isolated: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic(DEAD)
        await work.set_up(records=5, dead_letter_topic=dead_letter_topic)
        for _ in range(losses):
            await lose_session(work)
        consumer, batch = work.consumer(), []
        for _ in range(15):
            batch += await consumer.getmany(timeout_ms=1_000)
        assert len(batch) == (1 if is_isolated else 5)
        assert caplog.text.count("until it is settled") == is_isolated

    run(scenario)


def test_batches_fill_after_a_pause_and_a_lost_session(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=120, partitions=3)
        done = set()
        async with asyncio.timeout(60), work.consumer() as consumer:
            for number in range(3):
                batch = await consumer.getmany(4)
                while len(batch) < 40:
                    batch += await consumer.getmany(min(4, 40 - len(batch)))
                await asyncio.sleep(4)
                for record in batch:
                    record.ack()
                    done.add(record.value)
                await consumer.flush()
                if number == 0 and run is not RUNS["memory"]:  # It cannot kick sessions.
                    (session,) = await work.client.admin.list_sessions(TOPIC, QUEUE)
                    await work.client.admin.kick_session(TOPIC, QUEUE, session.session_id)
                    await asyncio.sleep(3)
        assert len(done) == 120

    run(scenario)
