"""Finds out how much of a queue's backlog must be classified, by scanning ahead of its cursor.

The cursor only moves forward. To reach a batch that needs waiting rows, the queue must therefore
classify every batch before it too. The batches after the last such one are *plain*: their records
differ in nothing, and are leased straight from the cursor. For example:

    offset      10            20            30            40            50
    batch       | priority 0  | delayed     | priority 5  | priority 5  | not scanned yet
                ▲ cursor                    ▲ required to               ▲ scanned to

The offsets 10 to 29 must be classified. The rest is plain so far, with a `plain_priority` of 5. If
the next batch had priority 0, everything below 50 would be required, and `plain_priority` become 0.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.records.ingest import SCHEDULED
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.expiry import OWN_TIMES
from node.delivery.queue.scheduling.record_filters import is_addressee
from node.delivery.queue.scheduling.terms import priority_range
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.partition.commands import ADDRESSED
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import remote_blocks
from node.store.replica.rows import row_columns, row_features
from node.store.storage.record_index import RecordRow


def needs_classification(batch_features: int, settings: QueueSettings) -> bool:
    """Returns whether a batch with these features may have to pass through waiting rows."""
    return bool(
        batch_features & (SCHEDULED | ADDRESSED)
        or examines_records(settings)
        or settings.tenant_header
        or (settings.rules is not None and settings.rules.needs_rows)
    )


def examines_records(settings: QueueSettings) -> bool:
    """Returns whether the content of each record decides whether it may be leased."""
    return bool(
        settings.subject_filter or settings.filter or settings.selector or settings.ordered_by_key
    )


def adds_attributes(settings: QueueSettings) -> bool:
    """Returns whether the subscription gives a tenant or a TTL to records that have none."""
    rules = settings.rules
    return bool(settings.tenant_header or (rules and rules.message_ttl_ms is not None))


class Lookahead:
    """Tracks which offsets must be classified. Its reads raise as BatchReader's."""

    def __init__(
        self, queue: Queue, reader: BatchReader, settings: QueueSettings, groups: GroupKeys
    ) -> None:
        self.plain_priority = 0
        # Only a row can expire or have a tenant, and only classification applies filters.
        self.requires_every_record = examines_records(settings) or adds_attributes(settings)
        self._queue = queue
        self._reader = reader
        self._settings = settings
        self._groups = groups
        self._scanned_to = 0  # New rules reset it.
        self._required_to = 0  # Even plain records below it are classified. It only grows.
        self._priorities_end = 0  # the end of the last batch seen with priorities
        self._redriven_end = 0  # the end of the last redriven batch seen

    def configure(self, settings: QueueSettings) -> None:
        if settings.rules != self._settings.rules:
            self._scanned_to = 0  # The rules decide which priorities differ.
        self._settings = settings
        self.requires_every_record = examines_records(settings) or adds_attributes(settings)

    @property
    def has_priorities_ahead(self) -> bool:
        """Whether scanned batches with priorities are yet to be classified."""
        return self._queue.cursor < min(self._required_to, self._priorities_end)

    def is_required_at(self, offset: int) -> bool:
        """Returns whether even a plain batch is classified there, to reach a scheduled one."""
        return offset < self._required_to or self.requires_every_record

    def require(self, end: int) -> None:
        """Schedules the classification of all records below `end`, even plain ones."""
        self._required_to = max(self._required_to, end)

    def require_all_but_plain(self) -> None:
        """Schedules the classification of all scanned batches that `needs_classification`."""
        is_any = needs_classification(0, self._settings)
        self.require(self._reader.store.machine.stable_offset if is_any else self._priorities_end)

    def scan(self) -> bool:
        """Searches the backlog for batches that need rows. Returns whether it reached the end."""
        if self.requires_every_record:
            return True
        has_time = self._reader.budget.time_slice()
        if not self._skip_plain_blocks(has_time):
            return False
        store = self._reader.store
        start = max(self._scanned_to, self._queue.cursor)
        # With consumers, reading even plain rows is useful, because it caches them for the leases.
        if start in store.plain_offsets and not (self.plain_priority or self._queue.sessions):
            self._scanned_to = min(store.plain_offsets.stop, store.machine.stable_offset)
            start = max(start, self._scanned_to)
        for stored in self._reader.scan(start):
            self._scanned_to = stored.next_offset
            if (priority := self._note_priority(stored)) is None:
                self.require(stored.next_offset)
            elif priority != self.plain_priority:
                self.require(stored.base_offset)
                self.plain_priority = priority
            if row_features(stored) & ADDRESSED:
                self._redriven_end = stored.next_offset
                if not is_addressee(
                    self._queue, self._reader, stored
                ):  # It counts as backlog until it is classified.
                    self.require(stored.next_offset)
            if not has_time():
                return False
        return True

    def _skip_plain_blocks(self, has_time: Callable[[], bool]) -> bool:
        """Scans offloaded batches by their summaries. Returns False if the time has run out."""
        offset = max(self._scanned_to, self._queue.cursor)
        store = self._reader.store
        if offset >= store.machine.local_offset:
            return True
        for block in remote_blocks(store, offset):
            if block.features & (SCHEDULED | ADDRESSED):
                break
            if self.plain_priority:
                self.require(max(offset, block.base_offset))
                self.plain_priority = 0
            self._scanned_to = block.next_offset
            if not has_time():
                return False
        return True

    def scan_and_confirm_ready(self) -> bool:
        """Scans ahead. Returns True if every offset from the cursor on holds a ready record."""
        queue = self._queue
        end = self._reader.store.machine.stable_offset
        if queue.backlog_records(end) - queue.waiting_records < end - queue.cursor:
            return False  # Some were cancelled or compacted.
        if queue.cursor == end:
            return True
        if not self.scan():
            return False
        return not (self.is_required_at(queue.cursor) or queue.cursor < self._redriven_end)

    def examine(self, stored: RecordRow) -> bool:
        """Notes the priorities and message groups of a batch that the cursor has reached, which the
        scan may not have. Returns whether the batch must be classified."""
        if row_features(stored) & ADDRESSED or self.is_required_at(stored.base_offset):
            return True
        if self._note_priority(stored) != self.plain_priority:
            return True
        is_grouped = self._groups.detect_in(stored)
        if is_grouped:
            # Batches with and without keys may alternate, and each change would end an update.
            self.require(self._reader.store.machine.stable_offset)
        return is_grouped

    def _note_priority(self, stored: RecordRow) -> int | None:
        """Notes a batch that has priorities. Returns the priority of all its records, or None if
        the batch needs rows."""
        batch_features = row_features(stored)
        if not batch_features & SCHEDULED:
            return 0
        if batch_features & OWN_TIMES:
            return None
        lowest, highest = priority_range(batch_features, row_columns(stored), self._settings)
        self._priorities_end = max(self._priorities_end, stored.next_offset)
        return highest if lowest == highest else None
