"""Tests that every kind of queue state survives an upgrade from machine version 4."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, RecordOptions, connect, methods
from quorumq.v1 import messaging_pb2 as pb
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import SETTINGS, stop_and_upgrade
from tests.integration.watching import until_none

TOPIC, QUEUE = "load", "workers"
HOUR_MS = 3_600_000


async def state(client: Client) -> tuple[int, ...]:
    """Returns the ack floor and the numbers of leased, waiting and dead-lettering records."""
    (row,) = (await client.admin.describe_subscription(TOPIC, QUEUE)).partitions
    return row.ack_floor, row.leased_records, row.backlog_records, row.dead_lettering_records


async def until_state(client: Client, *expected: int) -> None:
    async def difference() -> str:
        found = await state(client)
        return "" if found == expected else f"the queue is at {found}, not {expected}"

    await until_none(difference)


async def extend(client: Client, receipt: str, lease_ms: int) -> None:
    settlement = pb.Settlement(receipts=[receipt], extend=pb.Extend(lease_ms=lease_ms))
    request = pb.AckRequest(settlements=[settlement])
    (result,) = (await client.connection.call(methods.ACK, request, timeout_s=30)).results
    assert result.outcome == pb.SETTLEMENT_OUTCOME_SETTLED


@pytest.mark.exhaustive
async def test_queue_state_is_intact_after_the_upgrade(release: Releases) -> None:
    async with (
        LocalCluster(environment=release("5c4ed57").environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic(TOPIC)
        await client.admin.create_subscription(TOPIC, QUEUE, kind="queue", dead_letter_topic="dead")
        async with client.producer(TOPIC) as producer:
            for _ in range(6):
                producer.send(b"job")
        await client.send(TOPIC, b"later", options=RecordOptions(delay_ms=HOUR_MS))
        pulled = await client.pull(TOPIC, QUEUE, 6, wait_ms=10_000, lease_ms=HOUR_MS)
        acked, rejected, retried, released, shortened, kept = (one.receipt for one in pulled)
        await client.settle([acked])
        await client.settle([rejected], "dead_letter")
        await client.settle([retried], "retry", delay_ms=HOUR_MS)
        await client.settle([released], "release")
        for _ in range(120):  # enough entries for the old code to write a checkpoint
            await extend(client, kept, HOUR_MS)

        assert (await client.admin.get_cluster()).machine_version == 4
        await stop_and_upgrade(cluster)
        await until_state(client, 1, 2, 3, 1)
        await extend(client, kept, HOUR_MS)

        await extend(client, shortened, 1_000)  # an old lease now has a deadline per record
        await until_state(client, 1, 1, 4, 1)
        # The expired pull had several records, so this one is isolated and has used no attempt.
        for offset in (4, 3):
            (again,) = await client.pull(TOPIC, QUEUE, 6, wait_ms=10_000)
            assert (again.record.offset, again.failed_attempts) == (offset, 0)
            await client.settle([again.receipt])
        await client.settle([kept])
        await client.admin.create_topic("dead")
        await until_state(client, 2, 0, 2, 0)
        assert (await client.admin.list_offsets("dead", {0: "latest"}))[0].offset == 1
