"""Converts between subscriptions and their names of the form TOPIC::SUBSCRIPTION."""

from __future__ import annotations

from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.names import SEPARATOR, escape, unescape
from node.store.metadata.topics.tables import TopicTables


def subscription_name(topic: Topic, row: Subscription) -> str:
    """Returns TOPIC::SUBSCRIPTION with both parts unescaped, as clients know them.

    A part stays in its stored form if it cannot be unescaped, or would make the separator
    ambiguous.
    """
    stored_topic = topic.name.partition("/")[2]
    topic_part = unescape(stored_topic) or stored_topic
    subscription_part = unescape(row.name)
    if not subscription_part or SEPARATOR in f":{subscription_part}":
        subscription_part = row.name
    return f"{topic_part}{SEPARATOR}{subscription_part}"


def named_subscription(
    catalog: TopicTables, namespace: str, name: str
) -> tuple[Topic, Subscription] | None:
    """Returns the existing queue subscription that the name stands for. Raises BAD_NAME."""
    topic_part, _, subscription_part = name.rpartition(SEPARATOR)
    if not (topic_part and subscription_part):
        return None
    # Either part may be in the client's form or in the stored one.
    for stored_topic in (escape(topic_part), topic_part):
        if (topic := catalog.topic_by_name(f"{namespace}/{stored_topic}")) is not None:
            for stored_name in (escape(subscription_part), subscription_part):
                row = catalog.subscription_by_name(topic.number, stored_name)
                if row is not None and row.kind is SubscriptionKind.QUEUE:
                    return topic, row
    return None
