"""Chooses which records of a queue to lease to which consumers. Runs on the partition leader.

cursor ─► Classifier ─► waiting rows ─► delay, expiry, ─► tenant fairness, ─► LeaseBuilder
   │                                    key order, size   priority                 ▲
   └───────────────────── plain records, when no row is ready ─────────────────────┘

The *cursor* is the first offset that the queue has not examined. *Plain* records are leased
straight from there. The others are first *classified* into waiting rows, from which a later update
leases them. A waiting row holds records that share their priority, due time and tenant. Bit n of
its `bits` stands for the offset `base_offset + n`.

Delayed records are *promoted* to ordinary rows when they are due. *Suspects* may have crashed a
consumer, and are leased alone. *Reserves* receive leases ahead of their consumers' credit. All work
is done in time slices, and a plan that `is_partial` is continued by the next update.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, islice, starmap
from operator import itemgetter

from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from node.base.records.compression import COMPRESSED, decompressed_bytes, is_sent_as_stored
from node.base.work.budget import TURN_BYTES
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.batch_sizes import BatchSizes
from node.delivery.queue.scheduling.classification import (
    KEYED_RECORDS_MAX,
    examines_records,
    needs_classification,
)
from node.delivery.queue.scheduling.consumers import ConsumerSelector, Supply
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls, ahead_records_max
from node.delivery.queue.scheduling.lease_builder import (
    LeaseBuilder,
    PendingAppends,
    ProposedAppend,
)
from node.delivery.queue.scheduling.length_limit import LengthLimit, RequeueGrace
from node.delivery.queue.scheduling.requeues import RequeuedRow, Requeues, rows_at_head
from node.delivery.queue.scheduling.reserve import Reserve, count_acknowledged
from node.delivery.queue.scheduling.terms import LeaseTerms, priority_range, terms_of
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.new_records import waiting_consumer
from node.delivery.queue.targeting.targeting import Targeting
from node.log.produce.overflow import Overflow
from node.log.read.request import ReceiveLimits
from node.partition.commands import DEAD_LETTERS_MAX, QUEUE_ROWS_MAX, Append
from node.partition.offset_bits import first_bit, lowest, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting, within
from node.partition.queues.update import (
    Eviction,
    ExpiredPart,
    GrantsAhead,
    RecordGroup,
    Selection,
    Sorting,
)
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.tiering.errors import NotCached
from node.v1.consume_pb2 import Allow

_INHERITED_LEASES_SAMPLED = 32
_LEASES_PER_TURN = 160  # One iteration of the event loop can apply and send this many.
# Leasing waits this long for the search of an offloaded backlog, which may hold urgent records.
_PRIORITIES_WAIT_MS = 1_000
# With strict priorities, a new leader searches all unclassified records before it delivers one.
UNCLASSIFIED_RECORDS_MAX = 16_384

_Reserves = deque[tuple[Reserve, AttachedConsumer]]  # those that an update may still fill


@dataclass(slots=True)
class UpdatePlan:
    """Holds the scheduler's part of a QueueUpdate, and what remains after it."""

    granted: tuple[int, ...] = ()
    grant_terms: tuple[int, ...] = ()
    selected: tuple[Selection, ...] = ()
    ahead: GrantsAhead | None = None
    sorted: list[Sorting] = field(default_factory=list)
    dropped: tuple[int, ...] = ()
    dropped_parts: tuple[ExpiredPart, ...] = ()
    evicted: tuple[Eviction, ...] = ()
    late_acks: Mapping[int, int] = field(default_factory=dict)  # bits that leave waiting rows
    leased_rows: dict[int, None] = field(default_factory=dict)
    leases_requeued: bool = False  # it leases all records again that its entry requeues
    granted_before: int = 0  # the selector's count of granted records when the update began
    capacity: int = 0  # how many more records the queue may have on lease
    lacks_allowance: bool = False  # it has leased all that a pause or a rate limit allowed
    plain_records: int = 0  # left at the cursor and in no need of classification
    is_partial: bool = False  # the next update may find more records to lease
    has_more_work: bool = False  # another update must follow, even if this one proposes nothing
    damage: StorageError | None = None  # cut the update short; the other fields are still valid
    miss: NotCached | None = None  # cut the update short, until the offloaded records are fetched

    @property
    def removes_records(self) -> bool:
        return bool(self.dropped or self.evicted)

    def stop_at(self, damage: StorageError) -> None:
        self.damage = damage
        self.is_partial = False
        self.has_more_work = False


class _PriorityWait:
    """Bounds how long leasing waits for urgent records to be found. 0 means that it does not."""

    ends_ms = 0  # The search of an offloaded backlog may take until this wall time.
    end_offset = 0  # With strict priorities, the records below it are classified first.

    def keep_waiting(self, now_ms: int) -> bool:
        """Begins the wait for offloaded priorities if necessary. Returns False once it is over."""
        self.ends_ms = self.ends_ms or now_ms + _PRIORITIES_WAIT_MS
        return now_ms < self.ends_ms


