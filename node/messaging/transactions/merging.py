"""Merges the work of several clients' transactions into that of one.

Workers of one queue commit transactions of the same *shape*: each acknowledges records of that
queue, and appends to the same partitions. Most of a commit's cost does not depend on its number of
records, so the merged transaction costs the leaders and their followers about as much as one.

If the merged transaction commits, all of its members have. If it does not, each member is tried by
itself, so it must have left their leases alone. A partition prepares all inputs of a command or
none. The inputs are therefore limited to one queue's partition, and are written last.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator
from dataclasses import replace

from cluster.api import RandomSource
from node.base.records.batches import batch_of
from node.log.produce.group_appends import COPIES_MAX
from node.messaging.transactions.work import (
    BATCH_BYTES_MAX,
    BATCH_RECORDS_MAX,
    PlannedBatch,
    StepWork,
)
from node.partition.queues.update import QueueAcks
from node.store.metadata.topics.topic_settings import settings_of


def shape_of(work: StepWork) -> Hashable | None:
    """Returns a value that is equal for work that can be merged, or None if this cannot."""
    if work.transient or not 0 < len(work.partitions) <= COPIES_MAX:
        return None
    outputs = []
    inputs = []
    for group_id, part in work.partitions.items():
        if part.positions or len(part.batches) > 1:
            return None
        for batch in part.batches:
            if not batch.records:
                return None
            outputs.append((group_id, batch.partition_epoch, batch.is_keyed, batch.is_copy))
        for acks in part.acks:
            if acks.given_up or sum(acks.acknowledged[2::3]) > BATCH_RECORDS_MAX:
                return None
            inputs.append((group_id, acks.subscription_id, acks.failed_attempts_max))
    return (tuple(outputs), tuple(inputs)) if len(inputs) <= 1 else None


class MergedWork:
    """Collects `members`, which have one shape, as far as one entry and one batch can hold them."""

    def __init__(self, first: StepWork) -> None:
        self.members = [first]
        self._bytes = first.size
        self._records = _record_count(first)
        self._acknowledged = set(_acknowledged_offsets(first))

    def add(self, work: StepWork) -> bool:
        """Returns whether the work has become a member."""
        limits = (settings_of(batch.topic).limits.batch_bytes_max for batch in _batches(work))
        if self._bytes + work.size > min([BATCH_BYTES_MAX, *limits]):
            return False
        offsets = list(_acknowledged_offsets(work))
        records = self._records + _record_count(work)
        if max(records, len(self._acknowledged) + len(offsets)) > BATCH_RECORDS_MAX:
            return False
        # Of two transactions that acknowledge the same record, only one may commit.
        if not self._acknowledged.isdisjoint(offsets):
            return False
        self.members.append(work)
        self._bytes += work.size
        self._records = records
        self._acknowledged.update(offsets)
        return True

    def build(self, random: RandomSource) -> StepWork:
        """Returns the work of all members, whose records keep the members' order."""
        merged = StepWork(random)
        merged.has_inputs_last = True
        for group_id, first in self.members[0].partitions.items():
            parts = [member.partitions[group_id] for member in self.members]
            if first.batches:
                records = tuple(record for part in parts for record in part.batches[0].records)
                merged.add(first.batches[0]._replace(data=batch_of(records), records=records))
            if first.acks:
                merged.of(group_id).acks.append(_joined([part.acks[0] for part in parts]))
        return merged


def _joined(acks: list[QueueAcks]) -> QueueAcks:
    acknowledged = itertools.chain.from_iterable(one.acknowledged for one in acks)
    return replace(acks[0], acknowledged=tuple(acknowledged))


def _batches(work: StepWork) -> list[PlannedBatch]:
    return [batch for part in work.partitions.values() for batch in part.batches]


def _record_count(work: StepWork) -> int:
    """Returns the number of records in the largest batch."""
    return max([len(batch.records) for batch in _batches(work)], default=0)


def _acknowledged_offsets(work: StepWork) -> Iterator[int]:
    for part in work.partitions.values():
        for acks in part.acks:
            numbers = iter(acks.acknowledged)
            for _lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
                yield from range(first, first + count)
