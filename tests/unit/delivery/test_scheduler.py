"""Tests the lease scheduler and its policies."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from random import Random

import pytest

from node.base.work.budget import WorkBudget
from node.delivery.queue.leader.lease_expiry import LeaseExpiry
from node.delivery.queue.scheduling import key_order
from node.delivery.queue.scheduling.consumers import Supply
from node.delivery.queue.scheduling.ready_rows import TENANT_RECORDS, PriorityPolicy, ReadyRows
from node.partition.offset_bits import lowest, range_bits
from node.partition.queues.rows import History, Lease, Waiting
from node.partition.queues.update import RecordGroup, Sorting
from quorumq.v1.records_pb2 import Header, Record
from tests.unit.delivery.scheduler_harness import ScheduledQueue

DAY_MS = 86_400_000


def test_a_queue_that_is_never_empty_remembers_what_waits_and_not_what_went() -> None:
    policy = PriorityPolicy()
    policy.put(1, 0, rank=0)
    for row_id in range(2, 3_000):
        policy.put(row_id, 0, rank=row_id)
        policy.remove(row_id, 0)
    assert policy.next()[0] == 1
    assert len(policy._heaps[0]) < 100


def test_tenants_are_given_the_same_whatever_waits() -> None:
    """One has 10,000 records in large batches, one some in small ones, and one comes late."""
    ready, row_ids, tenant_of = ReadyRows(), count(1), dict[int, int]()

    def produce(tenant: int, size: int, priority: int = 0) -> None:
        row_id, history = next(row_ids), History(priority=priority, tenant=tenant)
        row = Waiting(1_000 * row_id, range_bits(0, size), history, 0)
        ready.put(row_id, row, row.bits)
        tenant_of[row_id] = tenant

    def give(records: int) -> dict[int, int]:
        """Of each tenant."""
        given = dict.fromkeys((1, 2, 3), 0)
        while sum(given.values()) < records:
            row_id, bits, records_max = ready.next()
            bits = lowest(bits, records_max)
            ready.take(row_id, bits)
            given[tenant_of[row_id]] += bits.bit_count()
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


@pytest.mark.longer
async def test_overdue_retries_are_taken_in_turns(tmp_path: Path) -> None:
    """A new leader has all of them at once: 200,000 would keep it silent until it is replaced."""
    q = ScheduledQueue(tmp_path)
    for row_id in range(12_000):
        q.queue.waiting[row_id] = Waiting(row_id, 1, History(delivery_count=1), 1 + row_id % 9)
    q.change_leader()
    await q.update()
    assert q.scheduler.supply == Supply(is_partial=True)
    await q.drain(0)
    assert q.scheduler.supply == Supply(12_000)


def test_many_leases_that_end_together_are_told_in_updates() -> None:
    """What one command ends is what all replicas do in one go."""
    rows = dict.fromkeys(
        range(50_000), Lease(base_offset=0, bits=1, history=History(), session=1, expires_at_ms=7)
    )
    deadlines = LeaseExpiry(rows)
    for row_id in rows:
        deadlines.watch(row_id)
    told = []
    while (deadlines.next_ms or 8) < 8:
        told.append(len(deadlines.overdue(now_ms=7)))
    assert told == [20_000, 20_000, 10_000]


async def test_a_lease_is_of_one_batch_though_the_consumer_before_left(tmp_path: Path) -> None:
    """A delivery has one batch: what else were in the lease would be settled and never sent."""
    q = ScheduledQueue(tmp_path)
    for _ in range(2):
        q.produce([Record()] * 3)
    q.apply(sorted=(Sorting(0, 6, (RecordGroup(0b111111),)),))
    await q.update(3, 3, closed=(1, 0))
    assert [(lease.base_offset, lease.bits) for lease in q.queue.leases.values()] == [(3, 0b111)]
    assert [(row.base_offset, row.bits) for row in q.queue.waiting.values()] == [(0, 0b111)]


@pytest.mark.longer
async def test_future_records_share_rows_whatever_their_attributes(tmp_path: Path) -> None:
    q, random = ScheduledQueue(tmp_path, tenant_header="t"), Random(1)
    delays = [random.randrange(DAY_MS, 30 * DAY_MS, 250) for _ in range(8_000)]
    for first in range(0, len(delays), 400):
        q.produce(
            Record(
                delay_ms=delay_ms,
                ttl_ms=delay_ms + DAY_MS,
                priority=n % 10,
                headers=[Header(name="t", value=b"%d" % n)],
            )
            for n, delay_ms in enumerate(delays[first : first + 400])
        )
        assert await q.drain() == []
    assert (q.queue.row_count, q.queue.delayed_records) == (2, 8_000)
    q.change_leader()
    q.produce([Record()])
    assert await q.drain() == [8_000]
    q.now_ms += 3 * DAY_MS
    alive = [n for n, delay_ms in enumerate(delays) if 2 * DAY_MS < delay_ms <= 3 * DAY_MS]
    assert sorted(await q.drain()) == alive
    assert all(q.queue.leases[q.lease_of[n]].history.priority == n % 10 for n in alive)
    assert q.queue.waiting_records == sum(delay_ms > 3 * DAY_MS for delay_ms in delays)


async def test_other_keys_pass_a_hot_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_order, "KEY_GROUPS_MAX", 20)
    q = ScheduledQueue(tmp_path, ordered_by_key=True)
    for _ in range(30):
        q.produce([Record(key=b"hot")] * 1_000)
    q.produce([Record(key=b"cold")] * 2)
    assert await q.drain() == [0, 30_000]
    q.change_leader()
    assert await q.drain() == []
    assert q.scheduler.supply == Supply()
    assert await q.update(10, ack=[0, 30_000]) == [1, 30_001], "leased by the entry of the ack"


async def test_due_records_enter_the_key_index_only_up_to_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_order, "KEY_GROUPS_MAX", 1_000)
    q = ScheduledQueue(tmp_path, ordered_by_key=True)
    for first in range(0, 12_000, 1_000):
        q.produce(Record(key=b"%d" % n, delay_ms=1_000) for n in range(first, first + 1_000))
    await q.drain()
    q.now_ms += 1_000
    leased = await q.drain()
    assert 1_000 <= len(leased) <= 6_000
    while leased:
        leased = await q.update(ack=leased) + await q.update() + await q.drain()
    assert q.queue.settled.floor == 12_000


async def test_expiry_resumes_when_dead_letters_have_been_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.delivery.queue.scheduling.room.DEAD_LETTERS_MAX", 2)
    q = ScheduledQueue(tmp_path, dead_letter_expired=True)
    q.produce(Record(ttl_ms=1_000 * n, priority=n) for n in (1, 2, 3))
    await q.drain(0)
    q.now_ms += 3_000
    await q.update(dropped_reason="expired")
    await q.update(dead_lettered_below=3)
    assert q.queue.waiting_records == 1
    assert not q.scheduler.is_caught_up
    await q.update(dropped_reason="expired")
    assert (q.queue.waiting_records, q.queue.dead_letter_records) == (0, 1)


async def test_a_rejected_ack_does_not_release_its_key(tmp_path: Path) -> None:
    q = ScheduledQueue(tmp_path, ordered_by_key=True)
    q.produce([Record(key=b"a")] * 2)
    assert await q.drain() == [0]
    await q.update(10, ack=[0], is_rejected=True)
    assert await q.drain() == []


async def test_supply_counts_the_due_records_of_the_top_priority(tmp_path: Path) -> None:
    q = ScheduledQueue(tmp_path)
    q.produce([Record()] * 5)
    q.produce([Record(priority=3), Record(priority=3), Record(priority=9, delay_ms=1_000)])
    q.produce([Record()] * 4)
    await q.drain(0)
    assert q.scheduler.supply == Supply(2, priority=3)
    assert await q.update(3) == [5, 6, 0]
    assert q.scheduler.supply == Supply(8)


async def test_deferred_work_takes_updates_across_iterations() -> None:
    budget, ran = WorkBudget(), list[str]()

    def work(name: str) -> None:
        ran.append(name)
        budget.spend_ahead(1)
        if len(ran) < 5:
            budget.defer(lambda: work(name))

    work("a")
    budget.defer(lambda: work("b"))
    for expected in ("aa", "aab", "aaba", "aabab"):
        await asyncio.sleep(0)
        assert "".join(ran) == expected


async def test_expired_retries_leave_no_timers_behind(tmp_path: Path) -> None:
    q = ScheduledQueue(tmp_path)
    for _ in range(6):
        q.produce([Record(ttl_ms=1_000)] * 1_000)
        retries = [(q.lease_of[n], n, 1, 1, q.now_ms + DAY_MS) for n in await q.drain()]
        q.apply(returned=sum(retries, ()))
        await q.drain(0)
        assert len(q.queue.waiting) == 1_000
        q.now_ms += 1_000
        await q.drain(0)
        assert not q.queue.waiting
    assert len(q.scheduler.backlog.delay._timers) < 5_000
