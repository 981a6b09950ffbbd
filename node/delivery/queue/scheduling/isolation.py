"""Leases suspects, the records that may have killed their last consumer, to isolated consumers.

A suspect must be the only record that its consumer holds in any partition. The leader therefore
asks the serving node to reduce a consumer's window to one record. The node confirms once the
consumer has drained that far, and keeps the window until the leader ends the isolation.

Only a *pooled* consumer, whose node shares one window among the partitions, can confirm. Records
wait in rows; bit `delta` is the offset `base_offset + delta`.
"""

from __future__ import annotations

import sys
from heapq import nsmallest

from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue

PATIENCE_MS = 2_000  # the time that an isolated consumer first gets to take a suspect
STALL_MS_MAX = 300_000
_SEARCH_INTERVAL_MS = 250
# Other records go first in one update of this many, in case the queue has no other consumer.
_ORDINARY_EVERY = 8
_BEFORE_ATTACH = 0  # the time of isolation of a consumer that held a suspect when it attached


class SuspectIsolation:
    """Isolates up to half of a queue's consumers, and at least one, while suspects are ready.

    A consumer that takes no suspect in time gets its window back for a while, so that one stuck job
    starves neither the suspects nor the other records. The time allowed then doubles, until it is
    long enough for the queue's jobs. Idle consumers that volunteer are isolated in addition.

    A consumer that settles only full batches would hold its one suspect forever. If no suspect is
    leased for STALL_MS_MAX, the present ones are therefore treated as ordinary records.
    """

    def __init__(self, queue: Queue, consumers: ConsumerTable) -> None:
        self._queue = queue
        self._consumers = consumers
        # The isolated consumers, each with the time at which it was isolated or last got a suspect.
        self._isolated: dict[AttachedConsumer, int] = {}
        # Consumers that ran out of time are not chosen again before these times.
        self._exempt_until_ms: dict[AttachedConsumer, int] = {}
        self._patience_ms = PATIENCE_MS
        self._search_at_ms = 0  # the earliest time to choose further consumers
        self._has_suspects = False
        self._stalled_since_ms = 0  # No suspect has been leased since. 0 if not being timed.
        self._free: list[AttachedConsumer] = []  # These can take a suspect in this update.
        self._updates = 0  # the updates that had both suspects and free consumers
        self.waived_below = 0  # Rows with lower ids are leased without isolation.

    @property
    def is_active(self) -> bool:
        return self._has_suspects or bool(self._isolated)

    def waive(self) -> None:
        """Treats all suspects as ordinary records, for as long as this leader lasts."""
        self.waived_below = sys.maxsize

    def forget_stall(self) -> None:
        """Keeps a time in which nothing may be leased from causing a waiver."""
        self._stalled_since_ms = 0

    def attach(self, consumer: AttachedConsumer) -> None:
        """Keeps a returning consumer isolated if its session holds a suspect."""
        self._search_at_ms = 0
        if consumer.session.session_timeout_ms and self._holds_suspect(consumer):
            self._isolated[consumer] = _BEFORE_ATTACH
            consumer.begin_isolation()

    def begin_update(self, backlog: BacklogIndex, now_ms: int) -> bool:
        """Finds the isolated consumers. Returns whether suspects go before other records."""
        self._free = self._adjust_isolations(now_ms, backlog.suspects.records)
        if not backlog.suspects:
            self._updates = 0
        elif self._free:
            self._updates += 1
        return self._updates % _ORDINARY_EVERY != 0

    def lease(
        self,
        backlog: BacklogIndex,
        leases: LeaseBuilder,
        reader: BatchReader,
        groups: GroupKeys,
        now_ms: int,
    ) -> None:
        """Leases a suspect to each isolated consumer that is still free."""
        suspects = backlog.suspects
        for consumer in self._free:
            while suspects and not (consumer.credit.proposed_records or leases.is_full):
                row_id, bits, _ = suspects.next()
                row = self._queue.waiting[row_id]
                delta = first_bit(bits)
                if leases.capacity <= 0 or not backlog.expiry.confirm(row_id, row):
                    return
                if not backlog.oversized.has_exceeded(row_id, delta, consumer.limits):
                    stored = reader.find(row.base_offset + delta)
                    if groups.detect_in(stored):
                        return  # The queue has message groups, so the next update waives isolation.
                    if leases.lease_to(consumer, stored, row_id, row, 1 << delta):
                        suspects.take(row_id, 1 << delta)
                        self._note_lease(consumer, now_ms)
                        break
                    consumer.skip(row.base_offset + delta)
                # The record is too large for this consumer. Set it aside, and try the next suspect.
                backlog.oversized.add(row_id, delta, [consumer])
                suspects.put(row_id, row, bits ^ (1 << delta))

    def _adjust_isolations(self, now_ms: int, suspects: int) -> list[AttachedConsumer]:
        """Adapts to the number of ready suspects. Returns the consumers that can take one now."""
        if not (suspects or self.is_active):
            return []
        self._waive_if_stalled(now_ms)
        self._has_suspects = suspects > 0
        progressing = self._end_isolations(now_ms)
        volunteers = self._consumers.take_volunteers()
        if not (self.is_active and len(self._consumers)):
            self._stalled_since_ms = 0
        if not suspects:
            self._patience_ms = PATIENCE_MS
            self._search_at_ms = 0
            self._exempt_until_ms = {}
            return []
        for consumer in volunteers:
            if consumer.is_active and consumer not in self._isolated:
                self._isolated[consumer] = now_ms
                consumer.begin_isolation()
                progressing += 1
        wanted = min(suspects, max(1, len(self._consumers) // 2))
        missing = wanted - progressing
        if missing > 0 and now_ms >= self._search_at_ms:
            self._isolate(now_ms, missing)
        return self._free_consumers()

    def _waive_if_stalled(self, now_ms: int) -> None:
        if not self._stalled_since_ms:
            self._stalled_since_ms = now_ms
        elif now_ms - self._stalled_since_ms >= STALL_MS_MAX:
            self.waived_below = max(self.waived_below, self._queue.next_id)
            self._stalled_since_ms = 0

    def _free_consumers(self) -> list[AttachedConsumer]:
        # Unpooled consumers qualify whenever they hold nothing. A pull has a session of its own.
        held_by = self._queue.held_by
        ready = [
            consumer
            for consumer in self._consumers.unpooled()
            if not (held_by.get(consumer.number) or consumer.credit.proposed_records)
        ]
        ready += [consumer for consumer in self._isolated if consumer.is_pooled]
        return [consumer for consumer in ready if consumer.is_active and consumer.records_left > 0]

    def _note_lease(self, consumer: AttachedConsumer, now_ms: int) -> None:
        """Records that the consumer is being leased a suspect."""
        if not consumer.is_pooled:
            consumer.begin_isolation()  # it never confirms, and so receives nothing else
        self._isolated[consumer] = self._stalled_since_ms = now_ms

    def _end_isolations(self, now_ms: int) -> int:
        """Ends the isolation of consumers without a suspect, if they are not needed or have run out
        of time. Returns how many isolated consumers are still within their time."""
        progressing = 0
        patience_ms = self._patience_ms
        for consumer, since_ms in list(self._isolated.items()):
            is_overdue = now_ms - since_ms >= patience_ms
            is_needed = self._has_suspects and consumer.is_pooled
            has_left = self._consumers.get(consumer.session.session_id) is not consumer
            if has_left:
                del self._isolated[consumer]
                self._search_at_ms = 0
            elif self._holds_suspect(consumer) or (is_needed and not is_overdue):
                if not is_overdue:
                    progressing += 1
                consumer.await_suspect(is_needed)
            else:
                del self._isolated[consumer]
                consumer.end_isolation()
                if is_needed and since_ms != _BEFORE_ATTACH:  # It has run out of time.
                    self._exempt_until_ms[consumer] = now_ms + patience_ms // 2
                    self._patience_ms = 2 * patience_ms
        return progressing

    def _isolate(self, now_ms: int, count: int) -> None:
        self._search_at_ms = now_ms + _SEARCH_INTERVAL_MS
        exempt = self._exempt_until_ms
        held_by = self._queue.held_by

        def preference(consumer: AttachedConsumer) -> tuple[int, int, bool, str]:
            # The lowest is chosen: one that never ran out of time, has a high priority and is idle.
            # The session id makes the leaders of all partitions prefer the same consumers.
            is_busy = bool(held_by.get(consumer.number))
            return exempt.get(consumer, 0), -consumer.priority, is_busy, consumer.session.session_id

        candidates = (
            consumer
            for consumer in self._consumers
            if consumer.is_pooled and consumer.is_active and consumer not in self._isolated
            if exempt.get(consumer, 0) <= now_ms
        )
        for consumer in nsmallest(count, candidates, key=preference):
            self._isolated[consumer] = now_ms
            consumer.begin_isolation()

    def _holds_suspect(self, consumer: AttachedConsumer) -> bool:
        leases = self._queue.leases_of.get(consumer.number, ())
        if len(leases) != 1:
            return False
        lease_id = next(iter(leases))
        return lease_id >= self.waived_below and self._queue.leases[lease_id].history.is_suspect
