"""Drives a LeaseScheduler against a real partition store, one update at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cluster import features
from node.base.records.ingest import BatchLimits, ingest
from node.base.work.budget import WorkBudget
from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.scheduling.attached import SERVED, AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchCache, BatchReader
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.promised import Handover
from node.delivery.queue.scheduling.scheduler import LeaseScheduler
from node.partition.commands import Append, Appended, Deliver, OpenQueue, Stamp
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import offsets_of
from node.partition.queues.update import QueueUpdate, SessionOpening
from node.store.metadata.topics.subscription_settings import queue_settings
from node.v1 import consume_pb2 as pb
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList
from tests.unit.store.replica.harness import Node


class ScheduledQueue:
    """A queue with the sessions 1 and 2. Tests advance `now_ms` themselves."""

    def __init__(
        self, folder: Path, version: int = features.MACHINE_VERSION, **settings: Any
    ) -> None:
        self.now_ms = 1_000_000_000
        self.settings = replace(queue_settings(b""), **settings)
        self.node = Node(folder)
        self.node.store.machine = PartitionMachine(version)
        self.node.store.confirmed_ms = lambda: self.now_ms
        self.node.write(OpenQueue(self.stamp(), "q", 0))
        (self.queue,) = self.node.store.machine.queues
        self.apply(opened=(SessionOpening("one", 5_000), SessionOpening("two", 5_000)))
        self.lease_of: dict[int, int] = {}  # by offset
        self.has_more_work = False
        self.change_leader()

    def change_leader(self) -> None:
        self.reader = BatchReader(self.node.store, WorkBudget(), BatchCache())
        isolation = SuspectIsolation(self.queue, ConsumerTable(self.queue))
        self.scheduler = LeaseScheduler(self.queue, self.reader, self.settings, isolation)

    def stamp(self) -> Stamp:
        return Stamp(self.now_ms, self.now_ms)

    def append_of(self, records: Iterable[Record]) -> Append:
        body = RecordList(records=records)
        batch = RecordBatch(record_count=len(body.records), records=body).SerializeToString()
        append, _ = ingest(batch, BatchLimits(), has_producer=False)
        append.stamp = self.stamp()
        return append

    def produce(self, records: Iterable[Record]) -> None:
        (reply,) = self.node.write(self.append_of(records))
        assert isinstance(reply, Appended), reply

    def apply(self, **changes: Any) -> None:
        self.node.write(Deliver(self.stamp(), (QueueUpdate(self.queue.number, **changes),)))

    async def update(
        self, *credit: int, ack: Iterable[int] = (), is_rejected: bool = False, **changes: Any
    ) -> list[int]:
        """Runs an update with this credit for each session, and returns the offsets leased."""
        await asyncio.sleep(0)  # refills the budget
        settled = tuple(n for offset in ack for n in (self.lease_of[offset], offset, 1))
        first_id, index = self.queue.next_id, self.node.log.last_index + 1
        plan = self.scheduler.schedule(
            _selector(credit), self.now_ms, self.settings, index=index, settled=settled
        )
        if not is_rejected:
            self.apply(
                settled=settled,
                granted=plan.granted,
                grant_terms=plan.grant_terms,
                selected=plan.selected,
                sorted=tuple(plan.sorted),
                dropped=plan.dropped,
                dropped_parts=plan.dropped_parts,
                evicted=plan.evicted,
                **changes,
            )
        self.scheduler.update_ended()
        due_at_ms = self.scheduler.backlog.next_at_ms
        self.has_more_work = plan.outcome.needs_update or 0 < (due_at_ms or 0) <= self.now_ms
        leased = {
            offset: lease_id
            for lease_id in range(first_id, self.queue.next_id)
            if (lease := self.queue.leases.get(lease_id))
            for offset in offsets_of(lease.base_offset, lease.bits)
        }
        self.lease_of.update(leased)
        return list(leased)

    async def drain(self, credit: int = 100_000) -> list[int]:
        """Runs updates until the scheduler asks for no more, and returns the offsets leased."""
        leased: list[int] = []
        for _ in range(100_000):
            leased += await self.update(credit - len(leased))
            if not self.has_more_work:
                return leased
        raise AssertionError("the scheduler never comes to rest")


def _selector(credit: Iterable[int]) -> ConsumerSelector:
    selector = ConsumerSelector()
    for number, records in enumerate(credit, 1):
        consumer = AttachedConsumer(
            pb.OpenConsumer(message_bytes_max=4_000_000, session_timeout_ms=5_000),
            pb.AttachPartition(),
            changed=lambda _: None,
            wake=lambda: None,
        )
        consumer.number, consumer.phase = number, SERVED
        consumer.allow(pb.Allow(records=records, bytes=1 << 30))
        selector.update(consumer)
    return selector


async def total_of(ready, queue):
    while not ready.sync_from_state(queue.scheduler.backlog, with_letters=False):  # noqa: ASYNC110
        await asyncio.sleep(0)  # This refills the budget.
    return ready.total


def a_row_for_each_expiry():
    """Returns a context in which a leader creates rows as it did before machine version 27."""
    return patch.object(Handover, "expiry_keys", lambda _self, times_ms, _now_ms: times_ms)