class LeaseScheduler:
    """Plans the updates of one queue.

    The leader calls `schedule`, proposes the plan and calls `update_ended`, whether or not the plan
    was applied. The scheduler then reads the outcome from the state machine. `supply` describes
    what further credit could have leased in the last update. MessageGroups explains `is_owner`.

    The leader fetches a plan's `miss`, and also `wanted`, for which leasing does not wait.
    """

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        settings: QueueSettings,
        isolation: SuspectIsolation,
        is_owner: Callable[[int], bool] = lambda _session: True,
    ) -> None:
        self.plan = UpdatePlan()  # of the latest update
        self.supply = Supply()
        self.is_classifying_all = False  # until the cursor has reached the end
        self.is_held = False  # nothing is leased until older partitions are finished
        self.allowance: int | None = None  # the records that the next entry may lease, if limited
        self.is_closed = False  # consumers are to see an empty queue; see leader/gate.py
        self.wanted: NotCached | None = None
        self.sizes = BatchSizes(reader)
        self._wait = _PriorityWait()
        self._length = LengthLimit(queue, reader)
        # In a queue with rules: unleased records for which a consumer had credit when they arrived.
        self._promised = 0
        self.requeue_grace = RequeueGrace()
        self._queue = queue
        self._reader = reader
        self._store = reader.store
        self.isolation = isolation
        self.groups = GroupKeys(reader, settings)
        self.recalls = AheadRecalls()
        self._find_inherited_groups()
        if settings.message_groups or self.groups.are_seen:
            isolation.waive()  # A suspect must stay with its group.
        self._epoch = self._current_epoch()
        # A seek replaces it.
        self.backlog = BacklogIndex(queue, reader, self.groups, isolation.waived_below)
        self.targeting = Targeting(queue, reader, self.backlog, self.groups, is_owner=is_owner)
        self._appends = PendingAppends()

    @property
    def is_caught_up(self) -> bool:
        """Whether applied or proposed entries lease all due records, and isolation is inactive."""
        is_at_end = self._queue.cursor == self._store.machine.next_offset
        if not (self._appends.is_caught_up and is_at_end) or self.targeting.needs_updates:
            return False
        backlog = self.backlog
        return not (backlog.has_work or backlog.expiry.expired_rows or self.isolation.is_active)

    @property
    def has_records(self) -> bool:
        """Whether an update with credit might lease something."""
        backlog = self.backlog
        return bool(
            backlog.ready
            or backlog.suspects
            or backlog.oversized
            or backlog.has_work
            or self.plan.is_partial
            or self.plan.plain_records
            or (self._queue.cursor < self._store.machine.stable_offset and self._can_classify())
        )

    @property
    def ready_suspects(self) -> int:
        """How many suspects wait only for an isolated consumer. `supply` leaves them out."""
        return max(0, min(self.backlog.suspects.records, self.plan.capacity))

    @property
    def ready_records(self) -> int:
        """The length of the queue, which is exact once new records are classified."""
        return self._length.ready_records(self.backlog)

    def has_oversized_for(self, limits: ReceiveLimits) -> bool:
        """Returns whether a record that was too large for others may fit these limits."""
        return self.plan.capacity > 0 and self.backlog.oversized.has_any_for(limits)

    def classify_all(self) -> None:
        """Makes the next updates classify all new records, even if no consumer has credit."""
        self.is_classifying_all = True

    def hold(self, *, groups: bool, records: bool) -> None:
        """Sets whether new message groups, and all records, wait for the older partitions."""
        self.groups.are_held = groups
        self.is_held = records

    def take_wanted(self) -> NotCached | None:
        """Returns the offloaded records that it has had to do without since the last call."""
        wanted, self.wanted = self.wanted, None
        return wanted

    def reoffer_oversized(self) -> None:
        self.backlog.oversized.clear()
        if self.backlog.groups is not None:
            self.backlog.groups.reoffer_oversized()

    def schedule(
        self,
        consumers: ConsumerSelector,
        now_ms: int,
        settings: QueueSettings,
        *,
        index: int,
        settled: Sequence[int] = (),
        late_acks: Mapping[int, int] | None = None,
        is_reclaiming: bool = False,
        returning: Iterable[int] = (),
        reserves: Sequence[tuple[Reserve, AttachedConsumer]] = (),
        requeues: Requeues | None = None,
    ) -> UpdatePlan:
        """Plans the entry at `index`, which also carries the acknowledgements in `settled`.

        `late_acks` has the bits that these take from waiting rows. An entry that `is_reclaiming`
        records leases none, because the policies have yet to see its effect. `reserves` get what
        the consumers' credit leaves. The entry may requeue the records of `returning` leases.
        """
        backlog = self._current_backlog(settings)
        targeting = self.targeting
        leases: LeaseBuilder | None = None
        plan = self._begin_update(consumers, late_acks or {}, index)
        try:
            is_synced = backlog.sync_from_state(
                now_ms, settled, can_promote=self._can_promote(), returning=returning
            )
            if self._store.machine.redrives.departing and self._is_held_by_move():
                self.supply = Supply()
                return plan  # The end of the transfer causes the next update.
            if backlog.suspects and targeting.is_selecting:
                self.isolation.waive()  # The isolated consumers might not select them.
                plan.is_partial = True
            elif is_synced and not is_reclaiming and self._review_ttl(now_ms):
                plan.is_partial = True
            elif is_synced and not is_reclaiming:
                leases = self._prepare_leasing(consumers, settings, index)
                self._free_capacity(leases, settings, settled)
                self._fill_plan(leases, now_ms, settings, deque(reserves), requeues)
            plan.is_partial |= bool(plan.sorted) or backlog.has_work or is_reclaiming
            plan.is_partial |= self.groups.are_seen and backlog.groups is None
            if self._queue.waiting:
                self._continue_expiry()
            plan.has_more_work |= plan.is_partial
        except NotCached as miss:
            self._stop_at_miss(miss, leases, settings, now_ms)
        except (CorruptRow, CorruptEntry) as error:
            plan.stop_at(error)
        if leases is not None:
            self._add_leases(leases, settings)
        if targeting.is_in_use:
            has_capacity = plan.damage is None and (leases is None or plan.capacity > 0)
            targeting.end_update(is_partial=plan.is_partial, has_capacity=has_capacity)
        self.is_classifying_all &= plan.is_partial
        self.supply = self._supply(settings)
        return plan

    def _is_held_by_move(self) -> bool:
        return self._store.machine.redrives.holds(self._queue.subscription_id)

    def _begin_update(
        self, consumers: ConsumerSelector, late_acks: Mapping[int, int], index: int
    ) -> UpdatePlan:
        self.targeting.begin_update()
        if self.plan.miss is None:
            self._length.local = None
        plan = self.plan = UpdatePlan(late_acks=late_acks, leased_rows=dict.fromkeys(late_acks))
        self._appends.prune(self._store.machine.applied_index, index)
        self._appends.is_caught_up = False
        self.backlog.oversized.offer(consumers)
        plan.granted_before = consumers.granted_records
        if self._promised:
            self._promised = consumers.credit_up_to(self._promised)
        if self.groups.has_unread_leases:
            self._find_inherited_groups()
        return plan

    def _renew_for(
        self, requeues: Requeues, consumers: ConsumerSelector, index: int
    ) -> Sequence[RequeuedRow]:
        """Returns the requeued rows if this entry may lease them, and then renews their credit.
        Otherwise that credit would go to later records."""
        queue = self._queue
        settings = self.groups.settings
        if self.targeting.is_in_use or self.groups.are_seen or self.isolation.is_active:
            return ()
        if self.backlog.suspects or self._may_evict(sum(requeues.returned[2::5]), settings):
            return ()
        first_row_id = queue.next_id + self._appends.leases
        rows = rows_at_head(requeues.returned, first_row_id, queue, self.backlog, settings)
        counted: dict[int, int] = {}
        for consumer, ended in requeues.renewals if rows else ():
            if records := count_acknowledged(queue.leases, consumer.number, ended, counted):
                consumers.renew(consumer, index, records)
        return rows

    def _may_evict(self, requeued: int, settings: QueueSettings) -> bool:
        """Returns whether the queue may drop requeued records. A quorum queue spares them."""
        rules = settings.rules
        if rules is None or not rules.drops_head or settings.is_quorum:
            return False
        return self._length.exceeds(self.backlog, rules, returning=requeued)

    def _lease_requeued(self, leases: LeaseBuilder, requeues: Requeues) -> None:
        if not (requeued := self._renew_for(requeues, leases.consumers, leases.index)):
            return
        leases.add_available(sum(row.bits.bit_count() for _, row in requeued))
        for row_id, row in requeued:
            if leases.lease_requeued(self._reader.find(row.base_offset), row_id, row):
                return
        self.plan.leases_requeued = True

    def _stop_at_miss(
        self, miss: NotCached, leases: LeaseBuilder | None, settings: QueueSettings, now_ms: int
    ) -> None:
        self.plan.miss = miss
        self.plan.is_partial = True
        self.plan.has_more_work = False
        if miss.is_store_down and leases is not None:
            self._enforce_without_store(settings, leases, now_ms)

    def _prepare_leasing(
        self, consumers: ConsumerSelector, settings: QueueSettings, index: int
    ) -> LeaseBuilder:
        """Withholds the records of late acknowledgements, runs the selectors' scans, and returns
        the update's builder."""
        for row_id, bits in self.plan.late_acks.items():
            self.backlog.withhold(row_id, bits)
        due_retries = 0 if settings.rules is None else self.backlog.delay.take_newly_due()
        if due_retries:
            self._promised = consumers.credit_up_to(self._promised + due_retries)
        if self.targeting.is_selecting:
            self.targeting.search()
        queue = self._queue
        machine = self._store.machine
        available = machine.stable_offset - queue.cursor + self._appends.records
        if machine.compacted:
            available -= machine.compacted.count(queue.cursor, machine.stable_offset)
        if self.targeting.needs_updates:
            available += queue.waiting_records
        else:
            available += self.backlog.ready.records
        leases = self._lease_builder(consumers, index, available)
        leases.leased_rows = self.plan.leased_rows  # Later steps of the update read them.
        return leases

    def _review_ttl(self, now_ms: int) -> bool:
        """Applies a changed TTL. Returns whether that takes this update, which then leases
        nothing."""
        review = self.backlog.ttl_review
        if not review:
            return False
        if self.backlog.is_indexing_keys:
            return False
        self.plan.has_more_work = True
        is_reviewing = review.claim_update()
        if is_reviewing:
            self.plan.sorted += review.next_sortings(now_ms)
        return is_reviewing

    def _find_inherited_groups(self) -> None:
        """Lets the consumers of an earlier leader keep their groups, even if none is waiting."""
        self.groups.has_unread_leases = False
        try:
            for lease in islice(self._queue.leases.values(), _INHERITED_LEASES_SAMPLED):
                self.groups.detect_in(self._reader.find(lease.base_offset + first_bit(lease.bits)))
        except NotCached as miss:
            self.wanted = miss
            self.groups.has_unread_leases = not self.groups.are_seen
        except StorageError:
            pass  # An update finds the damage when it needs the record.

    def _add_leases(self, leases: LeaseBuilder, settings: QueueSettings) -> None:
        """Copies the leases into the plan, and charges the work budget for sending them."""
        plan = self.plan
        plan.granted = tuple(leases.granted)
        plan.selected = tuple(leases.selected)
        plan.grant_terms = tuple(leases.grant_terms)
        plan.capacity = 0 if self.is_closed else leases.capacity + leases.withheld
        plan.lacks_allowance = leases.withheld > 0 and leases.capacity <= 0
        self.recalls.leased(leases.priority_min)
        leased = leases.consumers.granted_records - plan.granted_before
        self._promised = max(0, self._promised - leased)
        if settings.rules is not None:  # A delayed record arrives when it becomes due.
            promoted = (
                group for sorting in plan.sorted if sorting.source for group in sorting.groups
            )
            self._promised += sum(group.bits.bit_count() for group in promoted)
        share = leases.count / _LEASES_PER_TURN + self.sizes.read_bytes / TURN_BYTES
        self._reader.budget.spend_ahead(share)

    def update_ended(self) -> None:
        """Marks the rows that the plan may have changed, so that the backlog reads them again."""
        plan = self.plan
        mark_changed = self.backlog.mark_changed
        for row_id in (*plan.leased_rows, *plan.dropped):
            mark_changed(row_id)
        for sorting in plan.sorted:
            for row_id in filter(
                None, (sorting.source, *(group.joins for group in sorting.groups))
            ):
                mark_changed(row_id)

    def admit(
        self, consumers: ConsumerSelector, append: Append, settings: QueueSettings, *, index: int
    ) -> Overflow | bool:
        """Decides on an Append for a queue that rejects overflow. See `LengthLimit.admit`."""
        rules = settings.rules
        assert rules is not None
        backlog = self._current_backlog(settings)
        try:
            is_measured = self._length.sync_from_state(backlog, rules)
            if not (is_measured or self._length.may_use_stored_size(rules)):
                return False
        except NotCached as miss:
            self.wanted = miss
            is_measured = False
        if not is_measured:
            if not self._length.fits_by_stored_size(append, rules):
                return False
            # Unlike no limit, this one still counts the append against those that follow it.
            settings = replace(settings, rules=replace(rules, length_bytes_max=sys.maxsize))
        return self._length.admit(
            append, backlog, settings, consumers, index=index, can_classify=self._will_classify()
        )

    def grant_appended(
        self, consumers: ConsumerSelector, append: Append, settings: QueueSettings, *, index: int
    ) -> list[int]:
        """Returns the leases to attach to an Append that is about to be proposed at `index`, and
        adds their terms to it."""
        self.groups.settings = settings
        grants: list[int] = []
        lowest, highest = priority_range(append.features, append.columns, settings)
        self.recalls.offered(highest)
        if examines_records(settings):
            self._appends.is_caught_up = False
        elif self.targeting.needs_updates:
            self._appends.is_caught_up = False
            grants = self._grant_selected(consumers, append, highest, index)
        else:
            terms = self._terms_of(append, highest, settings) if lowest == highest else None
            grants = self._grant(consumers, append, terms, index)
        granted_records = sum(grants[4::5])  # The count is the last of a grant's five numbers.
        waiting = append.record_count - granted_records
        may_promise = settings.rules is not None and (waiting or self._promised)
        if may_promise and needs_classification(append.features, settings):
            self._promised = consumers.credit_up_to(self._promised + waiting)
        return grants

    def _terms_of(
        self, append: Append, priority: int, settings: QueueSettings
    ) -> LeaseTerms | None:
        """Returns None unless the records may be leased before the Append is applied."""
        if append.transaction is not None or self.groups.may_be_in(append):
            return None
        return terms_of(append, priority, settings)

    def _grant(
        self, consumers: ConsumerSelector, append: Append, terms: LeaseTerms | None, index: int
    ) -> list[int]:
        """Notes the Append as pending, and leases its records if no older ones wait."""
        appends = self._appends
        budget = self._reader.budget
        appends.prune(self._store.machine.applied_index, index)
        size = len(append.batch)
        if not is_sent_as_stored(append.features, accepts_zstd=True):
            size = decompressed_bytes(append.batch)
        plain_size: int | None = size
        if append.features & COMPRESSED:
            plain_size = None if consumers.all_accept_zstd else decompressed_bytes(append.batch)
        proposed = ProposedAppend(index, append.record_count, size, terms, plain_size)
        grants: list[int] = []
        if appends.is_caught_up and not budget.is_exhausted and not self.backlog.has_work:
            leases = self._lease_builder(consumers, index, append.record_count)
            if self.allowance is not None:
                leases.restrict(self.allowance)
            proposed.granted_records = proposed.lease(leases, 0, 0)
            proposed.granted_leases = leases.count
            grants = self._attach(leases, append)
        appends.add(proposed)
        return grants

    def _grant_selected(
        self, consumers: ConsumerSelector, append: Append, priority: int, index: int
    ) -> list[int]:
        """Leases a single record to a consumer with a selector, if no other competes for it."""
        has_rivals = consumers or consumers.priority_min or self.isolation.is_active
        is_restricted = self.allowance is not None or self._store.machine.redrives.departing
        if has_rivals or is_restricted or self._reader.budget.is_exhausted:
            return []
        if (consumer := waiting_consumer(self.targeting, append)) is None:
            return []
        terms = self._terms_of(append, priority, self.groups.settings)
        leases = self._lease_builder(consumers, index, 1)
        if terms is None or leases.capacity <= 0:
            return []
        leases.lease_range(consumer, 0, 1, len(append.batch), terms)
        return self._attach(leases, append)

    def _attach(self, leases: LeaseBuilder, append: Append) -> list[int]:
        """Returns the leases as `Append.grants`, and adds their terms to the Append."""
        grants: list[int] = []
        self._reader.budget.spend_ahead(leases.count / _LEASES_PER_TURN)
        for session, lease_ms, _, first, count in zip(*[iter(leases.granted)] * 5, strict=True):
            grants += (self._queue.number, session, lease_ms, first, count)
        if leases.grant_terms:
            _, priority, expires_at_ms = leases.grant_terms[:3]  # All leases have these terms.
            append.grant_terms += (self._queue.number, priority, expires_at_ms)
        self.recalls.leased(leases.priority_min)
        return grants

    def _current_backlog(self, settings: QueueSettings) -> BacklogIndex:
        """Starts a new index after a seek, a new machine version, a waiver of isolation or the
        first message group."""
        groups = self.groups
        groups.settings = settings
        if groups.are_seen and self.backlog.groups is None:
            self.isolation.waive()
            self.recalls.request()
        epoch = self._current_epoch()
        waived_below = self.isolation.waived_below
        if epoch != self._epoch or not self.backlog.follow_waiver(waived_below):
            outdated = self.backlog
            self._epoch = epoch
            self.backlog = BacklogIndex(self._queue, self._reader, groups, waived_below)
            self.targeting.follow(self.backlog)
            outdated.classifier.close()
        self.backlog.configure(settings)
        return self.backlog

    def _current_epoch(self) -> tuple[int, ...]:
        version = self._store.machine.machine_version
        return self._queue.seeks, version, self.groups.are_seen

    def _lease_builder(
        self, consumers: ConsumerSelector, index: int, available: int
    ) -> LeaseBuilder:
        settings = self.groups.settings
        self.sizes.read_bytes = 0
        leased = self._queue.leased_records + consumers.proposed_records
        is_paused = self._queue.is_backpressured or self.is_held
        capacity = 0 if is_paused else settings.leased_records_max - leased
        return LeaseBuilder(consumers, self.sizes, settings, index, capacity, available)

    def _free_capacity(
        self, leases: LeaseBuilder, settings: QueueSettings, settled: Sequence[int]
    ) -> None:
        """Lets a queue near its limit lease records in place of those that the update settles."""
        queue = self._queue
        leaving = dict[int, int]()
        is_paused = queue.is_backpressured or self.is_held
        if settled and 2 * leases.capacity < settings.leased_records_max and not is_paused:
            for lease_id, first, count in zip(*[iter(settled)] * 3, strict=True):
                # Only a range that its lease holds completely is certain to be settled.
                lease = queue.leases.get(lease_id)
                bits = within(lease, first, count) if lease else 0
                if bits.bit_count() == count:
                    leaving[lease_id] = leaving.get(lease_id, 0) | bits
            leases.capacity += sum(bits.bit_count() for bits in leaving.values())

    def _fill_plan(
        self,
        leases: LeaseBuilder,
        now_ms: int,
        settings: QueueSettings,
        reserves: _Reserves,
        requeues: Requeues | None,
    ) -> None:
        """Plans the steps of an update, in this order: requeues, expired rows, the length limit,
        ready rows, promotions, the records at the cursor, and those of Appends in flight. Suspects
        come before or after the other records."""
        queue = self._queue
        backlog = self.backlog
        plan = self.plan
        end = self._store.machine.stable_offset
        if self.allowance is not None:
            leases.restrict(self.allowance)
        if requeues is not None:
            self._lease_requeued(leases, requeues)
        if queue.waiting:
            self._drop_expired(settings)
        if self.is_closed:
            self.isolation.forget_stall()
        # A single active consumer expects its predecessor's records before newer ones.
        if self.isolation.begin_update(backlog, now_ms) or settings.single_active_consumer:
            self.isolation.lease(backlog, leases, self._reader, self.groups, now_ms)
        is_scanned = self._review_priorities(now_ms, is_used=bool(queue.sessions or leases.is_open))
        may_lease = self._enforce(settings, leases, is_scanned=is_scanned)
        if may_lease and not (leases.is_open and self._hold_for_priorities(now_ms, is_scanned)):
            self._lease_ready(leases)
            if reserves and self._may_reserve(leases):
                self._reserve_ready(leases, reserves)
        self._promote(now_ms)
        position = queue.cursor
        if position < end:
            # Even an unused queue must find the records that were redriven to another one.
            needs_scan = (
                queue.sessions or position < self._store.machine.redrives.last_returned.stop
            )
            plan.has_more_work |= not (is_scanned or self.wanted) and bool(needs_scan)
            position = self._advance_cursor(leases, now_ms, settings)
            if reserves and plan.plain_records and not backlog.ready and self._may_reserve(leases):
                position = self._reserve_new(leases, reserves, position)
        self.isolation.lease(backlog, leases, self._reader, self.groups, now_ms)
        plan.has_more_work |= leases.is_full or bool(plan.dropped)
        is_drained = not (backlog.ready or backlog.suspects or plan.sorted or backlog.key_order)
        is_drained &= not self.targeting.needs_updates
        is_at_end = position == self._store.machine.next_offset  # No transaction is in the way.
        if is_at_end and is_drained and queue.row_count < QUEUE_ROWS_MAX:
            plan.ahead = self._appends.lease_ahead(leases, queue.cursor, end)

    def _review_priorities(self, now_ms: int, *, is_used: bool) -> bool:
        """Has the plain records classified if they must overtake rows, which otherwise go first.
        Returns whether the whole backlog has been scanned."""
        classifier = self.backlog.classifier
        end = self._store.machine.stable_offset
        priorities = self.backlog.ready.records_by_priority
        if priorities:
            self.recalls.offered(max(priorities))
        if self._queue.cursor >= end:
            return True
        is_scanned = self._scan_ahead(now_ms, is_used=is_used or self.is_classifying_all)
        if self.is_classifying_all:
            classifier.require_all_but_plain()
        if priority := classifier.plain_priority:
            self.recalls.offered(priority)
            if self.targeting.needs_updates or priority > min(priorities, default=priority):
                classifier.require(end)
        return is_scanned

    def _scan_ahead(self, now_ms: int, *, is_used: bool) -> bool:
        try:
            return self.backlog.classifier.scan_ahead()
        except NotCached as miss:
            if is_used:
                if self._wait.keep_waiting(now_ms):
                    raise
                self.wanted = miss
            return False

    def _hold_for_priorities(self, now_ms: int, is_scanned: bool) -> bool:
        """Returns whether leasing waits for the classification of an offloaded backlog, which ends
        at every miss. Urgent records would otherwise be overtaken even in a short one."""
        if self._queue.done_below >= self._store.machine.local_offset:
            self._wait.ends_ms = 0
        elif self.backlog.classifier.has_priorities_ahead:
            return self._can_classify() and self._wait.keep_waiting(now_ms)
        elif is_scanned:
            self._wait.ends_ms = 0
        return False

    def _drop_expired(self, settings: QueueSettings) -> None:
        waiting = self._queue.waiting
        if parts := self.backlog.expiry.parts_to_drop(self._droppable_records(settings)):
            self.plan.dropped = tuple(part.source for part in parts)
            self.plan.dropped_parts = tuple(
                part for part in parts if part.bits != waiting[part.source].bits
            )

    def _continue_expiry(self) -> None:
        """Asks for the update, the fetch or the repair that the search for expired records
        needs."""
        expiry = self.backlog.expiry
        self.plan.is_partial |= expiry.is_behind
        if expiry.unreadable:
            error = next(iter(expiry.unreadable.values()))
            if not isinstance(error, NotCached):
                raise error
            self.wanted = error

    def _enforce(self, settings: QueueSettings, leases: LeaseBuilder, *, is_scanned: bool) -> bool:
        """Evicts what exceeds the queue's length. Returns whether rows may be leased."""
        if (rules := settings.rules) is None:
            return True
        backlog = self.backlog
        plan = self.plan
        is_head_needed = leases.is_open or rules.drops_head or self.targeting.needs_updates
        if rules.has_length_limit and self._is_full_with_ahead(settings, rules):
            self.recalls.request()
        # Most quorum queues never see a priority, and must not wait for a scan of their backlog.
        has_priorities = rules.priority_max or (
            settings.high_priority_from and backlog.classifier.has_priorities_ahead
        )
        if has_priorities and self._hold_for_classification(is_head_needed, is_scanned):
            return False
        if self._measure_in_background(rules):
            rules = replace(rules, length_bytes_max=None)
            settings = replace(settings, rules=rules)
        if not rules.drops_head:
            return True
        is_known = backlog.is_current(backlog.now_ms)
        is_known = is_known and self._length.sync_from_state(backlog, rules)
        if not is_known or self._length.exceeds(backlog, rules):  # Only rows can be evicted.
            backlog.classifier.require(self._store.machine.stable_offset)
        if not is_known:
            plan.is_partial = True
            return False
        # Credit that came after the records, such as a pull's, must not save them from eviction.
        capacity = leases.capacity
        grace = self.requeue_grace
        reserved = max(0, capacity - self._promised - grace.records)
        leases.capacity -= reserved
        self._lease_ready(leases)
        leases.capacity += reserved
        if grace.records:
            grace.note_leased(capacity - leases.capacity)
        if leases.is_full:
            return False
        if not grace.records:
            self._evict(self._length, settings, leases.taken)
        return True

    def _is_full_with_ahead(self, settings: QueueSettings, rules: QueueRules) -> bool:
        """Returns whether the records that are leased ahead may hide that the queue is too long."""
        queue = self._queue
        ahead = min(queue.leased_records, len(queue.sessions) * ahead_records_max(settings))
        return self._length.exceeds(self.backlog, rules, returning=ahead)

    def _measure_in_background(self, rules: QueueRules) -> bool:
        """Continues to measure a deep backlog. Returns whether its size is still unknown, so that
        this update delivers without applying the limit in bytes."""
        if not self._length.is_measuring(rules):
            return False
        try:
            is_measured = self._length.sync_from_state(self.backlog, rules)
        except NotCached as miss:
            if miss.is_store_down and rules.drops_head:
                raise  # `_enforce_without_store` takes over.
            self.wanted = miss
            return True
        self.plan.has_more_work |= not is_measured
        return not is_measured

    def _enforce_without_store(
        self, settings: QueueSettings, leases: LeaseBuilder, now_ms: int
    ) -> None:
        """Uses an update that a miss has left empty to evict what is certain to exceed the
        length."""
        rules = settings.rules
        backlog = self.backlog
        plan = self.plan
        if rules is None or not rules.drops_head:
            return
        if leases.count or plan.sorted or plan.removes_records:
            plan.has_more_work = bool(plan.sorted or plan.removes_records)
            return
        queue = self._queue
        machine = self._store.machine
        classifier = backlog.classifier
        length = self._length.local or LengthLimit(queue, self._reader, is_local=True)
        self._length.local = length
        with suppress(CorruptRow, CorruptEntry):  # An ordinary update finds any damage again.
            if not length.sync_from_state(backlog, rules):
                plan.has_more_work = True
                return
            if not (backlog.is_current(backlog.now_ms) and length.exceeds(backlog, rules)):
                return
            is_classified = queue.cursor >= machine.stable_offset
            if is_classified or not rules.priority_max:  # Otherwise the head is not known yet.
                self._evict(length, settings, [])
            if not (is_classified or plan.evicted) and self._can_classify():
                classifier.require(machine.stable_offset)
                plan.sorted += classifier.classify_unread(now_ms) or classifier.classify(now_ms)
                plan.has_more_work = bool(plan.sorted)

    def _evict(self, length: LengthLimit, settings: QueueSettings, leased: list[Eviction]) -> None:
        queue = self._queue
        backlog = self.backlog
        plan = self.plan
        rules = settings.rules
        assert rules is not None
        leaving = [*leased, *starmap(Eviction, plan.late_acks.items())]
        room = sys.maxsize
        if settings.keeps_dead_letters:
            room = DEAD_LETTERS_MAX - queue.moving_letters
        plan.evicted = tuple(
            length.evict(backlog, rules, leaving, room, can_classify=self._will_classify())
        )
        plan.leased_rows.update((eviction.source, None) for eviction in plan.evicted)
        plan.has_more_work |= bool(plan.evicted)

    def _hold_for_classification(self, is_head_needed: bool, is_scanned: bool) -> bool:
        """Returns whether a more urgent record may be among those that are not classified yet.

        Records that arrive during the wait do not prolong it, or a busy queue would never deliver.
        """
        cursor = self._queue.cursor
        classifier = self.backlog.classifier
        end = self._store.machine.stable_offset
        if end - cursor > UNCLASSIFIED_RECORDS_MAX:
            classifier.require(end)
        may_differ = not is_scanned or classifier.is_needed_at(cursor)
        if is_head_needed and may_differ and not self._wait.end_offset:
            self._wait.end_offset = end
        classifier.require(self._wait.end_offset)
        if not is_head_needed or cursor >= self._wait.end_offset or not self._can_classify():
            self._wait.end_offset = 0
        return self._wait.end_offset > 0

    def _droppable_records(self, settings: QueueSettings) -> int:
        """Returns how many records may expire now, given the room for their dead letters."""
        if not settings.gives_up_expired:
            return sys.maxsize
        return DEAD_LETTERS_MAX - self._queue.moving_letters

    def _lease_ready(self, leases: LeaseBuilder) -> None:
        if not self.targeting.is_in_use:
            self._lease_in_order(leases, sys.maxsize)
        elif self.targeting.lease(leases, partial(self._lease_in_order, leases, 1)):
            self.plan.has_more_work = True  # Other consumers can take the diverted records.

    def _lease_in_order(self, leases: LeaseBuilder, rounds: int) -> bool:
        """Serves consumers that may receive any record. Returns False if it had to stop early."""
        backlog = self.backlog
        ready = self.backlog.ready
        stored = None
        while ready and leases.is_open and rounds:
            rounds -= 1
            row_id, bits, records_max = ready.next()
            row = self._queue.waiting[row_id]
            delta = first_bit(bits)
            if not backlog.expiry.confirm(row_id, row):
                self.plan.is_partial = True  # more rows expired than one time slice could remove
                return False
            offset = row.base_offset + delta
            if stored is None or not stored.base_offset <= offset < stored.next_offset:
                stored = self._reader.find(offset)
                if self.groups.detect_in(stored):
                    return False  # The next update keeps track of groups.
            consumer = leases.consumers.current
            if consumer.session.isolates_last_attempts and self._is_last_attempt(row):
                # Otherwise a record that crashes its consumer would take others with it.
                alone = 0 if consumer.was_granted else lowest(bits, 1)
                if alone and leases.lease_to(consumer, stored, row_id, row, alone):
                    ready.take(row_id, alone)
                consumer.allow(Allow())
                continue
            takes_same_key = backlog.key_order is not None and consumer.session.key_runs
            offered = lowest(bits, 1 if takes_same_key else records_max)
            if takes_same_key and leases.lease_to(consumer, stored, row_id, row, offered):
                ready.take(row_id, offered)
                with suppress(NotCached):  # The key's later records have to wait.
                    self._lease_same_key(leases, consumer, row_id, offset)
            elif leased := leases.lease_waiting(stored, row_id, row, offered):
                ready.take(row_id, leased)
            else:
                backlog.oversized.add(row_id, delta, leases.consumers)
                ready.put(row_id, row, bits ^ (1 << delta))
                self.plan.is_partial = True  # the unused credit may fit other oversized records
        return True

    def _is_last_attempt(self, row: Waiting) -> bool:
        return 2 < self.groups.settings.failed_attempts_max <= row.history.failed_attempts + 1

    def _may_reserve(self, leases: LeaseBuilder) -> bool:
        """Returns whether reserves may be filled, because nothing else waits for the records.
        Selections are applied after ranges, so they would get higher ids than the reserves."""
        if leases.consumers or leases.consumers.priority_min or leases.selected:
            return False
        return not (self.isolation.is_active or self.backlog.suspects or self.groups.are_seen)

    def _reserve_ready(self, leases: LeaseBuilder, reserves: _Reserves) -> None:
        """Fills reserves from ready rows. Records that differ in priority, or were delivered
        before, are left to wait for credit."""
        ready = self.backlog.ready
        while ready and reserves and len(ready.records_by_priority) == 1:
            row_id, bits, records_max = ready.next()
            row = self._queue.waiting[row_id]
            if row.history.delivery_count or 0 < row.history.expires_at_ms <= self.backlog.now_ms:
                return
            stored = self._reader.find(row.base_offset + first_bit(bits))
            if self.groups.detect_in(stored):
                return
            offered = lowest(bits, records_max) & range_bits(
                0, stored.next_offset - row.base_offset
            )
            leased = leases.lease_reserves(
                reserves, stored, row_id, row.base_offset, offered, row.history.priority
            )
            if not leased:
                return
            ready.take(row_id, leased)

    def _reserve_new(self, leases: LeaseBuilder, reserves: _Reserves, position: int) -> int:
        """Reserves plain records from `position` on, and returns the offset after them."""
        if self._store.machine.compacted.above(position)[0]:
            return position
        priority = self.backlog.classifier.plain_priority
        for stored in self._reader.scan(position):
            if stored.base_offset > position or self.backlog.classifier.detect_need_for(stored):
                break
            offered = range_bits(0, stored.next_offset - position)
            leased = leases.lease_reserves(reserves, stored, 0, position, offered, priority)
            count = leased.bit_count()
            position += count
            self.plan.plain_records -= count
            if position < stored.next_offset or not reserves:
                break
        return position

    def _lease_same_key(
        self, leases: LeaseBuilder, consumer: AttachedConsumer, head_row_id: int, head: int
    ) -> None:
        """Leases the records that follow `head` in its key, up to the first that has to wait."""
        backlog = self.backlog
        assert backlog.key_order is not None
        followers = islice(backlog.key_order.followers(head_row_id, head), consumer.records_left)
        for row_id, in_row in groupby(followers, key=itemgetter(0)):
            row = self._queue.waiting[row_id]
            bits = sum(1 << (offset - row.base_offset) for _, offset in in_row)
            if not backlog.may_follow(row_id, row, bits):
                return
            while bits:
                if not (consumer.records_left and leases.is_open):
                    return
                stored = self._reader.find(row.base_offset + first_bit(bits))
                leased = leases.lease_to(consumer, stored, row_id, row, bits)
                if not leased:
                    return
                bits ^= leased

    def _promote(self, now_ms: int) -> None:
        backlog = self.backlog
        plan = self.plan
        if backlog.delay.overdue_from is None or not self._can_sort_rows():
            return
        has_time = self._reader.budget.time_slice()
        keyed = 0

        def may_continue() -> bool:
            return keyed < KEYED_RECORDS_MAX and has_time()

        for row_id, bits, rest_due_ms in backlog.delay.release(may_continue):
            sorting = backlog.classifier.promote(
                row_id, bits, rest_due_ms, now_ms, plan.leased_rows
            )
            plan.sorted.append(sorting)
            if backlog.key_order is not None:
                keyed += bits.bit_count()
        plan.is_partial |= backlog.delay.overdue_from is not None

    def _advance_cursor(self, leases: LeaseBuilder, now_ms: int, settings: QueueSettings) -> int:
        """Leases or classifies the records at the cursor. Returns the offset after the leases.

        The state machine applies classifications before leases, so an update does only one of them.
        """
        queue = self._queue
        classifier = self.backlog.classifier
        plan = self.plan
        machine = self._store.machine
        position = queue.cursor
        end = machine.stable_offset
        terms = LeaseTerms(classifier.plain_priority)
        if queue.row_count >= QUEUE_ROWS_MAX:
            return position
        batches = () if classifier.is_needed_at(position) else self._reader.scan(position)
        for stored in batches:
            position = max(position, stored.base_offset)
            if classifier.detect_need_for(stored):
                break
            while position < stored.next_offset and leases.is_open and not self.backlog.ready:
                removed = machine.compacted.bits(position, stored.next_offset - position)
                count = leases.lease_new(stored, position, removed, terms)
                if not count:
                    if position == queue.cursor:  # in a row, an oversized record blocks no other
                        plan.sorted.append(Sorting(position, 1, (RecordGroup(1, terms.priority),)))
                    plan.is_partial = True
                    return position
                position += count
                if machine.compacted:
                    position = machine.live_offset(position)  # where the cursor will rest
            if position < stored.next_offset or position == end or not leases.is_open:
                plan.plain_records = end - position
                if machine.compacted:
                    plan.plain_records -= machine.compacted.count(position, end)
                return position
        if self._can_classify() and not self._can_postpone_classifying(leases, settings):
            plan.is_partial = True
            if position == queue.cursor:
                leased = leases.consumers.granted_records - plan.granted_before
                promised = self._promised - leased - self.backlog.ready.records
                plan.sorted += classifier.classify(now_ms, promised)
        return position

    def _can_postpone_classifying(self, leases: LeaseBuilder, settings: QueueSettings) -> bool:
        """Returns whether classification can wait while consumers are busy, which saves a Raft
        entry. That needs key order, with which no new record overtakes."""
        if settings.rules is not None and settings.rules.has_length_limit:
            return False  # It evicts and refuses only on account of classified records.
        is_saturated = bool(self.backlog.ready and self._queue.leases) and not leases.count
        is_saturated &= not (self.is_classifying_all or self.targeting.is_selecting)
        return is_saturated and self.backlog.key_order is not None

    def _can_classify(self) -> bool:
        """Returns whether there is room for new rows. Half of the rows are kept for leases and
        retries, or a tenth if nothing else is ready."""
        key_order = self.backlog.key_order
        is_starved = not self.backlog.ready or self.targeting.is_selecting
        if key_order is not None and not key_order.has_capacity(is_starved=is_starved):
            return False
        return self._queue.row_count <= QUEUE_ROWS_MAX * (9 if is_starved else 5) // 10

    def _will_classify(self) -> bool:
        """Returns whether classification is possible, or pauses only until keys are indexed."""
        return self.backlog.is_indexing_keys or self._can_classify()

    def _can_sort_rows(self) -> bool:
        """Returns whether this update may move waiting records to other rows."""
        return not self.backlog.is_indexing_keys and self._can_promote()

    def _can_promote(self) -> bool:
        """Returns whether there is room for the rows of due records. It allows more than
        `_can_classify`, so that new records cannot starve them."""
        queue = self._queue
        backlog = self.backlog
        key_order = backlog.key_order
        if key_order is not None and not key_order.can_promote(is_starved=not backlog.ready):
            return False
        if backlog.ready and not self.targeting.is_selecting:
            return queue.row_count <= QUEUE_ROWS_MAX * 6 // 10
        # If nothing else could free a row, promoting is the only way forward.
        return queue.row_count < QUEUE_ROWS_MAX or queue.waiting_records == queue.delayed_records

    def _supply(self, settings: QueueSettings) -> Supply:
        """Returns the records of the highest priority that the plan has left for further credit."""
        plan = self.plan
        ready = self.backlog.ready
        if plan.damage is not None:
            return Supply()
        if plan.miss is not None:  # Credit stays here for the records that are being fetched.
            return self.supply._replace(is_partial=True)
        # A tenant's priorities must not attract credit away from the tenants of other partitions.
        plain = self.backlog.classifier.plain_priority if plan.plain_records else 0
        priority = 0 if settings.tenant_header else max((plain, *ready.records_by_priority))
        if priority:
            records = ready.records_by_priority.get(priority, 0)
            records += plan.plain_records if plain == priority else 0
        else:
            records = ready.records + plan.plain_records
        return Supply(max(0, min(records, plan.capacity)), priority, plan.is_partial)
