"""Keeps the first subscription of a topic with `retention_consumed` from deleting its records.

Such a topic keeps everything until it has a subscription. Whatever that one skips counts as
consumed, and is deleted.
"""

from __future__ import annotations

from node.store.metadata.former_queues import former_queue
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.messaging_pb2 import Earliest, StartPosition


def awaits_first_subscription(catalog: TopicTables, topic: Topic) -> bool:
    """The records that a deleted queue has left behind wait for nobody."""
    if not settings_of(topic).retention_consumed or former_queue(topic.settings) is not None:
        return False
    return not catalog.consuming_subscriptions(topic.number)


def with_default_start(catalog: TopicTables, topic: Topic, start: StartPosition) -> StartPosition:
    is_default = start.WhichOneof("at") is None
    if is_default and awaits_first_subscription(catalog, topic):
        return StartPosition(earliest=Earliest())
    return start
