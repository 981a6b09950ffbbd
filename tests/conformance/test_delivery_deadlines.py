"""Tests per-record lease deadlines and the counts of dropped records on both brokers."""

from __future__ import annotations

import asyncio

import pytest

import quorumq
from node.cli.activity.lag import summed
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import QUEUE, RUNS, TOPIC, Run, Work

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))

SETTLED, LOST = pb.SETTLEMENT_OUTCOME_SETTLED, pb.SETTLEMENT_OUTCOME_LEASE_LOST


async def next_offsets(work: Work, request_id: str) -> list[int]:
    pulled = await work.pull(request_id, max_records=10, wait_ms=8_000, lease_ms=100_000)
    ranges = [run for delivery in pulled.deliveries for run in delivery.ranges]
    return [offset for run in ranges for offset in range(run.first, run.last + 1)]


def test_an_extension_applies_to_the_named_records_only(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=5)
        (held,) = (await work.pull("a", max_records=5, wait_ms=5_000, lease_ms=2_000)).deliveries

        def extend(lease_ms: int, **fields: object) -> pb.Settlement:
            return pb.Settlement(extend=pb.Extend(lease_ms=lease_ms), **fields)

        ranges = [pb.OffsetRange(first=n, last=n) for n in (2, 4)]
        assert await work.settle(
            extend(5_000, receipts=held.receipts[1:2]),
            extend(10_000, lease_id=held.lease_id, ranges=ranges),
        ) == [SETTLED, SETTLED]
        assert await next_offsets(work, "b") == [0, 3]
        assert await next_offsets(work, "c") == [1]
        assert await work.settle(extend(5_000, receipts=held.receipts[1:3])) == [LOST, SETTLED]
        assert await work.settle(extend(60_000, lease_id=held.lease_id)) == [SETTLED]
        assert await next_offsets(work, "d") == []
        assert await work.settle(extend(1_000, receipts=held.receipts[4:])) == [SETTLED]
        assert await next_offsets(work, "e") == [4]
        ack = pb.Settlement(receipts=held.receipts, ack=pb.Acknowledge())
        assert await work.settle(ack) == [LOST, LOST, SETTLED, LOST, LOST]

    run(scenario)


def test_expired_and_exhausted_records_are_counted(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=3, partitions=2, failed_attempts_max=1)
        for _ in range(4):
            await work.client.send(TOPIC, b"late", options=quorumq.RecordOptions(ttl_ms=1_000))
        await asyncio.sleep(5)
        async with work.consumer() as consumer:
            (await anext(consumer)).ack()
            (await anext(consumer)).retry()
            (await anext(consumer)).retry()
        await work.client.admin.purge(TOPIC, QUEUE)
        lag = summed(await work.client.admin.describe_subscription(TOPIC, QUEUE))
        causes = "retention", "ttl", "attempt_limit"
        assert [lag[f"{cause}_dropped_records"] for cause in causes] == [0, 4, 2]

    run(scenario)


def test_renewing_a_pull_session_does_not_shorten_an_extension(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=2, lease_ms=5_000)
        pulled = await work.pull("a", max_records=2, wait_ms=5_000, session_timeout_ms=5_000)
        receipts = pulled.deliveries[0].receipts
        await work.settle(pb.Settlement(receipts=receipts[:1], extend=pb.Extend(lease_ms=60_000)))
        await asyncio.sleep(2)
        await work.pull("b", session_timeout_ms=5_000)
        assert await next_offsets(work, "c") == [1]

    run(scenario)
