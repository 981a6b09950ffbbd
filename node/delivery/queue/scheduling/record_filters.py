"""Decides which records of a batch a subscription wants, without blocking the event loop.

A filter can take longer than a time slice, even for one record. `select` may therefore decide only
some of the records, and the caller continues after those. For example, it is asked about 5 records
from delta 10 on, and returns `(0b101, 3)`. The deltas 10 and 12 are wanted, 11 is not, and the next
call begins at 13. If it returns a count of 0, it has kept its progress within the first record.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from node.base.filters.cel import record_filter
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector, compile_selector
from node.base.work.steps import Steps
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.redis_streams.index import row_ids
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow


def is_addressee(queue: Queue, reader: BatchReader, stored: RecordRow) -> bool:
    """Returns whether a redriven batch is meant for this queue."""
    named = reader.columns(stored).subscription_id
    return reader.store.machine.mirror.addressee(named) == queue.subscription_id


class _Evaluation(NamedTuple):
    """Holds the unfinished evaluation of the filter `text` for the record at `offset`."""

    offset: int
    text: str
    steps: Steps[bool]


class RecordFilters:
    """Applies the subject filter, the CEL filter and the JMS selector of one queue, in this order.

    The partition's reader matches the subject filters of all queues at once, so this one is
    registered there until `close`.
    """

    def __init__(self, queue: Queue, reader: BatchReader, settings: QueueSettings) -> None:
        self._queue = queue
        self._reader = reader
        self._settings = settings
        self._selector: Selector | None = None
        self._evaluation: _Evaluation | None = None
        if settings.subject_filter:
            reader.subjects.add(settings.subject_filter)

    def configure(self, settings: QueueSettings) -> None:
        if settings.subject_filter != self._settings.subject_filter:
            self.close()
            if settings.subject_filter:
                self._reader.subjects.add(settings.subject_filter)
        self._settings = settings

    def close(self) -> None:
        if self._settings.subject_filter:
            self._reader.subjects.remove(self._settings.subject_filter)

    def select(self, stored: RecordRow, first: int, count: int) -> tuple[int, int]:
        """Returns the wanted bits, where bit 0 is the batch's offset delta `first`, and how many of
        the `count` records it has decided."""
        reader = self._reader
        settings = self._settings
        wanted = range_bits(0, count)
        if row_features(stored) & ADDRESSED:  # a redriven batch bypasses its subscription's filters
            return wanted if is_addressee(self._queue, self._reader, stored) else 0, count
        if skipped := self._skipped_by_group(stored, first):
            return 0, min(count, skipped)
        if settings.subject_filter:
            matches, end = reader.match(stored, settings.subject_filter, first, first + count)
            count = end - first
            wanted = matches >> first & range_bits(0, count)
        if wanted and settings.filter:
            wanted, count = self._apply_filter(stored, first, wanted, count)
        if wanted and settings.selector:
            wanted, count = self._apply_selector(stored, first, wanted, count)
        return wanted, count

    def _skipped_by_group(self, stored: RecordRow, first: int) -> int:
        """Returns how many records from offset delta `first` on a Redis group does not want,
        because it was set to an id that the stream had not reached."""
        group = self._queue.group
        if group is None or not group.last_id:
            return 0
        return max(0, bisect_right(row_ids(self._reader.store, stored), group.last_id) - first)

    def _apply_filter(
        self, stored: RecordRow, first: int, wanted: int, count: int
    ) -> tuple[int, int]:
        """Narrows the result of `select`. A costly record may need several time slices."""
        text = self._settings.filter
        records = self._reader.records(stored)
        passes = record_filter(text)
        has_time = self._reader.budget.time_slice()
        for delta in offsets_of(0, wanted):
            offset = stored.base_offset + first + delta
            evaluation = self._evaluation
            if evaluation is None or (evaluation.offset, evaluation.text) != (offset, text):
                evaluation = _Evaluation(offset, text, passes.steps(records[first + delta]))
                self._evaluation = evaluation
            try:
                while True:
                    next(evaluation.steps)
                    if not has_time():
                        return wanted & range_bits(0, delta), delta
            except StopIteration as verdict:
                if not verdict.value:
                    wanted ^= 1 << delta
            self._evaluation = None
            if not has_time():
                return wanted & range_bits(0, delta + 1), delta + 1
        return wanted, count

    def _apply_selector(
        self, stored: RecordRow, first: int, wanted: int, count: int
    ) -> tuple[int, int]:
        """Narrows the result of `select` by the JMS selector, for one time slice."""
        text = self._settings.selector
        records = self._reader.records(stored)
        has_time = self._reader.budget.time_slice()
        if self._selector is None or self._selector.text != text:
            self._selector = compile_selector(text)
        for delta in offsets_of(0, wanted):
            values = selector_lookup(records[first + delta])
            if not self._selector.selects(values):
                wanted ^= 1 << delta
            if not has_time():
                return wanted & range_bits(0, delta + 1), delta + 1
        return wanted, count
