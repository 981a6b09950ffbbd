"""Decides whether a stored record is one that a queue subscription would deliver.

A right on a subscription covers only these records. Every request that reads through a
subscription without taking a lease must therefore apply these rules.
"""

from __future__ import annotations

from dataclasses import replace

from node.base.filters.cel import record_filter
from node.base.filters.records import record_predicate
from node.base.filters.subjects import matches_subject
from node.base.work.pace import in_turns, pause_if_due
from node.partition.queues.queue import Queue
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.storage.record_index import RecordRow
from quorumq.v1.messaging_pb2 import StartPosition
from quorumq.v1.records_pb2 import Record


def is_excluded(settings: QueueSettings, record: Record) -> bool:
    """Returns whether the current filters of a queue reject a record."""
    if settings.subject_filter and not matches_subject(settings.subject_filter, record.subject):
        return True
    is_wanted = record_predicate(settings.filter, settings.selector)
    return is_wanted is not None and not is_wanted(record)


class PacedFilter:
    """Applies `is_excluded` to the records of one request, and lets the event loop run."""

    def __init__(self, settings: QueueSettings) -> None:
        self._settings = settings
        self._length = len(settings.subject_filter) + len(settings.filter) + len(settings.selector)
        self._other_settings = replace(settings, filter="")
        self.is_empty = not self._length

    async def excludes(self, body: bytes) -> bool:
        """Returns whether the queue's filters reject this serialized record."""
        if self.is_empty:
            return False
        await pause_if_due()
        record = Record.FromString(body)
        settings = self._settings
        if settings.filter and not await in_turns(record_filter(settings.filter).steps(record)):
            return True
        return is_excluded(self._other_settings, record)


def precedes_start(row: Subscription, queue: Queue, stored: RecordRow, offset: int) -> bool:
    """Returns whether a record lies before the position at which the queue was opened."""
    if stored.entry_index > queue.number:  # The number is the index of the opening entry.
        return False
    start = StartPosition.FromString(row.start)
    match start.WhichOneof("at"):
        case "earliest":
            return False
        case "offset":
            return offset < start.offset
        case "time_ms":
            return stored.append_time_ms < start.time_ms
        case _:
            return stored.append_time_ms <= row.created_at_ms
