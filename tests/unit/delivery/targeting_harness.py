"""Runs a queue whose consumers have selectors or message groups."""

from __future__ import annotations

import asyncio

from node.base.work import budget
from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchCache, BatchReader
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.scheduler import LeaseScheduler
from node.partition.offset_bits import offsets_of
from node.partition.queues.update import SessionOpening
from node.v1 import consume_pb2 as pb
from quorumq.v1.records_pb2 import Header, Record
from tests.unit.delivery.scheduler_harness import ScheduledQueue

RED, BLUE = "color = 'red'", "color = 'blue'"


def colored(color: str, *, closes: bool = False, **fields) -> Record:
    headers = [Header(name="color", value=color.encode())]
    headers += [Header(name="JMSXGroupSeq", value=b"-1")] * closes
    return Record(headers=headers, **fields)


class TargetedQueue(ScheduledQueue):
    """Keeps its consumers attached. `selectors` has the open sessions by name."""

    def __init__(self, folder, **settings) -> None:
        self.selectors: dict[str, str] = {}
        super().__init__(folder, **settings)

    def change_leader(self) -> None:
        self.reader = BatchReader(self.node.store, budget.WorkBudget(), BatchCache())
        self.table = table = ConsumerTable(self.queue)
        isolation = SuspectIsolation(self.queue, table)
        self.scheduler = LeaseScheduler(
            self.queue, self.reader, self.settings, isolation, table.is_owner
        )
        for name in self.selectors:
            self._attach(name)

    def join(self, name: str, selector: str = "") -> None:
        self.selectors[name] = selector
        self.apply(opened=(SessionOpening(name, 5_000),))
        self._attach(name)

    def leave(self, name: str) -> None:
        del self.selectors[name]
        consumer = self.table.get(name)
        self.scheduler.targeting.remove(consumer)
        self.table.remove(consumer)
        self.apply(closed=(consumer.number, 0))

    def _attach(self, name: str) -> None:
        opened = pb.OpenConsumer(
            session_id=name,
            message_bytes_max=100_000,
            session_timeout_ms=5_000,
            selector=self.selectors[name],
            is_pooled=True,
        )
        consumer = AttachedConsumer(
            opened, pb.AttachPartition(), changed=lambda _: None, wake=lambda: None
        )
        self.scheduler.targeting.add(consumer)
        self.table.add(consumer)
        consumer.opened(self.queue.session_numbers[name], 0, 0)
        self.scheduler.targeting.bind(consumer)

    async def step(self, credit, *, ack=(), retry=(), is_rejected=False) -> list[tuple[str, int]]:
        """Runs an update, and returns the sessions and offsets that it has leased, in order."""
        await asyncio.sleep(0)
        for consumer in self.table:
            records = consumer.credit.given_records + credit.get(consumer.session.session_id, 0)
            consumer.allow(pb.Allow(records=records, bytes=1 << 50))
        settled = tuple(n for offset in ack for n in (self.lease_of[offset], offset, 1))
        returned = tuple(n for at, due in retry for n in (self.lease_of[at], at, 1, 1, due))
        first_id, index = self.queue.next_id, self.node.log.last_index + 1
        plan = self.scheduler.schedule(
            self.table.begin_entry(index, single_active=False),
            self.now_ms,
            self.settings,
            index=index,
            settled=settled,
            returning=returned[::5],
        )
        if not is_rejected:
            changes = {"granted": plan.granted, "selected": plan.selected, "dropped": plan.dropped}
            self.apply(settled=settled, returned=returned, sorted=tuple(plan.sorted), **changes)
            self.table.sync_from_state(index)
        self.scheduler.update_ended()
        leased = []
        for lease_id in range(first_id, self.queue.next_id):
            if lease := self.queue.leases.get(lease_id):
                for offset in offsets_of(lease.base_offset, lease.bits):
                    self.lease_of[offset] = lease_id
                    leased.append((self.queue.sessions[lease.session].session_id, offset))
        self.has_more_work = bool(
            plan.outcome.needs_update or leased or self.scheduler.targeting.is_searching
        )
        return leased

    async def serve(self, **credit: int) -> dict[str, list[int]]:
        """Runs updates until the scheduler rests, and returns the offsets by session."""
        leased: dict[str, list[int]] = {}
        for _ in range(10_000):
            for name, offset in await self.step(credit):
                leased.setdefault(name, []).append(offset)
                credit[name] -= 1
            if not self.has_more_work:
                return leased
        raise AssertionError("the scheduler never comes to rest")
