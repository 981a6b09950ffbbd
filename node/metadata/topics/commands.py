"""What can be asked of the catalog about topics, subscriptions and producers, and what it answers.

As with the cluster's own commands (cluster/controller/commands.py), absent values are 0, "" or (),
and one that may be sent again is either idempotent ("again: ...") or harmless when repeated.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from cluster.controller.commands import CatalogCommand, CatalogReply
from node.metadata.topics.model import SubscriptionKind


class TopicReason(StrEnum):
    """Why a command was refused, beside CatalogReason. Reasons of the public errors."""

    BAD_NAME = "BAD_NAME"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    TOPIC_NOT_FOUND = "TOPIC_NOT_FOUND"
    TOPIC_REPLACED = "TOPIC_REPLACED"
    SUBSCRIPTION_NOT_FOUND = "SUBSCRIPTION_NOT_FOUND"


# ---------------------------------------------------------------------------------------- commands


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateTopic(CatalogCommand):
    """`assignment`: node ids, replication_factor a partition, partition 0 first; in each the first
    is the preferred leader (placement.assign). Again with equal settings: the existing one."""

    name: str
    partitions: int
    replication_factor: int
    settings: bytes
    assignment: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AlterTopic(CatalogCommand):
    """Replace the settings, and unless 0 the replication factor, if `settings_version` is still the
    topic's. Again: no change."""

    topic_id: str
    settings_version: int
    settings: bytes
    replication_factor: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginGrowth(CatalogCommand):
    """Notes that the topic is to have this many partitions, unless it has them or is growing.

    The `assignment` of the added partitions is only checked.
    """

    topic_id: str
    partitions: int
    assignment: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishGrowth(CatalogCommand):
    """Adds the pending partitions, once all others are fenced for `partition_epoch`. A repeat
    changes nothing."""

    topic_id: str
    partition_epoch: int
    boundary_offsets: tuple[int, ...]
    assignment: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteTopic(CatalogCommand):
    """Its groups go with it. Again: OK."""

    topic_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateSubscription(CatalogCommand):
    """Again with equal kind and settings: the existing one."""

    topic_id: str
    name: str
    kind: SubscriptionKind
    settings: bytes
    start: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class AlterSubscription(CatalogCommand):
    subscription_id: str
    settings_version: int
    settings: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteSubscription(CatalogCommand):
    """Refused when unknown: a repeat may see SUBSCRIPTION_NOT_FOUND."""

    subscription_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AllocateProducerIds(CatalogCommand):
    """A block of ids for one node to hand out. Again: another block, the first is lost."""

    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AdvanceVersion(CatalogCommand):
    """Raises the catalog version and changes nothing else. It is never proposed: `quorumq migrate`
    writes it in place of a command that no longer exists."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenNamedProducer(CatalogCommand):
    """The name's id, its epoch raised by one. Again: raised once more, harmless.

    `owner` claims the name for a principal, and is refused if another one has it, unless
    `takes_over` is set. Without an owner, the name opens in any case and keeps its owner.
    """

    name: str
    owner: str = ""
    takes_over: bool = False


# ----------------------------------------------------------------------------------------- replies


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicCreated(CatalogReply):
    topic_id: str
    already_existed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicAltered(CatalogReply):
    """`operation_id`: "" unless replicas have to be moved."""

    settings_version: int
    operation_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionCreated(CatalogReply):
    subscription_id: str
    already_existed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionAltered(CatalogReply):
    settings_version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ProducerIdsAllocated(CatalogReply):
    first: int
    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedProducerOpened(CatalogReply):
    producer_id: int
    epoch: int
