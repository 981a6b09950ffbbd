"""Converts between subscriptions and their names of the form TOPIC::SUBSCRIPTION."""

from __future__ import annotations

from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.names import SEPARATOR, escape, unescape
from node.store.metadata.topics.tables import TopicTables


def subscription_name(topic: Topic, row: Subscription) -> str:
    """Uses a part as it is stored if its given form is unknown, or would hide the separator."""
    short = topic.name.partition("/")[2]
    given = unescape(row.name)
    is_clear = given and SEPARATOR not in f":{given}"
    return f"{unescape(short) or short}{SEPARATOR}{given if is_clear else row.name}"


def named_subscription(
    catalog: TopicTables, namespace: str, name: str
) -> tuple[Topic, Subscription] | None:
    """Returns the existing queue subscription that the name stands for. Raises BAD_NAME."""
    first, _, last = name.rpartition(SEPARATOR)
    if not (first and last):
        return None
    for short in (escape(first), first):
        if (topic := catalog.topic_by_name(f"{namespace}/{short}")) is not None:
            for one in (escape(last), last):
                row = catalog.subscription_by_name(topic.number, one)
                if row is not None and row.kind is SubscriptionKind.QUEUE:
                    return topic, row
    return None
