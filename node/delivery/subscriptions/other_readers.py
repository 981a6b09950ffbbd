"""Refuses what would have no effect on a stream subscription that is not read through Consume.

A Kafka group only keeps its offsets there. Its members fetch without naming the group, and report
no failures. An MQTT mapping obeys a pause, and skips the records that it cannot publish.
"""

from __future__ import annotations

from node.store.metadata.objects.group_records import using_group
from node.store.metadata.objects.model import MQTT_OUTBOUND_KIND
from node.store.metadata.topics.delivery_controls import PAUSE_FIELDS
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import FAILURE_FIELDS, bad_config
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.admin_pb2 import SubscriptionConfig


def refuse_ignored_settings(
    catalog: TopicTables, topic: Topic, row: Subscription, config: SubscriptionConfig
) -> None:
    """Raises RequestRefused BAD_CONFIG if `config` turns on a setting that the reader ignores."""
    current = SubscriptionConfig.FromString(row.settings)

    def changed(names: tuple[str, ...]) -> list[str]:
        given = (name for name in names if getattr(config, name))
        return [name for name in given if getattr(config, name) != getattr(current, name)]

    for name in changed(FAILURE_FIELDS):
        if reader := other_reader(catalog, topic, row):
            text = f"{row.name} belongs to {reader}, which reports no failed attempts"
            raise bad_config(f"config.{name}", text)
    for name in changed(PAUSE_FIELDS):
        if using_group(catalog, topic, row) is not None:
            text = (
                f"{row.name} belongs to a Kafka consumer group, whose fetches name no group and"
                " therefore cannot be paused. Stop its consumers instead"
            )
            raise bad_config(f"config.{name}", text)


def other_reader(catalog: TopicTables, topic: Topic, row: Subscription) -> str:
    """Names what reads the subscription in place of native consumers, or returns ""."""
    if using_group(catalog, topic, row) is not None:
        return "a Kafka consumer group"
    for stored in catalog.objects_of_topic(topic.topic_id):
        if stored.kind == MQTT_OUTBOUND_KIND and stored.subscription_id == row.subscription_id:
            return "an MQTT mapping"
    return ""
