"""Leases suspects one at a time to isolated consumers.

A *suspect* is a record that may have crashed its last consumer. A consumer is *isolated* while it
holds no other record in any partition, so that another crash harms nothing else.
leader/isolation.py arranges that.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue

_ORDINARY_EVERY = 8


class IsolatedConsumers(Protocol):
    """Provides consumers that hold no other record."""

    waived_below: int  # Rows with lower ids are leased without isolation.

    @property
    def is_active(self) -> bool:
        """Whether `update` has to be called from time to time."""

    def waive(self) -> None:
        """Treats all suspects as ordinary records from now on."""

    def update(self, now_ms: int, suspects: int) -> list[AttachedConsumer]:
        """Adapts to the number of ready suspects. Returns the consumers that can take one now."""

    def leased(self, consumer: AttachedConsumer, now_ms: int) -> None:
        """Records that the consumer is being leased a suspect."""


class SuspectPolicy:
    """Serves suspects first, except in every eighth turn, in case there is no other consumer."""

    def __init__(
        self, queue: Queue, reader: BatchReader, isolation: IsolatedConsumers, groups: GroupKeys
    ) -> None:
        self._groups = groups
        self._queue = queue
        self._reader = reader
        self._isolation = isolation
        self._consumers: list[AttachedConsumer] = []
        self._turns = 0

    def begin_turn(self, backlog: BacklogIndex, now_ms: int) -> bool:
        """Finds the isolated consumers. Returns whether suspects go before other records."""
        self._consumers = self._isolation.update(now_ms, backlog.suspects.records)
        self._turns = self._turns + bool(self._consumers) if backlog.suspects else 0
        return self._turns % _ORDINARY_EVERY != 0

    def lease(self, backlog: BacklogIndex, leases: LeaseBuilder, now_ms: int) -> Iterator[int]:
        """Leases a suspect to each isolated consumer that is still free. Yields their rows."""
        suspects = backlog.suspects
        for consumer in self._consumers:
            while suspects and not (consumer.proposed_records or leases.is_full):
                row_id, bits, _ = suspects.next()
                row, place = self._queue.waiting[row_id], first_bit(bits)
                if leases.capacity <= 0 or not backlog.expiry.eligible(row_id, row):
                    return
                if not backlog.oversized.has_exceeded(row_id, place, consumer.limits):
                    stored = self._reader.find(row.base_offset + place)
                    if self._groups.are_in(stored):
                        return  # The next turn waives isolation.
                    if leases.lease_to(consumer, stored, row_id, row, 1 << place):
                        suspects.take(row_id, 1 << place)
                        self._isolation.leased(consumer, now_ms)
                        yield row_id
                        break
                    consumer.skip(row.base_offset + place)
                backlog.oversized.add(row_id, place, [consumer])
                suspects.put(row_id, row, bits ^ 1 << place)
