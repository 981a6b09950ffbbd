"""Decides whether a new queue may use an existing topic.

The topic keeps its retention, on which its other subscriptions rely. A declaration is refused
where that would delete messages that the new queue promises to keep.
"""

from __future__ import annotations

from math import inf

from node.base.rpc.errors import RequestRefused
from node.messaging.queues.spec import QueueSpec
from node.store.metadata.former_queues import former_queue
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.queue_settings import other_setting
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import settings_of


def check_adoption(catalog: TopicTables, name: str, topic: Topic, spec: QueueSpec) -> None:
    """Raises RequestRefused ALREADY_EXISTS if the topic's retention conflicts with the queue."""
    # The retention of a policy would apply to a new stream as well, but not to another queue.
    current = settings_of(topic) if spec.is_stream else effective_settings(catalog, topic)
    if spec.is_stream and current.retention_consumed:
        raise _in_the_way(name, topic, "retention_consumed")
    # Only a topic that a deleted queue has left behind must keep messages as long as a new one
    # would. A subscriber that names its topic has chosen that topic's retention.
    is_left_over = not spec.topic and former_queue(topic.settings) is not None
    for setting, field in (
        ("retention_ms", "retention_ms"),
        ("retention_bytes", "length_bytes_max"),
    ):
        wanted = getattr(spec.topic_config, setting)
        present = getattr(current, setting)
        if spec.is_stream and wanted and wanted != present:
            raise other_setting(name, field, f"'{wanted}'", f"'{present}'" if present else "none")
        if is_left_over and 0 < present < (wanted or inf):
            raise _in_the_way(name, topic, setting)


def _in_the_way(name: str, topic: Topic, setting: str) -> RequestRefused:
    text = (
        f"queue {name!r} would lose messages to the {setting} of the existing topic {topic.name};"
        " change that setting, or delete the topic"
    )
    return RequestRefused("ALREADY_EXISTS", text)
