"""What node/ keeps in the controller's catalog: topics, subscriptions, producers, and their limits.

As the cluster's own rows (cluster/controller/model.py) these are frozen, and numbers that identify
come from counters and are never given twice.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import IntEnum

from cluster.controller.model import GroupOwner

REPLICATION_FACTOR = 3  # by default, if there are as many nodes

# Every replica must have the same limits: they are constants of the machine version, not settings
# of a node. When full: refused with QUOTA.
TOPICS_MAX = 10_000
PARTITIONS_PER_TOPIC_MAX = 1000
SUBSCRIPTIONS_MAX = 20_000
SUBSCRIPTIONS_PER_TOPIC_MAX = 1000
NAMED_PRODUCERS_MAX = 100_000
DELETED_TOPICS_MAX = 1024  # beyond it the oldest is forgotten
PRODUCER_IDS_MAX = 1_000_000  # in one block
SETTINGS_BYTES_MAX = 16 * 1024
NUMBER_MAX = 2**53 - 1  # what JavaScript can hold
EPOCH_MAX = 2**31 - 1
SLOTS_PER_PARTITION = 64
GROWTHS_MAX = 64  # of one topic

_NAME_PART = r"[A-Za-z0-9._-]{1,200}"
_TOPIC_NAME = re.compile(f"{_NAME_PART}/{_NAME_PART}")
_SHORT_NAME = re.compile(_NAME_PART)


def is_topic_name(name: str) -> bool:
    """A full name of a topic or producer, `namespace/name`."""
    return _TOPIC_NAME.fullmatch(name) is not None


def namespace_of(name: str) -> str:
    """Returns the namespace of a full name."""
    return name.partition("/")[0]


def is_short_name(name: str) -> bool:
    """A subscription's name."""
    return _SHORT_NAME.fullmatch(name) is not None


class SubscriptionKind(IntEnum):
    STREAM = 1
    QUEUE = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicCounters:
    """The single row of numbers to be given next."""

    next_topic: int = 1
    next_subscription: int = 1
    next_producer_id: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicGrowth:
    """Records one addition of partitions, after which the topic had `partitions`.

    There is a boundary offset for each earlier partition, below which are the records of the keys
    that moved. Subscriptions with numbers below `next_subscription` existed before.
    """

    partitions: int
    boundary_offsets: tuple[int, ...]
    next_subscription: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Topic(GroupOwner):
    """`slot_map`: little-endian u16 partition numbers, one per slot; empty = slot mod
    partitions."""

    topic_id: str
    partitions: int
    settings: bytes
    settings_version: int
    created_at_ms: int
    partition_epoch: int = 1
    slot_map: bytes = b""
    restored_by: str = ""  # the mark of the restore that created it
    is_hidden: bool = False  # that restore is not complete yet
    growths: tuple[TopicGrowth, ...] = ()  # oldest first
    pending_partitions: int = 0  # the count that an unfinished growth will reach

    @property
    def hash_slots(self) -> int:
        return len(self.slot_map) // 2 or self.partitions * SLOTS_PER_PARTITION

    @property
    def initial_partitions(self) -> int:
        return len(self.growths[0].boundary_offsets) if self.growths else self.partitions

    def growth_of(self, partition: int) -> TopicGrowth | None:
        """Returns the growth that added the partition, or None for an initial one."""
        for growth in self.growths:
            if len(growth.boundary_offsets) <= partition < growth.partitions:
                return growth
        return None

    def was_added_after(self, partition: int, subscription: Subscription) -> bool:
        growth = self.growth_of(partition)
        return growth is not None and subscription.number < growth.next_subscription

    def partition_of_slot(self, slot: int) -> int:
        assert 0 <= slot < self.hash_slots, f"slot {slot} of {self.hash_slots}"
        if not self.slot_map:
            return slot % self.partitions
        return int.from_bytes(self.slot_map[2 * slot : 2 * slot + 2], "little")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedTopic:
    """Makes a repeated delete harmless, and TOPIC_REPLACED differ from TOPIC_NOT_FOUND."""

    number: int
    topic_id: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription:
    """`start`: where it begins, opaque; not part of the settings that make two creates equal."""

    number: int
    subscription_id: str
    topic: int  # the topic's number
    name: str
    kind: SubscriptionKind
    settings: bytes
    settings_version: int
    start: bytes
    created_at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedProducer:
    producer_id: int
    name: str
    epoch: int
    opened_at_ms: int
    owner: str = ""  # the principal that may use the name; empty until one claims it
