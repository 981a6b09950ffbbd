"""Compares the scheduler with a per-record model, with limits so small that they are reached."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from cluster import features
from node.base.work import budget
from node.delivery.queue.scheduling import batch_reader, classification, open_rows, timetable
from node.partition.commands import SetMachineVersion
from node.partition.queues import withdrawals
from quorumq.v1.records_pb2 import Header, Record
from tests.tiers import tiered
from tests.unit.delivery.scheduler_harness import ScheduledQueue


class SchedulerModel:
    """Tracks the unsettled records that match the queue's filters."""

    def __init__(self, q: ScheduledQueue, random: Random) -> None:
        self.q = q
        self.random = random
        self.records: dict[int, Record] = {}
        self.leased: dict[int, None] = {}
        self.retry_at_ms: dict[int, int] = {}

    def produce(self) -> None:
        q, random = self.q, self.random
        odds = random.choice((0, 0.5))
        records = [
            Record(
                key=random.choice((None, b"", b"a", b"a", b"b", b"c")),
                subject=random.choice(("x.1", "x.2", "y.1")),
                headers=[Header(name="t", value=b"%d" % random.randrange(4))],
                priority=(random.random() < odds) * random.randrange(10),
                deliver_at_ms=(random.random() < odds) * self._later(),
                expires_at_ms=(random.random() < odds) * self._later(),
            )
            for _ in range(random.choice((1, 5, 30)))
        ]
        for offset, record in enumerate(records, q.node.store.machine.next_offset):
            if q.settings.subject_filter and record.subject == "y.1":
                continue
            if not (q.settings.filter and record.headers[0].value == b"0"):
                self.records[offset] = record
        q.produce(records)

    async def update(self) -> None:
        random = self.random
        acked = [offset for offset in self.leased if random.random() < 0.6]
        is_rejected = random.random() < 0.2
        leased = await self.q.update(random.randrange(5), 3, ack=acked, is_rejected=is_rejected)
        for offset in () if is_rejected else acked:
            del self.records[offset], self.leased[offset]
        self._check(leased)

    def retry(self) -> None:
        if self.leased:
            offset, _ = self.leased.popitem()
            at_ms = self.retry_at_ms[offset] = self.random.choice((0, self._later()))
            self.q.apply(returned=(self.q.lease_of[offset], offset, 1, 1, at_ms))

    def cancel(self) -> None:
        if self.records:
            offset = self.random.choice(list(self.records)[:10])
            next_offset = self.q.node.store.machine.next_offset
            withdrawals.cancel(self.q.queue, (offset,), next_offset=next_offset)
            del self.records[offset]
            self.leased.pop(offset, None)

    async def drain(self) -> None:
        await self.q.drain(0)
        expected = self._deliverable(is_indexed=True)
        assert bool(self.q.scheduler.supply.records) == bool(expected)
        leased = await self.q.drain()
        assert sorted(leased) == expected
        self._check(leased)

    def _later(self) -> int:
        return self.q.now_ms + 250 * self.random.randrange(1, 60)

    def _check(self, leased: list[int]) -> None:
        for offset in leased:
            assert offset in self._deliverable(is_indexed=False)
            self.leased[offset] = None

    def _deliverable(self, *, is_indexed: bool) -> list[int]:
        """Returns what may be leased. A delayed record blocks its key only once it `is_indexed`."""
        now_ms, found = self.q.now_ms, []
        held = (self.records[offset] for offset in self.leased)
        blocked = {record.key for record in held if record.HasField("key")}
        for offset, record in self.records.items():
            is_waiting = self.retry_at_ms.get(offset, 0) > now_ms
            is_expired = 0 < record.expires_at_ms <= now_ms
            if offset in self.leased or record.deliver_at_ms > now_ms or is_expired:
                continue
            if self.q.settings.ordered_by_key and record.HasField("key"):
                is_waiting |= record.key in blocked
                if is_indexed or not record.deliver_at_ms:
                    blocked.add(record.key)
            if not is_waiting:
                found.append(offset)
        return found


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(12), quick=2))
async def test_exactly_the_deliverable_records_are_leased(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    monkeypatch.setattr(budget, "STAGE_NS", random.choice((20_000, 100_000, 5_000_000)))
    monkeypatch.setattr(classification, "ROW_OFFSETS_MAX", random.choice((16, 4_096)))
    monkeypatch.setattr(open_rows, "ROW_OFFSETS_MAX", classification.ROW_OFFSETS_MAX)
    monkeypatch.setattr(timetable, "WHOLE_TIMETABLES_MAX", random.choice((0, 100)))
    monkeypatch.setattr(timetable, "TIMES_KEPT", 2)
    monkeypatch.setattr(batch_reader, "CACHE_BYTES_MAX", random.choice((0, 1 << 20)))
    if seed % 4 < 2:
        monkeypatch.setattr(batch_reader, "_PARSED_RECORDS_MAX", 0)
    q = ScheduledQueue(
        tmp_path,
        version=random.choice((features.SERVED_VERSION_MIN, features.MACHINE_VERSION)),
        ordered_by_key=bool(seed % 2),
        subject_filter=random.choice(("", "", "x.*")),
        filter=random.choice(("", "", 'headers.t != "0"')),
        tenant_header=random.choice(("", "", "t")),
    )
    model = SchedulerModel(q, random)
    for step in range(200):
        q.now_ms += random.choice((0, 0, 250, 1_000))
        action = random.choices(
            (model.produce, model.retry, model.cancel, q.change_leader, None), (4, 3, 1, 1, 12)
        )[0]
        if action is not None:
            action()
        await (model.drain() if random.random() < 0.15 else model.update())
        if step == 120:
            q.node.write(SetMachineVersion(q.stamp(), features.MACHINE_VERSION))
    q.now_ms += 60_000
    await model.drain()
    while model.leased:
        await model.update()
        await model.drain()
    assert q.queue.settled.floor == q.node.store.machine.next_offset
