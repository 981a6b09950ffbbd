"""Defines the catalog commands that restore a backup. Each of them may be repeated."""

from __future__ import annotations

from cluster.controller.commands import CatalogCommand
from node.store.metadata.security.model import StoredAcl, StoredQuota, StoredToken, StoredUser
from node.store.metadata.topics.commands import CreateTopic
from node.store.metadata.topics.model import NamedProducer, TopicGrowth


class CreateHiddenTopic(CatalogCommand):
    """Creates a topic that reserves its name, but that clients cannot see yet."""

    backup_id: str
    original_id: str
    topic: CreateTopic
    created_at_ms: int
    growths: tuple[TopicGrowth, ...] = ()  # which determine the slot map


class EndHiddenTopic(CatalogCommand):
    """Makes a hidden topic visible or deletes it. A visible topic is never deleted."""

    topic_id: str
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
