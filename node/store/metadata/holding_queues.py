"""Recognizes the queues in which the delayed messages of ActiveMQ's topics wait.

A holding queue has a topic of its own, and a length limit of 0. Each record therefore becomes a
dead letter when it is due, and the mover of dead letters stores it in the topic that it was sent
to. Clients cannot set the attribute that names this topic, so an ordinary queue may have any name.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache

from google.protobuf.message import DecodeError

from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.topics.model import Topic, is_topic_name
from node.store.metadata.topics.tables import TopicTables
from node.v1.objects_pb2 import QueueDefinition

HOLDING_SUFFIX = "__delayed"
HOLDING_ATTRIBUTE = "holds for"
# No exchange can have this name. Without one, the queue would drop its due records.
HOLDING_EXCHANGE = "amq.delayed"
_KEPT_CHARACTERS = 120


def holding_key(topic: str) -> str:
    """Returns the full name of a topic's holding queue, which is also that of the queue's topic."""
    key = topic + HOLDING_SUFFIX
    if is_topic_name(key):
        return key
    # The name is too long, so a hash replaces its end.
    namespace, _, name = topic.partition("/")
    digest = hashlib.sha256(name.encode()).hexdigest()
    return f"{namespace}/{name[:_KEPT_CHARACTERS]}.{digest}{HOLDING_SUFFIX}"


def held_for(catalog: TopicTables, name: str) -> str | None:
    """Returns the topic that the holding queue `name` serves, or None if it is no holding queue."""
    if not name.endswith(HOLDING_SUFFIX):
        return None
    stored = catalog.object_by_name(QUEUE_KIND, name)
    return None if stored is None else topic_of(name, stored.value)


def holding_topic(catalog: TopicTables, topic: str) -> Topic | None:
    """Returns the topic of the holding queue for `topic`, if there is one."""
    key = holding_key(topic)
    return catalog.topic_by_name(key) if held_for(catalog, key) else None


@lru_cache(maxsize=1_024)
def topic_of(key: str, stored: bytes) -> str | None:
    """Works like `held_for`, given the name and the value of a queue's object."""
    try:
        definition = QueueDefinition.FromString(stored)
    except DecodeError:  # Only a restore can store an unchecked value.
        return None
    topic = definition.attributes.get(HOLDING_ATTRIBUTE, b"").decode(errors="replace")
    # A queue that was restored under another name serves no topic.
    return topic if definition.owns_topic and holding_key(topic) == key else None
