"""Defines the rows and the ids of shared topics, and their limits.

The shared groups are the partitions of an internal topic. An instance's id takes the place of a
Raft group's id everywhere.
"""

from __future__ import annotations

from dataclasses import dataclass

from node.store.metadata.objects.model import StoredObject
from node.store.metadata.topics.model import IdleMark, Subscription, Topic

SHARED_TOPICS_MAX = 2_000_000
SHARED_GROUPS = 16
# A fan-out costs a Raft round in each group, so there are no more than the members and topics need.
FIRST_GROUPS = 3
TOPICS_PER_GROUP = 128
# Consecutive topics go to the same group, so that a burst of new ones shares Raft rounds.
CONSECUTIVE_TOPICS = 32

FIRST_INSTANCE_ID = 1 << 52  # No group id reaches it, and JavaScript can still represent it.
_SLOT_BITS = 8


def instance_id(topic: int, slot: int) -> int:
    """Returns the id for a topic's number and its *slot*, the position of its shared group."""
    return FIRST_INSTANCE_ID | (topic << _SLOT_BITS) | slot


def topic_of_instance(group_id: int) -> int:
    return (group_id - FIRST_INSTANCE_ID) >> _SLOT_BITS


def slot_of_instance(group_id: int) -> int:
    return group_id & ((1 << _SLOT_BITS) - 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedCounters:
    """Counts the shared rows, and delimits the notices of each shared group.

    A *notice* names a topic whose rows have changed. The group's leader loads that instance, which
    might otherwise never act on its new settings or be deleted.
    """

    topics: int = 0
    subscriptions: int = 0
    topics_ever: int = 0
    # By slot: the number of the oldest stored notice, and the number that the next one gets.
    first_notices: tuple[int, ...] = (0,) * SHARED_GROUPS
    next_notices: tuple[int, ...] = (0,) * SHARED_GROUPS


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedRows:
    """All rows of one shared topic, which are stored together. `objects` define its named
    queues."""

    topic: Topic
    subscriptions: tuple[Subscription, ...]
    objects: tuple[StoredObject, ...]
    idle_marks: tuple[IdleMark, ...]
