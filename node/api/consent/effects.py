"""Defines the value with which a call describes what it does to stored messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import Flag, StrEnum, auto
from typing import NamedTuple

from google.protobuf.message import Message

from node.messaging.policies.impact_estimate import PlannedChange
from node.messaging.queues.handle import QueueHandle
from node.store.metadata.events.model import EventResource
from node.store.metadata.events.names import topic_resource


class Kind(StrEnum):
    """States what a call does to its parts. Errors use the value."""

    DELETES = "this deletion"
    PURGES = "this purge"
    SEEKS = "this seek"
    MOVES = "this move"
    ALTERS = "this change"


class Records(Flag):
    """Selects the records that a call takes from a resource."""

    # The gate only logs the call: it takes none, or names each record, which a protection allows.
    UNCOUNTED = 0
    WAITING = auto()
    LEASED = auto()
    LETTERS = auto()  # the dead letters that have not left their queue
    STORED = auto()  # all records of the topic, even consumed ones
    UNSETTLED = WAITING | LEASED
    ALL = UNSETTLED | LETTERS


class Part(NamedTuple):
    """Describes what a call takes from one queue, subscription or topic."""

    resource: EventResource
    records: Records = Records.UNCOUNTED
    # The partitions that it reaches, each with the offset at which it stops, if any. Empty = all.
    ends: Mapping[int, int | None] = {}
    queue: QueueHandle | None = None
    # Counts the records below the given offsets that a filter selects. None = it took too long.
    count_selected: Callable[[Mapping[int, int]], Awaitable[int | None]] | None = None


class Effect(NamedTuple):
    kind: Kind
    parts: Sequence[Part] = ()
    # The settings and routes after the call, by which any queue may lose messages.
    planned: PlannedChange | None = None
    needs_consent: bool = False  # The call's name does not say that it removes messages.
    warnings: Iterable[str] = ()
    # It is served instead of a request whose meaning changes with time, such as a seek to the end.
    resolved: Message | None = None


NO_EFFECT = Effect(Kind.ALTERS)


def removal_from(topic: str) -> Effect:
    """Describes a call that removes any records of a topic, and that has no preview."""
    return Effect(Kind.PURGES, [Part(topic_resource(topic), Records.STORED)])
