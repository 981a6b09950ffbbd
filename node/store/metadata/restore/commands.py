"""Defines the catalog commands that restore a backup. Each of them may be repeated."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.controller.commands import CatalogCommand
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.security.model import StoredAcl, StoredQuota, StoredToken, StoredUser
from node.store.metadata.topics.commands import CreateSubscription, CreateTopic
from node.store.metadata.topics.model import NamedProducer, Topic, TopicGrowth


class CreateHiddenTopic(CatalogCommand):
    """Creates a topic that reserves its name, but that clients cannot see yet."""

    backup_id: str
    original_id: str
    topic: CreateTopic
    created_at_ms: int
    growths: tuple[TopicGrowth, ...] = ()  # which determine the slot map
    former_names: tuple[str, ...] = ()
    is_inert: bool = False
    promotions_ms: tuple[int, ...] = ()
    denied_sources: tuple[str, ...] = ()


class EndHiddenTopic(CatalogCommand):
    """Makes a hidden topic visible or deletes it. A visible topic is never deleted."""

    topic_id: str
    discards: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class HiddenSharedTopic:
    """Describes a shared topic. Each of `queues` has the name of its subscription for an id."""

    original_id: str
    name: str
    settings: bytes
    created_at_ms: int
    subscriptions: tuple[CreateSubscription, ...]
    queues: tuple[StoredObject, ...]
    former_names: tuple[str, ...] = ()
    is_inert: bool = False
    promotions_ms: tuple[int, ...] = ()
    denied_sources: tuple[str, ...] = ()


class CreateHiddenSharedTopics(CatalogCommand):
    """Creates hidden shared topics with their rows, up to the first step that is refused. That
    refusal is the reply only if nothing has changed.

    `assignment` and `group_settings` are those of CreateTopic.
    """

    backup_id: str
    topics: tuple[HiddenSharedTopic, ...]
    replication_factor: int
    assignment: tuple[int, ...]
    group_settings: bytes


class EndHiddenTopics(CatalogCommand):
    """Works like EndHiddenTopic for those of the topics with these numbers that are hidden."""

    numbers: tuple[int, ...]
    discards: bool


class ImportRows(CatalogCommand):
    """Adds the rows that the catalog lacks, under new numbers, and replaces none.

    No producer id below `next_producer_id` is allocated afterwards.
    """

    backup_id: str
    next_producer_id: int
    producers: tuple[NamedProducer, ...]
    users: tuple[StoredUser, ...]
    tokens: tuple[StoredToken, ...]
    acls: tuple[StoredAcl, ...]
    quotas: tuple[StoredQuota, ...]


def restore_mark(backup_id: str, original_id: str = "") -> str:
    """Returns the text by which a repeated restore recognizes a topic or user that it created."""
    return f"restore {backup_id} {original_id}".rstrip()


def restore_of(topic: Topic) -> str:
    """Returns the topic's restore mark without its last word, which is its original id."""
    return topic.restored_by.rpartition(" ")[0]
