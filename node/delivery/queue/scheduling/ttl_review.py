"""Applies a changed TTL of a queue to the records that already wait in rows."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from node.base.records.ingest import FEATURES
from node.base.work.budget import RECORD_US, ROW_US
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.expiry import declared_expiries_ms
from node.partition.offset_bits import first_bit, offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.queues.turn import RecordGroup, Sorting
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import until_miss
from node.store.replica.store import row_features
from node.store.storage.record_index import RecordRow
from node.store.tiering.errors import NotCached
from node.v1.command_pb2 import Columns

_SLACK_MS = 1_000  # for rounding, and for the time that a waiting consumer is granted
_GROUPS_MAX = 256  # in one turn
_ALL_BITS = -1  # includes the records that a turn in flight adds to a row
_TIMES = FEATURES["delay"] | FEATURES["ttl"]


class TtlReview:
    """Computes the expiry of rows again, and moves the records for which it has changed.

    The log does not say whether an earlier leader has finished this. A new one therefore reviews
    the rows that would outlive the TTL of a policy, and those that would expire too soon. Reads
    raise CorruptRow or CorruptEntry.
    """

    def __init__(self, queue: Queue, reader: BatchReader, settings: QueueSettings) -> None:
        self._queue = queue
        self._reader = reader
        self._ttl_ms = settings.message_ttl_ms
        self._is_by_policy = "message_ttl_ms" in settings.by_policy
        # The bits that are left of each row, and whether its expiry may also be raised.
        self._pending: OrderedDict[int, tuple[int, bool]] = OrderedDict()
        self._planned: list[tuple[Sorting, bool]] = []
        self._is_urgent = self._has_waited = True
        self._inherited_below = queue.next_id
        # Records below it may be leased with an outdated expiry, also by an earlier leader.
        self._changed_at_offset = queue.cursor if queue.leases else 0
        if self._is_by_policy:
            self._add_all(is_exact=False)
        else:
            expiring = (n for n, row in queue.waiting.items() if row.history.expires_at_ms)
            self._pending = OrderedDict.fromkeys(expiring, (_ALL_BITS, False))

    def __bool__(self) -> bool:
        return bool(self._pending or self._planned)

    def configure(self, settings: QueueSettings) -> None:
        is_by_policy = "message_ttl_ms" in settings.by_policy
        if settings.message_ttl_ms != self._ttl_ms and (is_by_policy or self._is_by_policy):
            self._add_all(is_exact=True)
            self._changed_at_offset = self._reader.store.machine.next_offset
        self._ttl_ms, self._is_by_policy = settings.message_ttl_ms, is_by_policy

    def track(self, row_id: int, row: Waiting, now_ms: int) -> None:
        """Notes a new row, whose records may have been leased or in a turn when the TTL changed."""
        has_returned = row.history.delivery_count and row.base_offset < self._changed_at_offset
        if has_returned and row.history.expires_at_ms:
            self._pending[row_id] = _ALL_BITS, True
            self._is_urgent = True
        elif self._is_by_policy and not _is_deferred(row) and self._outlives(row, now_ms):
            self._pending.setdefault(row_id, (_ALL_BITS, False))
            self._is_urgent = True

    def takes_turn(self) -> bool:
        """Leasing waits while expired records are found. After that, the two alternate."""
        self._has_waited = not self._has_waited
        return bool(self) and (self._is_urgent or self._has_waited)

    def next_sortings(self, now_ms: int) -> list[Sorting]:
        """Reviews rows for one time slice, beginning with the oldest."""
        waiting, has_time = self._queue.waiting, self._reader.budget.time_slice()
        for sorting, is_exact in self._planned:  # Its turn may have failed.
            moved = sum(group.bits for group in sorting.groups)
            if (row := waiting.get(sorting.source)) is not None and row.bits & moved:
                self._pending[sorting.source] = row.bits, is_exact
        was_urgent = self._is_urgent
        self._planned, self._is_urgent, room = [], False, _GROUPS_MAX
        try:
            while self._pending and room > 0 and has_time():
                room -= self._review_next(now_ms, room, has_time)
        except NotCached:
            self._is_urgent |= was_urgent
            if not self._planned:
                raise
        return [sorting for sorting, _ in self._planned]

    def _review_next(self, now_ms: int, room: int, has_time: Callable[[], bool]) -> int:
        """Reviews the first pending row, or a part of it. Returns the number of planned groups."""
        self._reader.budget.spend(ROW_US)
        row_id, (bits, is_exact) = next(iter(self._pending.items()))
        groups: dict[int, int] = {}
        if (row := self._queue.waiting.get(row_id)) and row_id < self._inherited_below:
            is_exact = is_exact or self._may_expire_early(row)
        if row and (bits := self._reviewed(row, bits, is_exact)):
            for stored, share in until_miss(self._reader.split(row.base_offset, bits)):
                self._add(groups, row, stored, share, now_ms, is_exact=is_exact)
                bits ^= share
                if len(groups) >= room or not has_time():
                    break
        if row and groups:
            self._is_urgent |= any(0 < at_ms <= now_ms for at_ms in groups)
            self._planned.append((_sorting(row_id, row, groups), is_exact))
        if row and bits:
            self._pending[row_id] = bits, is_exact
        else:
            del self._pending[row_id]
        return len(groups)

    def _add_all(self, *, is_exact: bool) -> None:
        self._pending = OrderedDict.fromkeys(self._queue.waiting, (_ALL_BITS, is_exact))
        self._is_urgent = True

    def _reviewed(self, row: Waiting, bits: int, is_exact: bool) -> int:
        """Returns the bits to review."""
        if not (bits := bits & row.bits) or _is_deferred(row):
            return 0
        if is_exact or not self._is_by_policy:
            return bits if is_exact else 0
        oldest = self._reader.find(row.base_offset + first_bit(bits))
        return bits if self._outlives(row, oldest.append_time_ms) else 0

    def _may_expire_early(self, row: Waiting) -> bool:
        if not (at_ms := row.history.expires_at_ms):
            return False
        oldest = self._reader.find(row.base_offset + first_bit(row.bits))
        if self._ttl_ms is None or row_features(oldest) & _TIMES:
            return True
        return at_ms < oldest.append_time_ms + self._ttl_ms - _SLACK_MS

    def _outlives(self, row: Waiting, from_ms: int) -> bool:
        ttl_ms = self._ttl_ms
        return (
            ttl_ms is not None and not 0 < row.history.expires_at_ms <= from_ms + ttl_ms + _SLACK_MS
        )

    def _add(
        self,
        groups: dict[int, int],
        row: Waiting,
        stored: RecordRow,
        bits: int,
        now_ms: int,
        *,
        is_exact: bool,
    ) -> None:
        """Adds records of one batch under their new expiry. The expired ones share one group."""
        shift, old_ms = row.base_offset - stored.base_offset, row.history.expires_at_ms
        shares, places, columns = [bits], [0], Columns()
        if row_features(stored) & _TIMES:
            places, columns = list(offsets_of(shift, bits)), self._reader.columns(stored)
            shares = [1 << place - shift for place in places]
        self._reader.budget.spend(RECORD_US * len(places))
        times = declared_expiries_ms(stored.append_time_ms, columns, places, self._ttl_ms)
        for share, at_ms in zip(shares, times, strict=True):
            is_earlier = at_ms and (not old_ms or at_ms < old_ms - _SLACK_MS)
            is_later = is_exact and old_ms and (not at_ms or at_ms > old_ms + _SLACK_MS)
            if is_earlier or is_later:
                groups[at_ms] = groups.get(at_ms, 0) | share
        if len(expired := [at_ms for at_ms in groups if 0 < at_ms <= now_ms]) > 1:
            groups[max(expired)] = sum(map(groups.pop, expired))


def _is_deferred(row: Waiting) -> bool:
    """Returns whether the records get their expiry only when they become due."""
    return bool(row.due_at_ms and not row.history.delivery_count)


def _sorting(row_id: int, row: Waiting, groups: dict[int, int]) -> Sorting:
    history = row.history
    moved = (
        RecordGroup(bits, history.priority, expires_at_ms=at_ms, tenant=history.tenant)
        for at_ms, bits in groups.items()
    )
    return Sorting(row.base_offset, row.bits.bit_length(), tuple(moved), source=row_id)
