"""Finds what protects the messages that a request would remove, by this node's catalog."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused, protection_refusal
from node.store.metadata.protection import Protection, records_protection, subscription_protection
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import settings_of


def refusal_by(protection: Protection, consequence: str = "") -> RequestRefused:
    """`consequence` says what a request would do, if its name does not."""
    text = protection.text()
    return protection_refusal(f"{consequence}, but {text}" if consequence else text)


def protection_of(
    catalog: TopicTables, topic: Topic, row: Subscription | None
) -> Protection | None:
    """Returns what protects a subscription, or without one the records of the topic."""
    return subscription_protection(catalog, row) if row else records_protection(catalog, topic)


def backlog_protection(catalog: TopicTables, topic: Topic, name: str = "") -> Protection | None:
    """Returns what protects a topic that deletes whatever a subscription skips, because all its
    subscriptions except for the named one are temporary."""
    found = records_protection(catalog, topic) if settings_of(topic).retention_consumed else None
    rows = catalog.consuming_subscriptions(topic.number) if found else []
    others = (row for row in rows if row.name != name)
    return None if any(subscription_protection(catalog, row) for row in others) else found
