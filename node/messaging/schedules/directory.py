"""Finds the schedules in this node's catalog, and decodes each revision once."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from node.messaging.schedules.timeline import next_at_ms
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import SCHEDULE_KIND, StoredObject
from node.store.metadata.read_only import read_only_refusal
from node.v1.schedules_pb2 import StoredSchedule


@dataclass(frozen=True, slots=True, eq=False)
class Schedule:
    """Holds one revision of a schedule. Instances are shared, so `stored` must not be modified."""

    row: StoredObject
    stored: StoredSchedule
    topic: str
    subscription: str  # It is empty unless the target is a queue.
    creator: str
    next_at_ms: int  # 0 means that it has finished.
    planned_at_ms: int  # when its next occurrences were last computed
    blocked_at_ms: int  # since when its occurrences are refused, or 0
    is_pending: bool  # The transaction that creates it is not known to have committed.

    def replaced_by(self, stored: StoredSchedule, request_id: int) -> PutObject:
        row = self.row
        value = stored.SerializeToString()
        return PutObject.over(row, row.kind, row.name, value, request_id)


class ScheduleDirectory:
    """Caches decoded schedules until the catalog changes. A key is NAMESPACE/ESCAPED_ID."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._version = 0
        self._schedules: dict[str, Schedule] = {}
        self._writable_version = 0
        self._writable: list[Schedule] = []

    def get(self, key: str) -> Schedule | None:
        row = self._catalog.object_by_name(SCHEDULE_KIND, key)
        return None if row is None else self.decode(row)

    def all(self) -> Mapping[str, Schedule]:
        """Returns a snapshot by key, which includes pending and recently finished schedules."""
        if self._version != self._catalog.alterations:
            decoded = map(self.decode, self._catalog.objects_of(SCHEDULE_KIND))
            self._schedules = {schedule.row.name: schedule for schedule in decoded if schedule}
            self._version = self._catalog.alterations
        return self._schedules

    def writable(self) -> Collection[Schedule]:
        """Returns the schedules whose topics are not read-only."""
        schedules = self.all().values()
        catalog = self._catalog
        if not catalog.mirrors:
            return schedules
        if self._writable_version != catalog.alterations:
            self._writable = [schedule for schedule in schedules if not self.is_read_only(schedule)]
            self._writable_version = catalog.alterations
        return self._writable

    def is_read_only(self, schedule: Schedule) -> bool:
        topic = self._catalog.topic_by_id(schedule.row.topic_id) if self._catalog.mirrors else None
        return topic is not None and read_only_refusal(self._catalog, topic.number) is not None

    def decode(self, row: StoredObject) -> Schedule | None:
        cached = self._schedules.get(row.name)
        if cached is not None and cached.row is row:
            return cached
        # Only a restore can store an unchecked value, or one without a topic.
        try:
            stored = StoredSchedule.FromString(row.value)
        except DecodeError:
            return None
        if (topic := self._catalog.topic_by_id(row.topic_id)) is None:
            return None
        subscription = self._catalog.subscription_by_id(row.subscription_id)
        return Schedule(
            row,
            stored,
            topic=topic.name,
            subscription=subscription.name if subscription else "",
            creator=stored.creator.name,
            next_at_ms=next_at_ms(stored.progress),
            planned_at_ms=stored.progress.planned_at_ms,
            blocked_at_ms=stored.progress.blocked_at_ms,
            is_pending=bool(stored.awaited_session),
        )
