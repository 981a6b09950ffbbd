"""Which record is next."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from node.consume.queue.scheduling.attached import AttachedConsumer
from node.consume.queue.scheduling.consumers import ConsumerSelector
from node.consume.queue.scheduling.deadlines import Deadlines
from node.consume.queue.scheduling.due_rows import DueRows
from node.consume.queue.scheduling.granting import Granting
from node.consume.queue.scheduling.ready_rows import TENANT_RECORDS, ReadyRows
from node.metadata.subscription_settings import queue_settings
from node.partition.commands import Deliver, OpenQueue
from node.partition.offset_bits import lowest
from node.partition.queue_rows import History, Waiting
from node.partition.queue_turn import QueueTurn, RecordGroup, SessionOpening, Sorting
from node.v1 import consume_pb2 as pb
from tests.unit.partition.test_queues import Partition
from tests.unit.replica.test_partition_store import Node


def test_a_queue_that_is_never_empty_remembers_what_waits_and_not_what_went() -> None:
    p = Partition(1, position=1)
    p.two_sessions()
    granting = Granting(p.queue, cast(Any, None))
    for offset in range(1, 3_000):
        p.append(1)
        p.turn(sorted=(Sorting(offset, 1, (RecordGroup(1, priority=offset % 2),)),))
        granting.add(p.queue.next_id - 1)
        if offset > 10:
            source = granting._next_row()
            p.turn(granted=(1, 0, source, p.queue.waiting[source].base_offset, 1))
            p.turn(settled=(p.queue.next_id - 1, 0, 0))
    assert len(p.queue.waiting) == 10
    assert granting._ready._entries < 1_100


def test_tenants_are_given_the_same_whatever_waits() -> None:
    """One has 10,000 records in large batches, one some in small ones, and one comes late."""
    p = Partition(1, position=1)
    p.two_sessions()
    ready = ReadyRows(p.queue)

    def produce(tenant: int, size: int, priority: int = 0) -> None:
        first = p.queue.cursor
        p.append(size)
        group = RecordGroup((1 << size) - 1, priority=priority, tenant=tenant)
        p.turn(sorted=(Sorting(first, size, (group,)),))
        ready.add([p.queue.next_id - 1])

    def give(records: int) -> dict[int, int]:
        """Of each tenant."""
        given = dict.fromkeys((1, 2, 3), 0)
        while sum(given.values()) < records:
            row_id = ready.next(lambda row_id: row_id in p.queue.waiting)
            row = p.queue.waiting[row_id]
            count = min(row.bits.bit_count(), TENANT_RECORDS)
            p.turn(granted=(1, 0, row_id, row.base_offset, lowest(row.bits, count).bit_length()))
            ready.add([row_id])
            ready.gave(count)
            given[row.history.tenant] += count
        return given

    for _ in range(10):
        produce(1, 1_000, priority=9)
    for _ in range(300):
        produce(2, 7)
    given = give(3_000)
    assert abs(given[1] - given[2]) <= TENANT_RECORDS
    for _ in range(10):
        produce(3, 50)
    given = give(900)
    assert given[3] >= 300, "it does not wait for the backlog of the others"
    assert given[3] <= 300 + TENANT_RECORDS, "nor does it get what it did not need before"
    assert give(7_000)[1] >= 5_000, "who is alone gets all"


def test_overdue_retries_are_taken_in_turns() -> None:
    """A new leader has all of them at once: 200,000 would keep it silent until it is replaced."""
    p = Partition(1, position=1)
    due = DueRows(p.queue, cast(Any, None))
    for row_id in range(12_000):
        p.queue.waiting[row_id] = Waiting(row_id, 1, History(delivery_count=1), 1 + row_id % 9)
        due.add(row_id, 1 + row_id % 9)
    taken: list[int] = []
    turns = 0
    while (due.next_at_ms or 10) < 10:
        some = list(due.take(wall_time_ms=9))
        assert len(some) <= 5_000
        taken += some
        turns += 1
    assert (sorted(taken), turns) == (list(range(12_000)), 3)


def test_many_leases_that_end_together_are_told_in_turns() -> None:
    """What one command ends is what all replicas do in one go."""
    rows = dict.fromkeys(range(50_000), 7)
    deadlines = Deadlines(rows, lambda time_ms: time_ms)
    for row_id in rows:
        deadlines.watch(row_id)
    told = []
    while (deadlines.next_ms or 8) < 8:
        told.append(len(deadlines.over(now_ms=7)))
    assert told == [20_000, 20_000, 10_000]


def test_a_lease_is_of_one_batch_though_the_consumer_before_left(tmp_path: Path) -> None:
    """A delivery has one batch: what else were in the lease would be settled and never sent."""
    node = Node(tmp_path)
    node.lead()
    now = node.store.stamp()
    node.write(OpenQueue(now, "q", 0))
    (queue,) = node.store.machine.queues

    def turn(**changes: Any) -> None:
        node.write(Deliver(now, (QueueTurn(queue.number, **changes),)))

    for _ in range(2):
        node.produce(3)
    turn(
        opened=(SessionOpening("leaves", 0), SessionOpening("stays", 0)),
        sorted=(Sorting(0, 6, (RecordGroup(0b111111),)),),
    )
    granting = Granting(queue, node.store)
    granting.add(*queue.waiting)
    consumers = ConsumerSelector()
    for number in queue.sessions:
        consumer = AttachedConsumer(
            pb.OpenConsumer(message_bytes_max=1_000_000),
            partition=0,
            last_lease_id=0,
            changed=lambda _: None,
            wake=lambda: None,
        )
        consumer.number = number
        consumer.allow(pb.Allow(records=3, bytes=1_000_000))
        consumers.update(consumer)
    granted = granting.decide(
        consumers, now.wall_time_ms, queue_settings(b""), index=node.log.last_index + 1
    )
    turn(closed=(1, 0), granted=granted)
    assert [(lease.base_offset, lease.bits) for lease in queue.leases.values()] == [(3, 0b111)]
    assert [(row.base_offset, row.bits) for row in queue.waiting.values()] == [(0, 0b111)]
