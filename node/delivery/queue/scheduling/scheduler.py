"""Chooses which records of a queue to lease to which consumers. Runs on the partition leader.

Most records are delivered in the order of their offsets, and a queue should keep no state for each
of them. Such *plain* records are leased straight from the *cursor*, the first offset that the queue
has not examined. A record with a delay, a TTL or a different priority cannot wait there, because it
would hold up the others. It is first *classified* into a waiting row, from which a later update
leases it. Bit n of a row's `bits` stands for the offset `base_offset + n`.

cursor ─► Classifier ─► waiting rows ─► delay, expiry, ─► tenant fairness, ─► LeaseBuilder
   │                                    key order, size   priority                 ▲
   └───────────────────── plain records, when no row is ready ─────────────────────┘

For example, a consumer has credit, the batch at offset 0 has a delay, and that at 1 is plain:

    update           plan                                           outcome
    1                Classify offset 0 into a delayed row.          PARTIAL
    2                Lease offset 1 from the cursor.                FINISHED
    3, on a timer    Promote offset 0, which is due, to a new row.  PARTIAL
    4                Lease offset 0 from that row.                  FINISHED

planning.py fills the plan of an update, and plan.py explains the outcomes. Most new records need no
update at all, because their own Append leases them (append_grants.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice

from cluster.interfaces import StorageError
from node.delivery.queue.scheduling.append_grants import AppendGrants
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.batch_sizes import BatchSizes
from node.delivery.queue.scheduling.capacity import LeaseCapacity
from node.delivery.queue.scheduling.consumers import ConsumerSelector, Supply
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls
from node.delivery.queue.scheduling.lease_builder import PendingAppends
from node.delivery.queue.scheduling.length_enforcement import LengthEnforcer
from node.delivery.queue.scheduling.lookahead import needs_classification
from node.delivery.queue.scheduling.plan import BackgroundFetch, UpdatePlan
from node.delivery.queue.scheduling.planning import SchedulerParts, UpdatePlanning
from node.delivery.queue.scheduling.priorities import PrioritySearch
from node.delivery.queue.scheduling.promised import PromisedRecords
from node.delivery.queue.scheduling.requeues import Requeues
from node.delivery.queue.scheduling.reserve import Reserve
from node.delivery.queue.scheduling.room import QueueRoom
from node.delivery.queue.scheduling.update_steps import UpdateSteps
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.targeting import Targeting
from node.log.produce.overflow import Overflow
from node.log.read.request import ReceiveLimits
from node.partition.commands import Append
from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.tiering.errors import NotCached

_INHERITED_LEASES_SAMPLED = 32


class LeaseScheduler:
    """Plans the updates of one queue, and owns the state that outlasts them.

    The leader calls `schedule`, proposes the plan and calls `update_ended`, whether or not the plan
    was applied. The scheduler then reads the result from the state machine. `supply` describes
    what further credit could have leased in the last update. MessageGroups explains `is_owner`.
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
        self.fetch = BackgroundFetch()
        self.recalls = AheadRecalls()
        self.sizes = BatchSizes(reader)
        self.capacity = LeaseCapacity(queue, self.sizes)
        self.groups = GroupKeys(reader, settings)
        self._queue = queue
        self._reader = reader
        self._store = reader.store
        self._isolation = isolation
        self._classifies_all = False  # until the cursor has reached the end
        self._promised = PromisedRecords()
        self._length = LengthEnforcer(queue, reader, self._promised, self.fetch)
        self.requeue_grace = self._length.requeue_grace

        self._find_inherited_groups()
        if settings.message_groups or self.groups.are_seen:
            isolation.waive()  # A suspect must stay with its group.
        self._epoch = self._current_epoch()
        self.backlog = BacklogIndex(queue, reader, self.groups, isolation.waived_below)
        self.targeting = Targeting(queue, reader, self.backlog, self.groups, is_owner=is_owner)
        self._parts = self._new_parts()
        self._append_grants = AppendGrants(
            queue,
            reader,
            self.groups,
            self.targeting,
            isolation,
            self.capacity,
            self.recalls,
            self._parts.pending,
        )

    def _new_parts(self) -> SchedulerParts:
        pending = PendingAppends()
        priorities = PrioritySearch(self.recalls, self.fetch)
        steps = UpdateSteps(
            self._isolation,
            self.capacity,
            priorities,
            self._length,
            self._promised,
            self.recalls,
            pending,
        )
        return SchedulerParts(
            queue=self._queue,
            reader=self._reader,
            sizes=self.sizes,
            fetch=self.fetch,
            backlog=self.backlog,
            room=QueueRoom(self._queue, self.backlog, self.targeting),
            pending=pending,
            groups=self.groups,
            targeting=self.targeting,
            isolation=self._isolation,
            capacity=self.capacity,
            promised=self._promised,
            length=self._length,
            recalls=self.recalls,
            steps=steps,
        )

    @property
    def is_caught_up(self) -> bool:
        """Whether applied or proposed entries lease all due records, and isolation is inactive."""
        is_at_end = self._queue.cursor == self._store.machine.next_offset
        if not (self._parts.pending.is_caught_up and is_at_end):
            return False
        if self.targeting.is_in_use and self.targeting.needs_updates:  # The first saves a call.
            return False
        backlog = self.backlog
        return not (backlog.has_work or backlog.expiry.expired_rows or self._isolation.is_active)

    @property
    def has_records(self) -> bool:
        """Whether an update with credit might lease something."""
        backlog = self.backlog
        return bool(
            backlog.ready
            or backlog.suspects
            or backlog.oversized
            or backlog.has_work
            or self.plan.outcome.is_partial
            or self.plan.plain_records
            or (
                self._queue.cursor < self._store.machine.stable_offset
                and self._parts.room.can_classify()
            )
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
        self._classifies_all = True

    def hold(self, *, groups: bool, records: bool) -> None:
        """Sets whether new message groups, and all records, wait for the older partitions."""
        self.groups.are_held = groups
        self.capacity.is_held = records

    def reoffer_oversized(self) -> None:
        self.backlog.oversized.clear()
        if self.backlog.groups is not None:
            self.backlog.groups.reoffer_oversized()

    # --- Appends ---------------------------------------------------------------------------------

    def admit(
        self, consumers: ConsumerSelector, append: Append, settings: QueueSettings, *, index: int
    ) -> Overflow | bool:
        """Decides on an Append for a queue that rejects overflow. See `LengthLimit.admit`."""
        self._refresh_backlog(settings)
        return self._length.admit(
            append, self.backlog, self._parts.room, settings, consumers, index=index
        )

    def grant_appended(
        self, consumers: ConsumerSelector, append: Append, settings: QueueSettings, *, index: int
    ) -> list[int]:
        """Returns the leases to attach to an Append that is about to be proposed at `index`, and
        adds their terms to it."""
        self.groups.settings = settings
        grants = self._append_grants.grant(consumers, append, self.backlog, index)
        granted_records = sum(grants[4::5])  # The count is the last of a grant's five numbers.
        waiting = append.record_count - granted_records
        may_promise = settings.rules is not None and (waiting or self._promised.count)
        if may_promise and needs_classification(append.features, settings):
            self._promised.add_arrived(waiting, consumers)
        return grants

    # --- updates ---------------------------------------------------------------------------------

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
        self._refresh_backlog(settings)
        if self.plan.miss is None:
            self._length.end_outage()  # The previous update could read all that it needed.
        planning = UpdatePlanning(
            self._parts, consumers, now_ms, settings, index, settled, late_acks or {}
        )
        plan = self.plan = planning.plan
        if self.groups.has_unread_leases:
            self._find_inherited_groups()
        if planning.run(is_reclaiming, self._classifies_all, returning, deque(reserves), requeues):
            self._classifies_all &= plan.outcome.is_partial
            self.supply = self._supply(settings)
        else:
            self.supply = Supply()  # The end of the redrive causes the next update.
        return plan

    def update_ended(self) -> None:
        """Marks the rows that the plan may have changed, so that the backlog reads them again."""
        plan = self.plan
        mark_changed = self.backlog.mark_changed
        for row_id in (*plan.leased_rows, *plan.dropped):
            mark_changed(row_id)
        for sorting in plan.sorted:
            if sorting.source:
                mark_changed(sorting.source)
            for group in sorting.groups:
                if group.joins:
                    mark_changed(group.joins)

    def _refresh_backlog(self, settings: QueueSettings) -> None:
        """Starts a new index after a seek, a new machine version, a waiver of isolation or the
        first message group."""
        groups = self.groups
        groups.settings = settings
        if groups.are_seen and self.backlog.groups is None:
            self._isolation.waive()
            self.recalls.request()
        epoch = self._current_epoch()
        waived_below = self._isolation.waived_below
        if epoch != self._epoch or not self.backlog.follow_waiver(waived_below):
            outdated = self.backlog
            self._epoch = epoch
            self.backlog = BacklogIndex(self._queue, self._reader, groups, waived_below)
            self.targeting.follow(self.backlog)
            room = QueueRoom(self._queue, self.backlog, self.targeting)
            self._parts = replace(self._parts, backlog=self.backlog, room=room)
            outdated.classifier.close()
        self.backlog.configure(settings)

    def _current_epoch(self) -> tuple[int, ...]:
        version = self._store.machine.machine_version
        return self._queue.seeks, version, self.groups.are_seen

    def _find_inherited_groups(self) -> None:
        """Lets the consumers of an earlier leader keep their groups, even if none is waiting."""
        self.groups.has_unread_leases = False
        try:
            for lease in islice(self._queue.leases.values(), _INHERITED_LEASES_SAMPLED):
                self.groups.detect_in(self._reader.find(lease.base_offset + first_bit(lease.bits)))
        except NotCached as miss:
            self.fetch.request(miss)
            self.groups.has_unread_leases = not self.groups.are_seen
        except StorageError:
            pass  # An update finds the damage when it needs the record.

    def _supply(self, settings: QueueSettings) -> Supply:
        """Returns the records of the highest priority that the plan has left for further credit."""
        plan = self.plan
        ready = self.backlog.ready
        if plan.damage is not None:
            return Supply()
        if plan.miss is not None:  # Credit stays here for the records that are being fetched.
            return self.supply._replace(is_partial=True)
        # A tenant's priorities must not attract credit away from the tenants of other partitions.
        plain = self.backlog.lookahead.plain_priority if plan.plain_records else 0
        priority = 0 if settings.tenant_header else max((plain, *ready.records_by_priority))
        if priority:
            records = ready.records_by_priority.get(priority, 0)
            records += plan.plain_records if plain == priority else 0
        else:
            records = ready.records + plan.plain_records
        return Supply(max(0, min(records, plan.capacity)), priority, plan.outcome.is_partial)
