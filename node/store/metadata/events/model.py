"""Defines the rows and the command of the event log.

An event records an operation on a resource, such as a purge or a deletion. Repetitions by the same
caller are merged into one event with a count. The log has at most EVENTS_MAX events.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum

from cluster.controller.commands import CatalogCommand

EVENTS_MAX = 5_000
RECENT_KEYS_MAX = 5
SERIES_GAP_MS = 300_000  # After a longer pause, an equal action becomes an event of its own.
NOT_COUNTED = -1
UNROUTABLE = "Unroutable"
UNDELIVERED = "Undelivered"
IGNORED_SETTING = "IgnoredSetting"


class Scope(IntEnum):
    """Has the values of the public EventScope."""

    QUEUE = 1
    TOPIC = 2
    SUBSCRIPTION = 3
    EXCHANGE = 4
    MQTT = 5
    POLICY = 6
    GROUP = 7
    NAMESPACE = 8
    CLUSTER = 9


@dataclass(frozen=True, slots=True)
class EventResource:
    """Names a resource as clients do. `topic` and `subscription` are its names in ACL entries."""

    scope: Scope
    namespace: str = ""
    name: str = ""
    topic: str = ""
    subscription: str = ""
    former_names: tuple[str, ...] = ()  # of a copy, whose deny entries must outlive it


@dataclass(frozen=True, slots=True)
class EventCaller:
    """Identifies a client, or the broker if all fields are empty."""

    principal: str = ""
    host: str = ""
    protocol: str = ""


BROKER = EventCaller()


@dataclass(frozen=True, slots=True)
class StoredEvent:
    """The stored form of an Event of events.proto.

    `resource_id` distinguishes successive resources with the same name. An event that
    `is_continuous` is one ongoing activity, so merging its reports leaves `count` at 1.
    """

    operation: str
    resource: EventResource
    resource_id: str = ""
    caller: EventCaller = BROKER
    number: int = 0
    first_at_ms: int = 0
    at_ms: int = 0
    count: int = 1
    messages: int = NOT_COUNTED
    policy: str = ""
    detail: str = ""
    deleted: bool = False
    is_continuous: bool = False
    recent_keys: tuple[str, ...] = ()

    @property
    def kind(self) -> tuple[str, bool]:
        """The event's class for eviction: a full log drops events of its most frequent kind."""
        return self.operation, self.messages > 0

    @property
    def source(self) -> tuple[str, EventCaller]:
        """Where the event came from. Within a kind, the most frequent sources are evicted first."""
        return self.resource.namespace, self.caller

    def repeats_deletion(self, earlier: StoredEvent) -> bool:
        """Returns whether two callers have raced to delete one resource."""
        is_same_resource = self.resource_id != "" and self.resource_id == earlier.resource_id
        return self.deleted and earlier.deleted and is_same_resource

    def continued_by(self, later: StoredEvent) -> StoredEvent | None:
        """Returns this event merged with `later`, the next event of the same operation and
        resource, or None if they must stay separate."""
        if self.operation == UNROUTABLE:  # This event is the exchange's running total.
            return self.plus(later) if self.resource_id == later.resource_id else None
        if later.repeats_deletion(self):
            return self
        is_recent = later.first_at_ms - self.at_ms <= SERIES_GAP_MS
        return self.plus(later) if is_recent and self._traits() == later._traits() else None

    def plus(self, later: StoredEvent) -> StoredEvent:
        """Merges a later event into this one."""
        counted = [event.messages for event in (self, later) if event.messages != NOT_COUNTED]
        keys = tuple(dict.fromkeys(later.recent_keys + self.recent_keys))
        return replace(
            later,
            first_at_ms=min(self.first_at_ms, later.first_at_ms),
            at_ms=max(self.at_ms, later.at_ms),
            count=1 if self.is_continuous else self.count + later.count,
            messages=sum(counted) if counted else NOT_COUNTED,
            recent_keys=keys[:RECENT_KEYS_MAX],
        )

    def _traits(self) -> tuple[object, ...]:
        """Returns the fields that must be equal for two events to be merged."""
        return self.kind, self.caller, self.policy, self.detail, self.deleted


@dataclass(frozen=True, slots=True)
class EventWriter:
    """Identifies a node's latest command. `run` changes when the node restarts."""

    node_id: int
    run: str
    sequence: int


class RecordEvents(CatalogCommand):
    """Adds events, unless this or a later command of the writer has been applied.

    Only a command that `is_awaited` raises the catalog's version, which readers can wait for. The
    others leave the caches alone that depend on that version.
    """

    writer: EventWriter
    events: tuple[StoredEvent, ...]
    is_awaited: bool
