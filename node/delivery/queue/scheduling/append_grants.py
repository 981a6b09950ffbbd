"""Leases new records in the Append that stores them, which saves their consumer a Raft round.

An Append is not applied yet when its leases are chosen, so they must not overtake anything. Suppose
that a consumer has credit for 3 records, the queue is empty, and two Appends of 2 records arrive.
The first leases both of its records, and the second leases one. The queue is then no longer *caught
up*, and later Appends lease nothing until an update has leased all earlier records.
"""

from __future__ import annotations

from node.base.records.compression import COMPRESSED, decompressed_bytes, is_sent_as_stored
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.capacity import LEASES_PER_TURN, LeaseCapacity
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls
from node.delivery.queue.scheduling.lease_builder import (
    LeaseBuilder,
    PendingAppends,
    ProposedAppend,
)
from node.delivery.queue.scheduling.lookahead import examines_records
from node.delivery.queue.scheduling.terms import LeaseTerms, priority_range, terms_of
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.new_records import waiting_consumer
from node.delivery.queue.targeting.targeting import Targeting
from node.partition.commands import Append
from node.partition.queues.queue import Queue


class AppendGrants:
    """Chooses the leases of each Append for one queue, and notes the Append in `pending`."""

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        groups: GroupKeys,
        targeting: Targeting,
        isolation: SuspectIsolation,
        capacity: LeaseCapacity,
        recalls: AheadRecalls,
        pending: PendingAppends,
    ) -> None:
        self._queue = queue
        self._reader = reader
        self._groups = groups
        self._targeting = targeting
        self._isolation = isolation
        self._capacity = capacity
        self._recalls = recalls
        self._pending = pending

    def grant(
        self, consumers: ConsumerSelector, append: Append, backlog: BacklogIndex, index: int
    ) -> list[int]:
        """Returns the leases for an Append at `index`, and adds their terms to it."""
        settings = self._groups.settings
        lowest, highest = priority_range(append.features, append.columns, settings)
        self._recalls.offered(highest)
        if examines_records(settings):
            self._pending.is_caught_up = False
            return []
        if self._targeting.is_in_use and self._targeting.needs_updates:
            self._pending.is_caught_up = False
            return self._grant_to_selector(consumers, append, highest, index)
        terms = terms_of(append, highest, settings, self._groups) if lowest == highest else None
        return self._grant_in_order(consumers, append, terms, backlog, index)

    def _grant_in_order(
        self,
        consumers: ConsumerSelector,
        append: Append,
        terms: LeaseTerms | None,
        backlog: BacklogIndex,
        index: int,
    ) -> list[int]:
        """Notes the Append as pending, and leases its records if no older ones wait."""
        appends = self._pending
        budget = self._reader.budget
        appends.prune(self._reader.store.machine.applied_index, index)
        size = len(append.batch)
        if not is_sent_as_stored(append.features, accepts_zstd=True):
            size = decompressed_bytes(append.batch)
        plain_size: int | None = size
        if append.features & COMPRESSED:
            plain_size = None if consumers.all_accept_zstd else decompressed_bytes(append.batch)
        proposed = ProposedAppend(index, append.record_count, size, terms, plain_size)
        grants: list[int] = []
        if appends.is_caught_up and not budget.is_exhausted and not backlog.has_work:
            settings = self._groups.settings
            leases = self._capacity.new_builder(consumers, settings, index, append.record_count)
            proposed.granted_records = proposed.lease(leases, 0, 0)
            proposed.granted_leases = leases.count
            grants = self._attach(leases, append)
        appends.add(proposed)
        return grants

    def _grant_to_selector(
        self, consumers: ConsumerSelector, append: Append, priority: int, index: int
    ) -> list[int]:
        """Leases a single record to a consumer with a selector, if no other competes for it."""
        has_rivals = consumers or consumers.priority_min or self._isolation.is_active
        machine = self._reader.store.machine
        is_restricted = self._capacity.allowance is not None or machine.redrives.departing
        if has_rivals or is_restricted or self._reader.budget.is_exhausted:
            return []
        if (consumer := waiting_consumer(self._targeting, append)) is None:
            return []
        settings = self._groups.settings
        terms = terms_of(append, priority, settings, self._groups)
        leases = self._capacity.new_builder(consumers, settings, index, 1)
        if terms is None or leases.capacity <= 0:
            return []
        leases.lease_range(consumer, 0, 1, len(append.batch), terms)
        return self._attach(leases, append)

    def _attach(self, leases: LeaseBuilder, append: Append) -> list[int]:
        """Returns the leases as `Append.grants`, and adds their terms to the Append."""
        grants: list[int] = []
        self._reader.budget.spend_ahead(leases.count / LEASES_PER_TURN)
        for session, lease_ms, _, first, count in zip(*[iter(leases.granted)] * 5, strict=True):
            grants += (self._queue.number, session, lease_ms, first, count)
        if leases.grant_terms:
            _, priority, expires_at_ms = leases.grant_terms[:3]  # All leases have these terms.
            append.grant_terms += (self._queue.number, priority, expires_at_ms)
        self._recalls.leased(leases.priority_min)
        return grants
