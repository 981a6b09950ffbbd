"""Applies a changed TTL of a queue to the records that already wait for a consumer.

A waiting row stores the earliest expiry of its records, where 0 means never. Bit n of its `bits`
stands for the offset `base_offset + n`. When the TTL changes, the leader *reviews* each
row. If a record may now expire earlier, it plans a Sorting, a command that moves the records to a
row with that time. A new leader also merges the rows that differ only in their expiry.

A QueueUpdate either reviews or leases. The review takes every
update while it finds expired records, which must not be delivered. After that, the two alternate.
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.open_rows import OpenRows
from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.queues.update import RecordGroup, Sorting
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.tiering.errors import NotCached

_SLACK_MS = 1_000  # for rounding, and for the time that a waiting consumer is granted
_GROUPS_MAX = 256  # in one update
_REVIEW_EVERY = 2  # updates, once the review finds no more expired records


class TtlReview:
    """Reviews the rows of one queue. It is true while it has work.

    A row is pending until it has been reviewed. Its Sorting then stays planned until the review's
    next update, which makes the row pending again if the Sorting was not applied.

    The log does not say whether an earlier leader has finished its review. A new one therefore
    reviews the rows that would outlive the TTL, and those that it could merge.
    Reads raise CorruptRow or CorruptEntry.
    """

    def __init__(self, queue: Queue, reader: BatchReader, settings: QueueSettings) -> None:
        self._queue = queue
        self._reader = reader
        self._kept_rows = OpenRows(queue.waiting)  # inherited ones, which later ones may join
        self._merged_below = 0  # a row id
        self._rules = settings.rules
        self._ttl_ms = settings.message_ttl_ms
        self._pending = OrderedDict.fromkeys(
            row_id
            for row_id, row in queue.waiting.items()
            if self._ttl_ms is not None or row.history.expires_at_ms
        )
        self._planned: list[Sorting] = []  # in the review's latest update
        self._may_find_expired = True
        self._updates = 0  # of the queue, while the review had work
        self._inherited_below = queue.next_id  # Rows with lower ids are an earlier leader's.
        # Records below it may be leased with an outdated expiry, also by an earlier leader.
        self._changed_at_offset = queue.cursor if queue.leases else 0

    def __bool__(self) -> bool:
        return bool(self._pending or self._planned)

    def configure(self, settings: QueueSettings) -> None:
        """Begins a review of all rows if the TTL has been set, changed or removed."""
        old, new = (rules.earlier_ttls if rules else () for rules in (self._rules, settings.rules))
        if settings.message_ttl_ms != self._ttl_ms or old != new:
            self._pending = OrderedDict.fromkeys(self._queue.waiting)
            self._kept_rows = OpenRows(self._queue.waiting)  # These may have to move now.
            self._may_find_expired = True
            self._changed_at_offset = self._reader.store.machine.next_offset
        self._ttl_ms = settings.message_ttl_ms
        self._rules = settings.rules

    def track(self, row_id: int, row: Waiting, now_ms: int) -> None:
        """Notes a new row, whose records may have been leased or in an update when the TTL
        changed."""
        was_delivered = row.history.delivery_count > 0
        predates_change = row.base_offset < self._changed_at_offset
        may_be_outdated = was_delivered and predates_change and row.history.expires_at_ms
        if may_be_outdated or (self._outlives_ttl(row, now_ms) and not _is_deferred(row)):
            self._pending[row_id] = None
            self._may_find_expired = True

    def is_unexpired(self, row: Waiting, now_ms: int) -> bool:
        """Returns whether no record of a returning row has expired, even if the TTL has changed."""
        expires_at_ms = row.history.expires_at_ms
        if not expires_at_ms:
            return self._ttl_ms is None
        return expires_at_ms > now_ms and row.base_offset >= self._changed_at_offset

    def claim_update(self) -> bool:
        """Counts an update, and returns whether it goes to the review instead of leasing."""
        self._updates += 1
        return self._may_find_expired or self._updates % _REVIEW_EVERY == 0

    def next_sortings(self, now_ms: int) -> list[Sorting]:
        """Reviews the oldest rows for one time slice, and returns the moves for this update."""
        has_time = self._reader.budget.time_slice()
        self._retry_unapplied()
        groups: list[RecordGroup] = []
        expected_expired = self._may_find_expired
        self._may_find_expired = False
        try:
            while self._pending and len(groups) < _GROUPS_MAX and has_time():
                groups += self._review_next()
        except NotCached:  # The leader fetches the offloaded batch, once the plan is applied.
            self._may_find_expired = expected_expired
            if not self._planned:
                raise
        if any(0 < group.expires_at_ms <= now_ms for group in groups):
            self._may_find_expired = True
        return list(self._planned)

    def _retry_unapplied(self) -> None:
        """Makes the rows pending again that a failed update has left as they were."""
        for sorting in self._planned:
            row = self._queue.waiting.get(sorting.source)
            if row is not None and any(row.bits & group.bits for group in sorting.groups):
                self._pending[sorting.source] = None
        self._planned = []

    def _review_next(self) -> tuple[RecordGroup, ...]:
        """Reviews the first pending row. Returns the groups that leave it."""
        row_id = next(iter(self._pending))
        row = self._queue.waiting.get(row_id)
        groups = () if row is None else self._move_whole(row_id, row)
        del self._pending[row_id]
        return groups

    def _move_whole(self, row_id: int, row: Waiting) -> tuple[RecordGroup, ...]:
        """Plans to move all records of the row, if they may expire earlier or can join another."""
        if _is_deferred(row):
            return ()
        history = row.history
        at_ms = history.expires_at_ms
        by_queue_ms = self._earliest_by_queue_ms(row)
        at_ms = by_queue_ms if _is_earlier(by_queue_ms, at_ms) else at_ms
        joins = 0
        if at_ms == history.expires_at_ms:
            joins = self._row_to_join(row_id, row)
            if not joins:
                return ()
        group = RecordGroup(row.bits, history.priority, expires_at_ms=at_ms, tenant=history.tenant)
        group.joins = joins
        sorting = Sorting(row.base_offset, row.bits.bit_length(), (group,), source=row_id)
        self._planned.append(sorting)
        return sorting.groups

    def _earliest_by_queue_ms(self, row: Waiting) -> int:
        """Returns a time before which the queue's TTLs expire no record of the row, or 0."""
        if self._rules is None or self._ttl_ms is None:
            return 0
        oldest_ms = self._reader.find(row.base_offset + first_bit(row.bits)).append_time_ms
        starts_ms = [oldest_ms]  # when the row's first record under each TTL may have been stored
        for period in self._rules.earlier_ttls:
            newest = self._reader.find(row.base_offset + row.bits.bit_length() - 1)
            if oldest_ms <= period.until_ms < newest.append_time_ms:
                starts_ms.append(period.until_ms + 1)
        ttls_ms = {at_ms: self._rules.ttl_ms_of(at_ms) for at_ms in starts_ms}
        return min((at_ms + ms for at_ms, ms in ttls_ms.items() if ms is not None), default=0)

    def _row_to_join(self, row_id: int, row: Waiting) -> int:
        """Returns an older row that differs only in its expiry, or 0."""
        history = row.history
        is_unseen = self._merged_below <= row_id < self._inherited_below
        if not is_unseen or history.delivery_count or not history.expires_at_ms:
            return 0
        self._merged_below = row_id + 1
        key = history.priority, history.tenant
        joins = self._kept_rows.find(key, row.base_offset, row.bits.bit_length())
        if not joins:
            self._kept_rows.add(key, row_id, row)
        return joins

    def _outlives_ttl(self, row: Waiting, from_ms: int) -> bool:
        """Returns whether the row lasts longer than a TTL that begins at this time."""
        if self._ttl_ms is None:
            return False
        expires_at_ms = row.history.expires_at_ms
        expires_in_time = 0 < expires_at_ms <= from_ms + self._ttl_ms + _SLACK_MS
        return not expires_in_time


def _is_earlier(new_ms: int, old_ms: int) -> bool:
    """Compares two expiries, where 0 means never."""
    return (new_ms or inf) < (old_ms or inf) - _SLACK_MS


def _is_deferred(row: Waiting) -> bool:
    """Returns whether the records get their expiry only when they become due."""
    return bool(row.due_at_ms and not row.history.delivery_count)
