"""Checks what consumers see while a transaction holds their acknowledgements or positions."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.expiry_harness import gone_after_s, is_there
from tests.simulation.consume.receipt_harness import LEASE_LOST, ReceiptQueue, offsets
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consume.reserve_harness import Worker, fill, queue_of
from tests.simulation.consume.transaction_harness import ABORT, COMMIT, Steps
from tests.simulation.consuming_harness import SimConsumer, settlement
from tests.simulation.reading_harness import (
    batch_of,
    leading_node,
    record,
    store,
    store_values,
    with_topic,
)
from tests.simulation.stream_harness import StreamConsumer, create_stream


def whole(delivery: pb.Delivery) -> pb.Settlement:
    return settlement(delivery, [(one.first, one.last) for one in delivery.ranges])


async def fail_over(cluster: SimCluster) -> None:
    node = leading_node(cluster)
    await node.crash()
    await asyncio.sleep(3)
    node.start()
    await cluster.until(lambda: node.broker.router.catalog.topics(), "the restart")
    await asyncio.sleep(3)


@pytest.mark.longer
@pytest.mark.parametrize("end", [COMMIT, ABORT])
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.longer)])
@with_topic
async def test_a_key_waits_for_the_outcome_through_expiry_and_failover(cluster, *, end, nodes):
    await create_newest(cluster, ordered_by_key=True)
    queue, steps = ReceiptQueue(cluster), Steps(cluster)
    await queue.send(*(record(b"", key=key) for key in (b"a", b"b", b"a", b"b")))
    first, second = await queue.receive(lease_ms=1_000)
    await steps.ack(first)
    await queue.settle(second)
    (fourth,) = await queue.receive()
    assert fourth.offset == 3
    await queue.settle(fourth)
    await fail_over(cluster)
    assert await queue.receive(wait_ms=2_000) == []
    assert await queue.settle(first) == [LEASE_LOST]
    assert await queue.counts() == (1, 1, 0)
    waiting = asyncio.ensure_future(queue.receive(wait_ms=20_000))
    await asyncio.sleep(1)
    await steps.run(end)
    (found,) = await waiting
    assert (found.offset, found.delivery_count) == ((2, 1) if end == COMMIT else (0, 2))


@with_topic(nodes=1)
async def test_a_prepared_acknowledgement_frees_the_window_and_an_abort_keeps_priorities(cluster):
    await create_newest(cluster)
    await store(cluster, batch_of([record(b""), record(b""), record(b"", priority=9)]))
    steps = Steps(cluster)
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        await steps.settle(whole(consumer.received[0]))
        await consumer.until(2)
        await steps.run(ABORT)
        for count in (3, 4):
            await steps.settle(whole(consumer.received[-1]), end=COMMIT)
            await consumer.until(count)
        assert consumer.offsets() == [2, 0, 2, 1]


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_reserve_does_not_exceed_the_window_of_a_transactional_worker(cluster: SimCluster):
    await fill(cluster, 200)
    steps = Steps(cluster)
    async with Worker(cluster, 1) as worker:
        await worker.hurry()
        for _ in range(10):
            delivery = await worker.next_job()
            worker.done += 1
            await steps.settle(whole(delivery), end=COMMIT)
        await worker.next_job()
        assert worker.offsets() == list(range(worker.done + 1))
        await cluster.until(lambda: queue_of(cluster).settled.floor == worker.done, "acks")


@with_topic(nodes=1)
async def test_a_record_whose_transactions_abort_becomes_a_dead_letter(cluster: SimCluster) -> None:
    await ask(cluster, 1, methods.CREATE_TOPIC, admin.CreateTopicRequest(name="dead"))
    letters = await ReceiptQueue(cluster, "dead").create()
    queue = await ReceiptQueue(cluster).create(failed_attempts_max=2, dead_letter_topic="dead")
    await queue.send(record(b"poison"))
    steps = Steps(cluster)
    for _ in range(2):
        await steps.ack(*await queue.receive())
        await asyncio.sleep(2)  # The queue has no session now, and its leader is idle.
        await steps.run(ABORT)
    (letter,) = await letters.receive(wait_ms=5_000)
    assert letter.record.value == b"poison"
    assert b"the transaction was aborted" in letter.record.SerializeToString()


@with_topic(nodes=1)
async def test_a_late_acknowledgement_aborts_even_where_plain_ones_are_accepted(cluster):
    queue = await ReceiptQueue(cluster).create(accept_late_acks=True)
    await queue.send(record(b""))
    late, steps = await queue.receive(lease_ms=1_000), Steps(cluster)
    again = await queue.receive(wait_ms=5_000)
    with pytest.raises(QuorumqError, match="lease of offset 0") as caught:
        await steps.ack(*late, end=COMMIT)
    assert caught.value.reason == "TRANSACTION_ABORTED"
    await steps.ack(*again)
    assert await queue.settle(*late) == [LEASE_LOST]
    await steps.run(ABORT)
    assert offsets(await queue.receive()) == [0]
    for bad in ({"release": pb.Release(), "receipts": [late[0].receipt]}, {"ack": {}}):
        with pytest.raises(QuorumqError, match="in a transaction"):
            await steps.settle(pb.Settlement(**bad), end=COMMIT)


@pytest.mark.parametrize("end", [COMMIT, ABORT])
@with_topic(nodes=1)
async def test_the_next_owner_of_a_partition_waits_for_the_outcome(cluster: SimCluster, *, end):
    await create_stream(cluster)
    await store_values(cluster, 6)
    steps = Steps(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as first:
        await first.until(6)
        await steps.stage(4, first.generations[0])
        await first.close()
    await fail_over(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as second:
        await asyncio.sleep(3)
        assert not second.assigned
        await steps.run(end)
        await second.until(2)
        assert second.assigned[0].position == (4 if end == COMMIT else 0)
        with pytest.raises(QuorumqError, match="generation") as caught:
            await steps.stage(6, first.generations[0], end=COMMIT)
        assert caught.value.reason == "TRANSACTION_ABORTED"


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_subscription_does_not_expire_while_a_transaction_uses_it(cluster: SimCluster):
    await create_stream(cluster, idle_expiry_ms=10_000)
    queue, steps = await ReceiptQueue(cluster).create(idle_expiry_ms=10_000), Steps(cluster)
    await queue.send(record(b""))
    await steps.ack(*await queue.receive())
    await steps.stage(1)
    await asyncio.sleep(25)
    assert is_there(cluster, "q")
    assert is_there(cluster, "s")
    await steps.run(COMMIT)
    assert await gone_after_s(cluster, "s") >= 10
    await gone_after_s(cluster, "q")
