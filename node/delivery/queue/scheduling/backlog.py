"""Applies the eligibility policies to the waiting rows of a queue as they change.

A waiting row holds records that share their priority, due time and tenant. Bit n of its `bits`
stands for the offset `base_offset + n`. A new or changed row is first *tracked*, which shows it to
each EligibilityPolicy. It is then *stale* until `_refresh` has intersected the answers of the
policies, and stored the result in `ready`. A policy makes a row stale again when its answer
changes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

from node.base.background.weak import weakly
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.classification import Classifier
from node.delivery.queue.scheduling.delay import DelayPolicy
from node.delivery.queue.scheduling.expiry import ExpiryPolicy
from node.delivery.queue.scheduling.key_order import KeyOrderPolicy
from node.delivery.queue.scheduling.lookahead import Lookahead
from node.delivery.queue.scheduling.ready_rows import EligibilityPolicy, Invalidate, ReadyRows
from node.delivery.queue.scheduling.ttl_review import TtlReview
from node.delivery.queue.targeting.available import AvailableRows
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.groups import MessageGroups
from node.log.read.request import ReceiveLimits
from node.partition.offset_bits import offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.queues.tables import WaitingChanges
from node.store.metadata.topics.subscription_settings import QueueSettings

_Record = tuple[int, int]  # a row id, and the record's offset delta (its bit number) in that row


class BacklogIndex:
    """Holds everything that the leader derives from a queue's rows.

    Once `sync_from_state` has returned True, `ready` has the records that every policy admits. The
    index is built in time slices, so a new leader with a large backlog stays responsive.
    """

    def __init__(
        self, queue: Queue, reader: BatchReader, groups: GroupKeys, waived_below: int
    ) -> None:
        settings = groups.settings
        self._waived_below = waived_below  # Suspects in rows with lower ids need no isolation.
        self._queue = queue
        self._store = reader.store
        self._keys = groups
        self._budget = reader.budget
        self._tracked: dict[int, Waiting] = {}  # each row as the policies last saw it
        self._changed = OrderedDict.fromkeys(queue.waiting)  # rows to be tracked again
        self._stale: dict[int, None] = {}  # rows whose eligible bits are to be computed again
        queue.waiting.changes = []  # Readers must ask this index about every row.
        self._changes = WaitingChanges(queue.waiting)
        self._next_id = queue.next_id  # at the last `_find_changes`
        # By row: its due records, less those that the state machine counts as not delayed.
        self._due_corrections: dict[int, int] = {}
        self._due_correction = 0  # their sum
        self._due_changes = WaitingChanges(queue.waiting)
        self.now_ms = 0  # the wall time of the last `sync_from_state`

        self.ready = ReadyRows()
        # Ready records that may have crashed a consumer. Only isolated consumers get them.
        self.suspects = ReadyRows()
        # The records that count toward the queue's length, if it drops its head on overflow.
        self.evictable: ReadyRows | None = None

        self.lookahead = Lookahead(queue, reader, settings, groups)
        self.classifier = Classifier(queue, reader, settings, self.lookahead)
        self.delay = DelayPolicy(queue, reader, weakly(self.mark_changed))
        self.expiry = ExpiryPolicy(queue, reader, self._stale.setdefault)
        self.ttl_review = TtlReview(queue, reader, settings)
        # `_stale.setdefault` is the policies' Invalidate callback: it adds a row id to `_stale`.
        self.oversized = OversizedRecords(self._stale.setdefault)
        self.invalidate = self._stale.setdefault  # makes a row stale
        self.key_order: KeyOrderPolicy | None = None
        self.groups: MessageGroups | None = None
        self._available: AvailableRows | None = None
        self._policies: list[EligibilityPolicy] = [self.delay, self.expiry, self.oversized]
        if settings.ordered_by_key:
            self.key_order = KeyOrderPolicy(queue, reader, self.delay, self._stale.setdefault)
            self._policies.append(self.key_order)

    def configure(self, settings: QueueSettings) -> None:
        self.classifier.configure(settings)
        self.ttl_review.configure(settings)
        self.expiry.configure(settings.rules)
        if self.key_order is not None:
            self.key_order.configure(is_fifo=settings.is_fifo)
        has_groups = settings.message_groups or self.groups is not None
        self.ready.is_strict = settings.is_declared or has_groups
        self.ready.interleaves = settings.high_priority_from > 0
        if settings.rules is None or not settings.rules.drops_head:
            self.evictable = None
        elif self.evictable is None:
            self.evictable = ReadyRows(is_strict=True, has_tenants=False)
            self.evictable.requeued_at = self.ready.requeued_at
            self._stale.update(dict.fromkeys(self._tracked))

    @property
    def is_indexing_keys(self) -> bool:
        return self.key_order is not None and self.key_order.is_indexing

    @property
    def has_work(self) -> bool:
        """Whether `ready` may lag behind the rows."""
        if self._tracked or self._next_id != self._queue.ids.next:
            self._find_changes()
        key_policy = self.key_order or self.groups
        return bool(self._changed or self._stale or (key_policy and key_policy.has_work))

    def publish_to(self, available: AvailableRows | None, groups: MessageGroups | None) -> None:
        """Keeps `available` current from now on. `groups` must be given before the first sync."""
        if available is not None and available is not self._available:
            self._stale.update(dict.fromkeys(self._tracked))
        if groups is not None and self.groups is None:
            self.groups = groups
            self._policies.append(groups)
        self._available = available

    @property
    def next_at_ms(self) -> int | None:
        """The wall time at which the next row is due or expires."""
        due_ms = self.delay.next_at_ms
        expiry_ms = self.expiry.next_at_ms
        if due_ms and expiry_ms:
            return min(due_ms, expiry_ms)
        return due_ms or expiry_ms

    @property
    def due_retry_records(self) -> int:
        """How many of the queue's `delayed_records` have become due."""
        rows = map(self._queue.waiting.get, self.delay.due_retries)
        return sum(row.bits.bit_count() for row in rows if row)

    @property
    def due_records(self) -> int:
        """How many waiting records are due and not expired, whichever consumer they wait for."""
        waiting = self._queue.waiting
        corrections = self._due_corrections
        if not (self.delay.due_retries or self.expiry.expired_rows or corrections):
            return waiting.records - waiting.delayed_records
        for row_id in self._due_changes.take(corrections):
            self._due_correction -= corrections.pop(row_id, 0)
            if (row := waiting.get(row_id)) is not None:
                undelayed = 0 if row.due_at_ms else row.bits.bit_count()
                if correction := self.due_bits(row_id, row).bit_count() - undelayed:
                    corrections[row_id] = correction
                    self._due_correction += correction
        return waiting.records - waiting.delayed_records + self._due_correction

    def due_bits(self, row_id: int, row: Waiting) -> int:
        """Returns the row's part of `due_records`. Delayed records must be promoted first."""
        if row.due_at_ms and row_id not in self.delay.due_retries:
            return 0
        return row.bits & self.expiry.eligible(row_id, row)

    def is_current(self, now_ms: int) -> bool:
        """Returns whether `due_records` is exact at this time."""
        self._find_changes()
        if self._changed:
            return False
        next_at_ms = self.next_at_ms or 0
        return not 0 < next_at_ms <= now_ms

    def follow_waiver(self, waived_below: int) -> bool:
        """Returns False if the waiver may concern an indexed row, which takes a new index."""
        if waived_below == self._waived_below:
            return True
        if self.suspects or any(row.history.is_suspect for row in self._queue.waiting.values()):
            return False
        self._waived_below = waived_below
        return True

    def needs_isolation(self, row_id: int, row: Waiting) -> bool:
        return row.history.is_suspect and row_id >= self._waived_below

    def may_follow(self, row_id: int, row: Waiting, bits: int) -> bool:
        """Returns whether only key order keeps these records from being ready."""
        policies = self.delay, self.expiry, self.oversized
        is_held_back = any(bits & ~policy.eligible(row_id, row) for policy in policies)
        is_held_back |= not self.expiry.is_known(row_id, row)
        return not (is_held_back or self.needs_isolation(row_id, row))

    def withhold(self, row_id: int, bits: int) -> None:
        """Keeps records from being leased in the update that removes them from their row."""
        self.ready.withhold(row_id, bits)
        self.suspects.withhold(row_id, bits)
        if self._available is not None:
            self._available.take(row_id, bits)

    def mark_changed(self, row_id: int) -> None:
        self._changed[row_id] = None

    def sync_from_state(
        self,
        now_ms: int,
        settled: Sequence[int],
        *,
        can_promote: bool,
        returning: Iterable[int] = (),
    ) -> bool:
        """Catches up with the rows and the time. Returns whether records may be leased.

        The update acknowledges the records in `settled`, and may requeue those of `returning`
        leases.
        """
        self.now_ms = now_ms
        self._find_changes()
        has_rows = self._tracked or self._changed or self._stale
        if not (has_rows or self.key_order or self.groups or self.next_at_ms):
            return True
        if self.groups is not None:
            self.groups.now_ms = now_ms
        if not self._track_changed():
            return False
        self.delay.advance(now_ms)
        self.expiry.advance(now_ms)
        if not self._track_changed():  # Fired timers mark their rows as changed.
            return False
        if self.key_order is not None:
            self.key_order.advance(settled, self.delay.overdue_from if can_promote else None)
        if self.groups is not None and not self.groups.advance(returning):
            return False
        has_time = self._budget.time_slice()
        while self._stale and has_time():
            row_id, _ = self._stale.popitem()
            self._refresh(row_id)
        return not self._stale

    def _find_changes(self) -> None:
        """Notes the rows that were created, changed or removed."""
        queue = self._queue
        for row_id in range(self._next_id, queue.ids.next):
            if row_id in queue.waiting:
                self._changed[row_id] = None
            elif self.key_order is not None:
                self.key_order.new_leases.append(row_id)
            elif self.groups is not None:
                self.groups.track_held(row_id)
        self._next_id = queue.ids.next
        if tracked := self._tracked:
            for row_id in self._changes.take(tracked):
                # Rows are never changed in place.
                if queue.waiting.get(row_id) is not tracked.get(row_id):
                    self._changed[row_id] = None

    def _track_changed(self) -> bool:
        """Tracks changed rows for one time slice, and returns whether none is left."""
        has_time = self._budget.time_slice()
        while self._changed and has_time():
            row_id, _ = self._changed.popitem(last=False)
            row = self._queue.waiting.get(row_id)
            if row is None:
                self._tracked.pop(row_id, None)
                self.ready.requeued_at.pop(row_id, None)
            else:
                if row_id not in self._tracked:
                    self.classifier.track(row_id, row, self.now_ms)
                    self.ttl_review.track(row_id, row, self.now_ms)
                    if self._goes_behind_newer(row):
                        end = self.ready.requeued_at[row_id] = self._store.machine.stable_offset
                        self.lookahead.require(end)  # Plain records are leased after all rows.
                elif row.due_at_ms and row.bits != self._tracked[row_id].bits:
                    self.ttl_review.track(row_id, row, self.now_ms)  # Retries may have joined.
                self._tracked[row_id] = row
            for policy in self._policies:
                policy.track(row_id, row)
            self._stale[row_id] = None
        return not self._changed

    def _goes_behind_newer(self, row: Waiting) -> bool:
        """Returns whether a new row gives up its place to all records that are in the queue.

        Without a retry delay, a record whose lease always expires would starve all newer ones.
        """
        settings = self._keys.settings
        is_immediate = settings.count_every_delivery and not settings.retry_delay_ms
        if not (is_immediate and row.history.has_just_expired):
            return False
        has_groups = settings.message_groups or self._keys.are_seen
        return not has_groups  # Later records of its group would overtake it.

    def _refresh(self, row_id: int) -> None:
        row = self._queue.waiting.get(row_id)
        if row is None:
            self.ready.remove(row_id)
            self.suspects.remove(row_id)
            if self.evictable is not None:
                self.evictable.remove(row_id)
            if self._available is not None:
                self._available.remove(row_id)
            return
        bits = row.bits
        for policy in self._policies:
            bits &= policy.eligible(row_id, row)
        destination = self.suspects if self.needs_isolation(row_id, row) else self.ready
        destination.put(row_id, row, bits)
        if self.evictable is not None:
            self.evictable.put(row_id, row, self.due_bits(row_id, row))
        if self._available is not None:
            self._available.put(row_id, row, self._available_bits(row_id, row))

    def _available_bits(self, row_id: int, row: Waiting) -> int:
        """Applies the policies whose answer is the same for every consumer."""
        if self.needs_isolation(row_id, row):
            return 0
        bits = row.bits & self.delay.eligible(row_id, row) & self.expiry.eligible(row_id, row)
        return bits if self.key_order is None else bits & self.key_order.eligible(row_id, row)


