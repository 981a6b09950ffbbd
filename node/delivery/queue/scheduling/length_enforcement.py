"""Decides when a queue's length is known well enough to evict or to refuse records.

LengthLimit does the counting, but its count can lag. New records may not be classified yet, the
bodies of a deep backlog take time to measure, and the remote store may be down. A record that is
evicted by mistake is lost, so only what is certain to exceed the limit is evicted.

For example, a queue that drops its head has a maximum length of 10, and gets 15 records while a
consumer has credit for 2. Once they are classified, an update leases those 2 and evicts the next 3.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace
from itertools import starmap

from cluster.interfaces import CorruptEntry, CorruptRow
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.lease_ahead import ahead_records_max
from node.delivery.queue.scheduling.length_limit import LengthLimit, RequeueGrace
from node.delivery.queue.scheduling.plan import BackgroundFetch
from node.delivery.queue.scheduling.promised import PromisedRecords
from node.delivery.queue.scheduling.room import QueueRoom
from node.delivery.queue.scheduling.row_leasing import lease_ready
from node.log.produce.overflow import Overflow
from node.partition.commands import Append
from node.partition.queues.queue import Queue
from node.partition.queues.update import Eviction
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.tiering.errors import NotCached


class LengthEnforcer:
    """Applies the length limit of one queue to its updates and Appends."""

    def __init__(
        self, queue: Queue, reader: BatchReader, promised: PromisedRecords, fetch: BackgroundFetch
    ) -> None:
        self.requeue_grace = RequeueGrace()
        self._limit = LengthLimit(queue, reader)
        self._local_limit: LengthLimit | None = None  # It stands in while the remote store is down.
        self._promised = promised
        self._fetch = fetch

    def ready_records(self, backlog: BacklogIndex) -> int:
        return self._limit.ready_records(backlog)

    def may_evict_requeued(self, update: UpdateContext, requeued: int) -> bool:
        """Returns whether the queue may drop requeued records. A quorum queue spares them."""
        rules = update.settings.rules
        if rules is None or not rules.drops_head or update.settings.is_quorum:
            return False
        return self._limit.exceeds(update.backlog, rules, returning=requeued)

    def is_full_with_ahead(self, update: UpdateContext, rules: QueueRules) -> bool:
        """Returns whether the records that are leased ahead may hide that the queue is too long."""
        queue = update.queue
        ahead = min(queue.leased_records, len(queue.sessions) * ahead_records_max(update.settings))
        return self._limit.exceeds(update.backlog, rules, returning=ahead)

    def admit(
        self,
        append: Append,
        backlog: BacklogIndex,
        room: QueueRoom,
        settings: QueueSettings,
        consumers: ConsumerSelector,
        *,
        index: int,
    ) -> Overflow | bool:
        """Decides on an Append for a queue that rejects overflow. See `LengthLimit.admit`."""
        rules = settings.rules
        assert rules is not None
        try:
            is_measured = self._limit.sync_from_state(backlog, rules)
            if not (is_measured or self._limit.may_use_stored_size(rules)):
                return False
        except NotCached as miss:
            self._fetch.request(miss)
            is_measured = False
        if not is_measured:
            if not self._limit.fits_by_stored_size(append, rules):
                return False
            # Unlike no limit, this one still counts the append against those that follow it.
            settings = replace(settings, rules=replace(rules, length_bytes_max=sys.maxsize))
        return self._limit.admit(
            append, backlog, settings, consumers, index=index, can_classify=room.will_classify()
        )

    def enforce(self, update: UpdateContext, rules: QueueRules) -> bool:
        """Leases the records that must not be evicted, and then evicts what exceeds the length.
        Returns whether the update may lease further rows."""
        if self._limit.is_measuring(rules) and not self._continue_measuring(update, rules):
            rules = replace(rules, length_bytes_max=None)  # Delivery does not wait for the size.
        if not rules.drops_head:
            return True
        backlog = update.backlog
        is_current = backlog.is_current(backlog.now_ms)
        is_known = is_current and self._limit.sync_from_state(backlog, rules)
        if not is_known or self._limit.exceeds(backlog, rules):  # Only rows can be evicted.
            backlog.lookahead.require(update.machine.stable_offset)
        if not is_known:
            update.plan.mark_partial()
            return False
        self._lease_spared(update)
        if update.leases.is_full:
            return False
        if not self.requeue_grace.records:
            _evict(update, self._limit, rules, update.leases.taken)
        return True

    def _continue_measuring(self, update: UpdateContext, rules: QueueRules) -> bool:
        """Measures a deep backlog for one time slice. Returns whether its size is known."""
        try:
            is_measured = self._limit.sync_from_state(update.backlog, rules)
        except NotCached as miss:
            if miss.is_store_down and rules.drops_head:
                raise  # `enforce_without_store` takes over.
            self._fetch.request(miss)
            return False
        if not is_measured:
            update.plan.request_update()
        return is_measured

    def _lease_spared(self, update: UpdateContext) -> None:
        """Leases as many ready records as were promised or just requeued. Credit that came after
        the records, such as a pull's, must not save them from eviction."""
        leases = update.leases
        grace = self.requeue_grace
        capacity = leases.capacity
        set_aside = max(0, capacity - self._promised.count - grace.records)
        leases.capacity -= set_aside
        lease_ready(update)
        leases.capacity += set_aside
        if grace.records:
            grace.note_leased(capacity - leases.capacity)

    def enforce_without_store(self, update: UpdateContext) -> None:
        """Uses an update that a miss has left empty to evict what is certain to exceed the
        length."""
        rules = update.settings.rules
        backlog = update.backlog
        plan = update.plan
        if rules is None or not rules.drops_head:
            return
        if plan.sorted or plan.removes_records:
            plan.request_update()
            return
        if update.leases.count:
            return
        queue = update.queue
        machine = update.machine
        classifier = backlog.classifier
        length = self._local_limit or LengthLimit(queue, update.reader, is_local=True)
        self._local_limit = length
        with suppress(CorruptRow, CorruptEntry):  # An ordinary update finds any damage again.
            if not length.sync_from_state(backlog, rules):
                plan.request_update()
                return
            if not (backlog.is_current(backlog.now_ms) and length.exceeds(backlog, rules)):
                return
            is_classified = queue.cursor >= machine.stable_offset
            if is_classified or not rules.priority_max:  # Otherwise the head is not known yet.
                _evict(update, length, rules, [])
            if not (is_classified or plan.evicted) and update.room.can_classify():
                backlog.lookahead.require(machine.stable_offset)
                plan.sorted += classifier.classify_unread() or classifier.classify(update.now_ms)
                if plan.sorted:
                    plan.request_update()

    def end_outage(self) -> None:
        """Discards what `enforce_without_store` has measured."""
        self._local_limit = None


def _evict(
    update: UpdateContext, length: LengthLimit, rules: QueueRules, leased: list[Eviction]
) -> None:
    plan = update.plan
    leaving = [*leased, *starmap(Eviction, plan.late_acks.items())]
    records_max = update.room.dead_letters if update.settings.keeps_dead_letters else sys.maxsize
    can_classify = update.room.will_classify()
    evicted = length.evict(update.backlog, rules, leaving, records_max, can_classify=can_classify)
    plan.evicted = tuple(evicted)
    for eviction in evicted:
        plan.leased_rows[eviction.source] = None
    if evicted:
        plan.request_update()
