"""Defines the catalog commands on topics, subscriptions and producers, and their replies.

As in cluster/controller/commands.py, an absent value is 0, "" or (). A command that may be retried
is either idempotent or harmless when repeated.
"""

from __future__ import annotations

from enum import StrEnum

from cluster.controller.commands import CatalogCommand, CatalogReply
from node.store.metadata.topics.model import ClosedTopic, IdleMark, SubscriptionKind


class TopicReason(StrEnum):
    """Adds to `CatalogReason`. The values are also the reasons of the public errors."""

    BAD_NAME = "BAD_NAME"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    READ_ONLY = "READ_ONLY"
    TOPIC_NOT_FOUND = "TOPIC_NOT_FOUND"
    TOPIC_REPLACED = "TOPIC_REPLACED"
    SUBSCRIPTION_NOT_FOUND = "SUBSCRIPTION_NOT_FOUND"


# Commands


class CreateTopic(CatalogCommand):
    """Creates a topic. A repeat with equal settings returns the existing one.

    `assignment` lists `replication_factor` node ids for each partition in order. The first node of
    each partition is its preferred leader (see `placement.assign`).

    The assignment of a topic that `is_shared` is that of all shared groups that are still missing.
    The first such topic gives their internal topic its `group_settings`.
    """

    name: str
    partitions: int
    replication_factor: int
    settings: bytes
    assignment: tuple[int, ...]
    is_shared: bool = False
    group_settings: bytes = b""


class AlterTopic(CatalogCommand):
    """Replaces the settings, and the replication factor unless it is 0, provided that
    `settings_version` is still current. A repeat changes nothing."""

    topic_id: str
    settings_version: int
    settings: bytes
    replication_factor: int = 0
    moves_keys: bool = False  # The settings have another key hash.


class ActivateTopic(CatalogCommand):
    """Makes an inert copy an ordinary topic, which keeps its former names."""

    topic_id: str


class AddDeniedSources(CatalogCommand):
    """Adds the same denied sources to those of the topics that exist."""

    topic_ids: tuple[str, ...]
    sources: tuple[str, ...]


class RaiseReplication(CatalogCommand):
    """Raises the replication factor of each topic that still has its entry of `settings_versions`,
    if the cluster allows it. A repeat changes nothing."""

    topic_ids: tuple[str, ...]
    settings_versions: tuple[int, ...]
    replication_factor: int


class BeginGrowth(CatalogCommand):
    """Notes that the topic is to have this many partitions, unless it has them or is growing.

    The `assignment` of the added partitions is only checked.
    """

    topic_id: str
    partitions: int
    assignment: tuple[int, ...]


class FinishGrowth(CatalogCommand):
    """Adds the pending partitions, once all others are fenced for `partition_epoch`. A repeat
    changes nothing."""

    topic_id: str
    partition_epoch: int
    boundary_offsets: tuple[int, ...]
    assignment: tuple[int, ...]


class CloseTopics(CatalogCommand):
    """Closes those of the topics that are open. A late repeat only delays their records."""

    numbers: tuple[int, ...]


class ReopenTopics(CatalogCommand):
    """Ends exactly these closings. A repeat changes nothing."""

    closed: tuple[ClosedTopic, ...]


class AlterSubscription(CatalogCommand):
    subscription_id: str
    settings_version: int
    settings: bytes


class DeleteTopic(CatalogCommand):
    """Deletes a topic with its groups. A repeat succeeds.

    The deletion is refused unless the topics in `closed` have stayed closed, and it reopens them.
    The queues in `remnants` stay with these settings, for their dead letters (see remnants.py).
    """

    topic_id: str
    closed: tuple[ClosedTopic, ...] = ()
    remnants: tuple[AlterSubscription, ...] = ()


class CreateSubscription(CatalogCommand):
    """Creates a subscription. A repeat with equal kind and settings returns the existing one."""

    topic_id: str
    name: str
    kind: SubscriptionKind
    settings: bytes
    start: bytes = b""


class DeleteSubscription(CatalogCommand):
    """Deletes a subscription. A repeat is refused with SUBSCRIPTION_NOT_FOUND."""

    subscription_id: str
    closed: tuple[ClosedTopic, ...] = ()  # as in DeleteTopic
    remnants: tuple[AlterSubscription, ...] = ()  # likewise; it has at most this subscription


class SetIdleMarks(CatalogCommand):
    """Stores the marks of the subscriptions that still exist. An empty digest removes a mark."""

    marks: tuple[IdleMark, ...]


class AllocateProducerIds(CatalogCommand):
    """Allocates a block of ids to one node. A repeat allocates another, and wastes the first."""

    count: int


class AdvanceVersion(CatalogCommand):
    """Raises the catalog version and changes nothing else. It is never proposed: `quorumq migrate`
    writes it in place of a command that no longer exists."""


class OpenNamedProducer(CatalogCommand):
    """Returns the name's producer id and increments its epoch. A repeat harmlessly does so again.

    `owner` claims the name for a principal, and is refused if another one has it, unless
    `takes_over` is set. Without an owner, the name opens in any case and keeps its owner.
    """

    name: str
    owner: str = ""
    takes_over: bool = False


# Replies


class TopicCreated(CatalogReply):
    topic_id: str
    already_existed: bool


class TopicAltered(CatalogReply):
    """`operation_id` is empty unless replicas have to be moved."""

    settings_version: int
    operation_id: str


class SubscriptionCreated(CatalogReply):
    subscription_id: str
    already_existed: bool


class SubscriptionAltered(CatalogReply):
    settings_version: int


class ProducerIdsAllocated(CatalogReply):
    first: int
    count: int


class NamedProducerOpened(CatalogReply):
    producer_id: int
    epoch: int
