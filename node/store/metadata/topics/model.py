"""Defines the catalog rows for topics, subscriptions and producers, and their limits.

Like those in cluster/controller/model.py, the rows are frozen. Identifying numbers come from
counters and are never reused.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import IntEnum

from cluster import features
from cluster.controller.model import GroupOwner

QUEUE_SUBSCRIPTION = "queue"

REPLICATION_FACTOR = 3  # the default, if the cluster has that many nodes

# All replicas must apply the same limits, so these belong to the machine version and are not node
# settings. A command that exceeds one is refused with QUOTA.
TOPICS_MAX = 10_000
PARTITIONS_PER_TOPIC_MAX = 1000
# From features.MANY_GROUPS on, these two count only queues, and the next two count streams.
SUBSCRIPTIONS_MAX = 20_000
SUBSCRIPTIONS_PER_TOPIC_MAX = 1000
STREAMS_MAX = 40_000
STREAMS_PER_TOPIC_MAX = 20_000
QUEUES_PER_TOPIC_MAX = 5_000  # replaces SUBSCRIPTIONS_PER_TOPIC_MAX from features.MANY_QUEUES on
NAMED_PRODUCERS_MAX = 100_000
DELETED_TOPICS_MAX = 1024  # Beyond this, the oldest is forgotten.
PRODUCER_IDS_MAX = 1_000_000  # in one block
# A restored, salvaged or mirrored catalog skips this many ids, which may have been issued since.
PRODUCER_ID_MARGIN = 1 << 32
SETTINGS_BYTES_MAX = 16 * 1024
NUMBER_MAX = 2**53 - 1  # the largest safe integer in JavaScript
EPOCH_MAX = 2**31 - 1
SLOTS_PER_PARTITION = 64
GROWTHS_MAX = 64  # of one topic

# Its partitions coordinate transactions. The name is not valid, so no client can use the topic.
TRANSACTIONS_TOPIC = "$internal/transactions"
# Its partitions are the Raft groups of all shared topics.
SHARED_TOPIC = "$internal/shared"
# Its partitions hold the members of Kafka groups.
GROUPS_TOPIC = "$internal/groups"
# Its partitions hold the owners of MQTT client ids, and their wills.
MQTT_OWNERS_TOPIC = "$internal/mqtt"
INTERNAL_TOPICS = (TRANSACTIONS_TOPIC, SHARED_TOPIC, GROUPS_TOPIC, MQTT_OWNERS_TOPIC)
# The machine version from which each topic of coordinators can be created.
COORDINATOR_VERSIONS = {
    TRANSACTIONS_TOPIC: features.TRANSACTIONS,
    GROUPS_TOPIC: features.GROUP_COORDINATORS,
    MQTT_OWNERS_TOPIC: features.MQTT,
}

# In each namespace, this ordinary topic holds the retained MQTT messages.
RETAINED_TOPIC = "mqtt.retained"
# These begin the names of the queues of persistent sessions and of shared subscriptions.
SESSION_QUEUE_PREFIX = "mqtt-session-"
SHARE_QUEUE_PREFIX = "mqtt-share-"

# The object and the bindings of a stream queue refer to this subscription, which holds its settings
# and has no position. The name is not valid, so no client can use it.
STREAM_PLACEHOLDER = "$stream"

_NAME_PART = r"[A-Za-z0-9._-]{1,200}"
_TOPIC_NAME = re.compile(f"{_NAME_PART}/{_NAME_PART}")
_SHORT_NAME = re.compile(_NAME_PART)


def is_topic_name(name: str) -> bool:
    """Returns whether this is a full topic or producer name, `namespace/name`."""
    return _TOPIC_NAME.fullmatch(name) is not None


def namespace_of(name: str) -> str:
    """Returns the namespace of a full name."""
    return name.partition("/")[0]


def is_short_name(name: str) -> bool:
    """Returns whether this is a valid name without a namespace, such as a subscription's."""
    return _SHORT_NAME.fullmatch(name) is not None


class SubscriptionKind(IntEnum):
    STREAM = 1
    QUEUE = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicCounters:
    """Holds the next numbers to assign, in a single row."""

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
    """Describes a topic. `slot_map` has the partition of each hash slot as a little-endian u16. If
    it is empty, a slot belongs to partition `slot % partitions`."""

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
    is_shared: bool = False  # Its only partition is an instance in a shared group.
    founders: tuple[int, ...] = ()  # the replicas that copy that instance, during a move
    mirror: int = 0  # the number of the mirror that fills it, which makes it read-only
    source_id: str = ""  # its id at that mirror's source
    kept_until_ms: int = 0  # It is a copy that the mirror has set aside.
    # The rest is kept by backups and mirrors; see copies.py and policies/scope.py.
    former_names: tuple[str, ...] = ()  # before it was set aside or restored, oldest first
    is_inert: bool = False
    promotions_ms: tuple[int, ...] = ()
    denied_sources: tuple[str, ...] = ()  # see denied_sources.py

    @property
    def is_internal(self) -> bool:
        return self.name in INTERNAL_TOPICS

    @property
    def label(self) -> str:
        is_pool = self.name == SHARED_TOPIC
        return f"the shared queues and streams in {self.name}" if is_pool else self.name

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
    """Makes a repeated deletion succeed, and distinguishes TOPIC_REPLACED from TOPIC_NOT_FOUND."""

    number: int
    topic_id: str
    name: str
    was_closed: bool = False  # It was deleted on the condition that its queue was empty.


@dataclass(frozen=True, slots=True, kw_only=True)
class ClosedTopic:
    """Makes the leaders of a topic hold new records (node/log/closing.py)."""

    number: int
    version: int  # of the catalog when it was closed, which tells one closing from the next


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription:
    """Describes a subscription. `start` is its opaque start position, which is ignored when a
    repeated creation is compared with it."""

    number: int
    subscription_id: str
    topic: int  # the topic's number
    name: str
    kind: SubscriptionKind
    settings: bytes
    settings_version: int
    start: bytes
    created_at_ms: int
    source_id: str = ""  # the id under which the partitions of a mirrored topic know it

    @property
    def is_placeholder(self) -> bool:
        return self.name == STREAM_PLACEHOLDER


@dataclass(frozen=True, slots=True, kw_only=True)
class IdleMark:
    """Records that a subscription has been unused since the wall time `since_ms`, provided that the
    traces of its use still have this digest."""

    subscription: int  # the subscription's number
    digest: bytes = b""
    since_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedProducer:
    producer_id: int
    name: str
    epoch: int
    opened_at_ms: int
    owner: str = ""  # the principal that may use the name; empty until one claims it