class OversizedRecords:
    """Remembers which receive limits each record exceeded. See EligibilityPolicy.

    Measuring a record means reading its batch. It is therefore offered again only when a consumer
    with other limits has credit for it.
    """

    def __init__(self, invalidate: Invalidate) -> None:
        self._invalidate = invalidate
        # The withheld records, by the set of limits that they have exceeded.
        self._withheld: dict[frozenset[ReceiveLimits], OrderedDict[_Record, None]] = {}
        self._withheld_bits: dict[int, int] = {}  # by row
        # By row and offset delta. This outlasts a new offer, or two consumers would reject it in
        # turns.
        self._exceeded: dict[int, dict[int, frozenset[ReceiveLimits]]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._withheld.values()))

    def track(self, row_id: int, row: Waiting | None) -> None:
        if row_id not in self._exceeded:
            return
        for delta in offsets_of(0, self._withheld_bits[row_id] & ~(row.bits if row else 0)):
            self._release(row_id, delta)
        if row is None:
            del self._exceeded[row_id], self._withheld_bits[row_id]

    def eligible(self, row_id: int, _row: Waiting, /) -> int:
        return ~self._withheld_bits.get(row_id, 0)

    def add(self, row_id: int, delta: int, consumers: Iterable[AttachedConsumer]) -> None:
        """Withholds a record that none of these consumers can receive."""
        exceeded = self._exceeded.setdefault(row_id, {})
        tried = exceeded.get(delta, frozenset()).union(consumer.limits for consumer in consumers)
        exceeded[delta] = tried
        self._withheld.setdefault(tried, OrderedDict())[row_id, delta] = None
        self._withheld_bits[row_id] = self._withheld_bits.get(row_id, 0) | 1 << delta

    def has_exceeded(self, row_id: int, delta: int, limits: ReceiveLimits) -> bool:
        return limits in self._exceeded.get(row_id, {}).get(delta, ())

    def has_any_for(self, limits: ReceiveLimits) -> bool:
        return any(limits not in tried for tried in self._withheld)

    def offer(self, consumers: Iterable[AttachedConsumer]) -> None:
        """Releases as many records as consumers with untried limits have credit for."""
        for tried, records in list(self._withheld.items()):
            credit = sum(
                consumer.records_left for consumer in consumers if consumer.limits not in tried
            )
            for _ in range(min(credit, len(records))):
                self._release(*next(iter(records)))

    def clear(self) -> None:
        """Releases all records, so that a new consumer receives them or a notice about them."""
        for row_id in self._exceeded:
            self._invalidate(row_id)
        self._withheld = {}
        self._withheld_bits = {}
        self._exceeded = {}

    def _release(self, row_id: int, delta: int) -> None:
        tried = self._exceeded[row_id][delta]
        del self._withheld[tried][row_id, delta]
        if not self._withheld[tried]:
            del self._withheld[tried]
        self._withheld_bits[row_id] ^= 1 << delta
        self._invalidate(row_id)
