"""Tests that the cost of a queue does not follow its backlog, whatever the TTLs of its records.

Costs are the scheduler's own estimates, which count the rows and records that it visits.
"""

from dataclasses import replace
from random import Random

import pytest

from cluster import features
from node.base.work import budget
from node.delivery.queue.scheduling import priorities, ready_bytes, room, timetable
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.ready_bytes import ReadyBytes
from node.log.produce.overflow import Overflow
from node.partition.commands import SetMachineVersion
from node.partition.offset_bits import offsets_of
from node.store.metadata.topics.subscription_settings import (
    QUEUE_OVERFLOW_REJECT_PUBLISH,
    QueueRules,
)
from quorumq.v1.records_pb2 import Record
from tests.tiers import tiered
from tests.unit.delivery.scheduler_harness import ScheduledQueue, a_row_for_each_expiry, total_of

pytestmark = pytest.mark.longer

STEP_MS = 32_000  # Expiries are not rounded at its multiples.
DAY_MS = 2_700 * STEP_MS
OLD_VERSION = features.SHARED_EXPIRIES - 1


def declared(folder, version=features.MACHINE_VERSION, **rules):
    return ScheduledQueue(folder, version, rules=QueueRules(**rules), is_declared=True)


def waiting(q):
    rows = q.queue.waiting.values()
    in_rows = (offset for row in rows for offset in offsets_of(row.base_offset, row.bits))
    return [*sorted(in_rows), *range(q.queue.cursor, q.node.store.machine.next_offset)]


async def fill(q, count):
    """Stores records with three priorities and TTLs of one to two days."""
    random = Random(count)
    ttls_ms = [random.randrange(DAY_MS, 2 * DAY_MS, STEP_MS) for _ in range(count)]
    records = [Record(value=b"x", ttl_ms=ms, priority=random.randrange(3)) for ms in ttls_ms]
    for first in range(0, count, 500):
        q.produce(records[first : first + 500])
    await q.drain(0)
    return records


def survivors(records, elapsed_ms):
    """Returns the offsets of the unexpired records, in the order of delivery."""
    alive = [offset for offset, record in enumerate(records) if record.ttl_ms > elapsed_ms]
    return sorted(alive, key=lambda offset: -records[offset].priority)


@pytest.fixture
def costs(monkeypatch):
    """Lists the sizes, in records, of the batches whose records or columns are read."""
    sizes = []

    def counting(read):
        return lambda self, stored: sizes.append(stored.record_count) or read(self, stored)

    for name in ("records", "columns"):
        monkeypatch.setattr(BatchReader, name, counting(getattr(BatchReader, name)))
    return sizes


