"""A redrive can empty the queue of a dead-letter topic, also into another queue."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.errors import InvalidRequest, QuorumqError
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import create
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.receipt_harness import ALREADY_SETTLED, ReceiptQueue
from tests.simulation.consume.redrive_harness import (
    FAILED,
    SUCCEEDED,
    begin,
    dead_group,
    ended,
    leading,
    redrive,
)
from tests.simulation.reading_harness import record, with_topic

ELSEWHERE = {"subscription": "q", "destination_topic": "other", "destination_subscription": "q"}


async def three_queues(cluster: SimCluster, count: int) -> list[ReceiptQueue]:
    """Returns a source, its dead-letter queue with `count` records, and an unrelated queue."""
    queues = [await ReceiptQueue(cluster).create(dead_letter_topic="dead")]
    for topic in ("dead", "other"):
        await create(cluster, 1, topic, replication_factor=3)
        queues.append(await ReceiptQueue(cluster, topic).create())
    await queues[0].send(*(record(b"%d" % n, protocol_data=b"kept") for n in range(count)))
    await queues[0].settle(*await queues[0].receive(count), dead_letter=pb.DeadLetter())
    await asyncio.sleep(1.0)
    return queues


@with_topic
async def test_only_unsettled_records_move_and_they_leave_the_queue(cluster: SimCluster) -> None:
    source, dead, other = await three_queues(cluster, 4)
    await dead.send(record(b"direct"))
    deleted, held = await dead.receive(2)
    await dead.settle(deleted)
    barred = await redrive(cluster, subscription="q", allowed_topics=["other"])
    assert (barred.state, barred.steps_done) == (FAILED, 0)
    back = await redrive(cluster, subscription="q")
    assert (back.state, back.steps_done, back.steps_total) == (FAILED, 3, 4)
    assert "not a dead letter" in back.error.message
    assert await dead.counts() == (1, 0, 0)
    assert await dead.settle(held) == [ALREADY_SETTLED]
    returned = [one.record for one in await source.receive()]
    assert returned == [record(b"%d" % n, protocol_data=b"kept") for n in (1, 2, 3)]
    moved = await redrive(cluster, **ELSEWHERE)
    assert (moved.state, moved.steps_done) == (SUCCEEDED, 1)
    assert [one.record.value for one in await other.receive()] == [b"direct"]
    assert not await dead.receive()
    listed = await dead.ask(methods.LIST_OPERATIONS, admin.ListOperationsRequest(topic="dead"))
    assert [one.destination_topic for one in listed.operations] == ["default/other", "", ""]
    listed = await dead.ask(methods.LIST_OPERATIONS, admin.ListOperationsRequest(topic="t"))
    assert not listed.operations
    for wrong in ({"destination_topic": "dead"}, {"destination_subscription": ""}):
        with pytest.raises(InvalidRequest, match="destination_topic"):
            await begin(cluster, **ELSEWHERE | wrong)


@pytest.mark.longer
@with_topic
async def test_a_move_keeps_its_rate_and_survives_cancellation_and_failover(cluster: SimCluster):
    source, dead, other = await three_queues(cluster, 30)
    slow = await begin(cluster, **ELSEWHERE, records_per_s_max=2)
    assert (slow.steps_total, slow.records_per_s_max) == (30, 2)
    with pytest.raises(QuorumqError) as conflict:
        await begin(cluster, **ELSEWHERE, records_per_s_max=2)
    assert conflict.value.reason == "OPERATION_CONFLICT"
    await asyncio.sleep(3.0)
    cancel = admin.CancelOperationRequest(operation_id=slow.operation_id)
    cancelled = (await dead.ask(methods.CANCEL_OPERATION, cancel)).operation
    assert 0 < cancelled.steps_done < cancelled.steps_total == 30
    await asyncio.sleep(3.0)
    moved, _, _ = await other.counts()
    assert 4 <= moved <= 8
    assert await dead.counts() == (30 - moved, 0, 0)
    rest = await begin(cluster, **ELSEWHERE, records_per_s_max=5)
    await asyncio.sleep(1.5)
    await leading(cluster, dead_group(cluster)).crash()
    rest = await ended(cluster, rest)
    assert (rest.state, rest.steps_done) == (SUCCEEDED, 30 - moved)
    assert [int(one.record.value) for one in await other.receive(100)] == list(range(30))
    assert await dead.counts() == await source.counts() == (0, 0, 0)
