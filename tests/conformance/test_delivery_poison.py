"""Tests that a record which crashes its consumers is the only one to be dead-lettered."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import DEAD, QUEUE, RUNS, TOPIC, Run, Work
from tests.tiers import tiered

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))

POISON = 0, 2  # partition and offset


async def work_until_crash(work: Work, window: int, done: set[tuple[int, int]]) -> None:
    """Acknowledges jobs in order and drops the stream without closing it at the poison job."""
    stream = work.client.connection.pick().channel.bidi_stream(methods.CONSUME)
    opening = pb.OpenSession(
        topic=TOPIC, subscription=QUEUE, window_records=window, session_timeout_ms=5_000
    )
    await stream.write(pb.ConsumeRequest(open=opening))

    async def send_heartbeats() -> None:
        while True:
            await asyncio.sleep(1)
            await stream.write(pb.ConsumeRequest(heartbeat=pb.Heartbeat()))

    heartbeats = asyncio.create_task(send_heartbeats())
    try:
        async for response in stream:
            held = response.delivery
            for offset in (n for run in held.ranges for n in range(run.first, run.last + 1)):
                if (held.partition, offset) == POISON:
                    await asyncio.sleep(0.5)  # the broker may send more in the meantime
                    return
                done.add((held.partition, offset))
                ack = pb.Settlement(
                    partition=held.partition,
                    lease_id=held.lease_id,
                    ranges=[pb.OffsetRange(first=offset, last=offset)],
                    ack=pb.Acknowledge(),
                )
                settle = pb.Settle(settle_id=len(done), settlements=[ack])
                await stream.write(pb.ConsumeRequest(settle=settle))
    finally:
        heartbeats.cancel()
        stream.cancel()
        await asyncio.wait([heartbeats])


async def check_poison(
    work: Work, *, window: int, partitions: int, workers: int = 1, jobs: int = 30, **settings: Any
) -> None:
    admin, done = work.client.admin, set[tuple[int, int]]()
    await admin.create_topic(DEAD)
    await work.set_up(partitions=partitions, dead_letter_topic=DEAD, **settings)
    async with work.client.producer(TOPIC) as producer:
        for number in range(jobs):
            producer.send(b"job", key=b"%d" % (number % 7), partition=number % partitions)

    async def supervise() -> None:
        while True:
            await work_until_crash(work, window, done)

    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        supervisors = [group.create_task(supervise()) for _ in range(workers)]
        while True:
            rows = (await admin.describe_subscription(TOPIC, QUEUE)).partitions
            if sum(row.ack_floor for row in rows) == jobs:
                break
            await asyncio.sleep(1)
        for supervisor in supervisors:
            supervisor.cancel()
    dead_letters = (await admin.list_offsets(DEAD, {0: "latest"}))[0].offset
    assert (dead_letters, len(done)) == (1, jobs - 1)
    assert rows[0].attempt_limit_dropped_records == 1


@pytest.mark.longer
@pytest.mark.parametrize(
    "case",
    tiered(
        [
            {"window": 1_000, "partitions": 1, "failed_attempts_max": 3},
            {"window": 10, "partitions": 1, "failed_attempts_max": 1, "lease_ms": 2_000},
            {"window": 3, "partitions": 3, "failed_attempts_max": 1, "workers": 2},
            {"window": 20, "partitions": 3, "failed_attempts_max": 1, "ordered_by_key": True},
            {"window": 1_000, "partitions": 6, "failed_attempts_max": 1},
            {"window": 1, "partitions": 1, "failed_attempts_max": 1},
        ],
        quick=4,
    ),
    ids=lambda case: "-".join(map(str, case.values())),
)
def test_only_the_poison_job_becomes_a_dead_letter(run: Run, case: dict[str, Any]) -> None:
    run(lambda work: check_poison(work, **case))


def test_an_expired_pull_dead_letters_only_the_poison_job(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=5, failed_attempts_max=1)
        done = []
        while pulled := await work.client.pull(TOPIC, QUEUE, 5, lease_ms=1_000, wait_ms=3_000):
            offsets = [one.record.offset for one in pulled]
            if POISON[1] not in offsets:
                done += offsets
                await work.client.settle([one.receipt for one in pulled])
        assert done == [0, 1, 3, 4]

    run(scenario)