async def test_order_and_expiry_hold_far_beyond_the_limit_of_rows(tmp_path, monkeypatch, costs):
    monkeypatch.setattr(room, "QUEUE_ROWS_MAX", 100)
    q = declared(tmp_path, priority_max=2)
    records = await fill(q, 12_000)
    assert q.queue.row_count <= 12
    q.now_ms += DAY_MS + DAY_MS // 4
    await q.drain(0)
    assert waiting(q) == sorted(survivors(records, DAY_MS + DAY_MS // 4))

    costs.clear()
    q.change_leader()
    await q.drain(0)
    assert sum(costs) < len(records) // 10, "a new leader reads no record"

    q.now_ms += DAY_MS // 4
    assert await q.drain() == survivors(records, DAY_MS + DAY_MS // 2)


async def test_a_fixed_ttl_with_slow_arrivals_over_days(tmp_path, costs):
    q, per_day, daily_costs = declared(tmp_path, message_ttl_ms=2 * DAY_MS), 54, []
    for day in range(6):
        costs.clear()
        q.change_leader()
        for offset in range(day * per_day, (day + 1) * per_day):
            q.now_ms += DAY_MS // per_day
            q.produce([Record()])
            await q.drain(0)
            assert waiting(q) == list(range(max(0, offset + 1 - 2 * per_day), offset + 1))
            assert q.queue.row_count == 1
        daily_costs.append(sum(costs))
    assert daily_costs[1] < 1.2 * daily_costs[0]
    assert daily_costs[5] < 1.2 * daily_costs[2]


@pytest.mark.exhaustive
async def test_the_rows_of_an_earlier_version_are_merged(tmp_path, monkeypatch):
    monkeypatch.setattr(room, "QUEUE_ROWS_MAX", 2_000)
    monkeypatch.setattr(budget, "STAGE_NS", 20_000)
    q = declared(tmp_path, OLD_VERSION, priority_max=2)
    with a_row_for_each_expiry():
        records = await fill(q, 6_000)
    assert q.queue.row_count > 1_000
    assert q.queue.cursor < len(records)
    q.node.write(SetMachineVersion(q.stamp(), features.MACHINE_VERSION))
    await q.drain(0)
    assert q.queue.row_count <= 12
    q.now_ms += DAY_MS + DAY_MS // 2
    assert await q.drain() == survivors(records, DAY_MS + DAY_MS // 2)


async def test_a_byte_limit_does_not_visit_every_row(tmp_path, monkeypatch):
    q = declared(tmp_path, length_bytes_max=1_000)
    with a_row_for_each_expiry():
        await fill(q, 1_000)
    assert q.queue.row_count > 500
    visited, due_bits = [], BacklogIndex.due_bits
    monkeypatch.setattr(
        BacklogIndex, "due_bits", lambda *args: visited.append(1) or due_bits(*args)
    )
    for _ in range(100):
        q.produce([Record(value=b"x")])
        await q.drain(0)
    assert waiting(q) == list(range(100, 1_100))
    assert len(visited) < 100 * 30


async def test_retries_share_rows_whatever_their_ttls(tmp_path):
    q = declared(tmp_path)
    for steps in range(1, 51):
        q.produce([Record(ttl_ms=steps * STEP_MS)])
        await q.drain()
    for offset in reversed(range(50)):
        retry = q.lease_of[offset], offset, 1, 1, q.now_ms + 40 * STEP_MS
        await q.update(returned=retry, retry_rows_max=1)
    assert q.queue.row_count == 1
    q.now_ms += 20 * STEP_MS
    assert await q.drain() == []
    assert waiting(q) == list(range(20, 50))
    q.now_ms += 20 * STEP_MS
    assert await q.drain() == list(range(40, 50))


async def test_a_jump_of_the_clocks_spares_only_the_older_records_of_a_row(tmp_path):
    q = declared(tmp_path, message_ttl_ms=10 * STEP_MS)
    q.produce([Record(), Record(ttl_ms=STEP_MS)])
    await q.drain(0)
    q.now_ms += DAY_MS
    q.node.store.confirmed_ms = lambda: q.now_ms - DAY_MS
    q.produce([Record(ttl_ms=2 * STEP_MS)])
    await q.drain(0)
    assert q.queue.row_count == 1
    q.now_ms += 2 * STEP_MS
    assert await q.drain() == []
    assert waiting(q) == [0]


@pytest.mark.parametrize("seed", tiered([27, *range(27)], quick=3))
async def test_exactly_the_unexpired_records_wait_and_count(tmp_path, monkeypatch, seed):
    """Mixes TTLs with merged retries, changed policies, rejected updates and new leaders."""
    random = Random(seed)
    monkeypatch.setattr(budget, "STAGE_NS", random.choice((60_000, 5_000_000)))
    monkeypatch.setattr(timetable, "WHOLE_TIMETABLES_MAX", 0)
    monkeypatch.setattr(timetable, "TIMES_KEPT", random.choice((1, 256)))
    q = declared(tmp_path, priority_max=2)
    sizes = ReadyBytes(q.queue, q.reader)
    live = {}
    leased = []
    due_ms = {}

    def has_expired(offset):
        stored_ms, record = live[offset]
        ttls_ms = record.ttl_ms, q.settings.message_ttl_ms
        return any(ms and stored_ms + ms <= q.now_ms for ms in ttls_ms)

    for _ in range(50):
        q.now_ms += STEP_MS * random.randrange(2)
        records = [
            Record(value=bytes(n), priority=n % 3, ttl_ms=STEP_MS * random.randrange(12))
            for n in range(random.randrange(1, 12))
        ]
        for offset, record in enumerate(records, q.node.store.machine.next_offset):
            live[offset] = q.now_ms, record
        q.produce(records)
        await q.update(is_rejected=random.random() < 0.5)
        retries = []
        while leased and random.random() < 0.7:
            offset = leased.pop(random.randrange(len(leased)))
            due_ms[offset] = (q.now_ms // (4 * STEP_MS) + 1) * 4 * STEP_MS
            retries += q.lease_of[offset], offset, 1, 1, due_ms[offset]
        await q.update(returned=tuple(retries), retry_rows_max=1)
        taken = await q.drain(random.randrange(4))
        assert not any(map(has_expired, taken))
        leased += taken
        for is_policy_changed in (False, random.random() < 0.2):
            if is_policy_changed:
                ttl_ms = random.choice((None, 2 * STEP_MS, 6 * STEP_MS))
                rules = replace(q.settings.rules, message_ttl_ms=ttl_ms)
                q.settings = replace(q.settings, rules=rules, by_policy={"message_ttl_ms"})
            if random.random() < 0.1:
                q.change_leader()
            await q.drain(0)
            live = {n: live[n] for n in live if n in leased or not has_expired(n)}
            assert waiting(q) == sorted(live.keys() - set(leased))
            ready = [live[n][1] for n in waiting(q) if due_ms.get(n, 0) <= q.now_ms]
            assert q.scheduler.ready_records == len(ready)
            assert await total_of(sizes, q) == sum(len(record.value) for record in ready)


async def test_random_delays_keep_order_and_expiry_beyond_the_limit_of_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(room, "QUEUE_ROWS_MAX", 100)
    random = Random(0)
    q = declared(tmp_path, priority_max=2)
    records = {}
    for offset in range(9_000):
        delay_ms = STEP_MS * random.randrange(30)
        ttl_ms = delay_ms + STEP_MS * random.randrange(1, 30)
        records[offset] = Record(delay_ms=delay_ms, ttl_ms=ttl_ms, priority=random.randrange(3))
    for first in range(0, len(records), 500):
        q.produce(records[offset] for offset in range(first, first + 500))
    for elapsed_ms in range(0, 60 * STEP_MS, 2 * STEP_MS):
        if random.random() < 0.3:
            q.change_leader()
        await q.drain(0)
        records = {n: record for n, record in records.items() if record.ttl_ms > elapsed_ms}
        assert waiting(q) == list(records)
        due = [n for n, record in records.items() if record.delay_ms <= elapsed_ms]
        taken = await q.drain(50)
        assert taken == sorted(due, key=lambda n: -records[n].priority)[:50]
        await q.update(ack=taken)
        for offset in taken:
            del records[offset]
        q.now_ms += 2 * STEP_MS
    assert not records


@pytest.mark.parametrize("rules", [{"length_bytes_max": 1 << 30}, {"priority_max": 2}])
async def test_the_first_delivery_of_a_new_leader_does_not_follow_the_backlog(
    tmp_path, monkeypatch, costs, rules
):
    monkeypatch.setattr(budget, "STAGE_NS", 100_000)
    monkeypatch.setattr(ready_bytes, "AWAITED_SLICES_MAX", 2)
    monkeypatch.setattr(priorities, "UNCLASSIFIED_RECORDS_MAX", 1_000)
    failover_costs = []
    for batches in (40, 400):
        q = declared(tmp_path / str(batches), **rules)
        for _ in range(batches):
            q.produce([Record(value=b"x", priority=1)] * 50)
        await q.drain(0)
        q.change_leader()
        costs.clear()
        while not (leased := await q.update(1)):
            assert q.has_more_work
        assert leased == [0]
        failover_costs.append(sum(costs) + 50)  # The delivery itself reads a batch.
    assert failover_costs[1] < 2 * failover_costs[0]


async def test_a_new_leader_evicts_once_it_has_measured_a_deep_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "STAGE_NS", 100_000)
    monkeypatch.setattr(ready_bytes, "AWAITED_SLICES_MAX", 0)
    q = declared(tmp_path, length_bytes_max=12_000)
    await fill(q, 12_000)
    q.change_leader()
    q.produce([Record(value=bytes(10))])
    assert await q.drain(1) == [0]
    assert waiting(q) == list(range(10, 12_001))


@pytest.mark.parametrize(
    ("limit", "verdicts"), [(1 << 20, [True, True]), (12_000, [False, Overflow(0, 1)])]
)
async def test_a_new_leader_admits_what_must_fit_while_it_measures(
    tmp_path, monkeypatch, limit, verdicts
):
    monkeypatch.setattr(budget, "STAGE_NS", 100_000)
    monkeypatch.setattr(ready_bytes, "AWAITED_SLICES_MAX", 0)
    q = declared(tmp_path, length_bytes_max=limit, overflow=QUEUE_OVERFLOW_REJECT_PUBLISH)
    await fill(q, 12_000)
    q.change_leader()
    for expected in verdicts:
        append = q.append_of([Record(value=b"x")])
        index = q.node.log.last_index + 1
        assert q.scheduler.admit(ConsumerSelector(), append, q.settings, index=index) == expected
        await q.drain(0)
