"""Marks a topic that outlives the named queue for which it was created.

The topic stays if it has other subscriptions. Policies go on matching it as that queue, so deleting
the queue changes no record's retention. The mark is part of the topic's stored settings, which
backups and mirrors copy.

The same mark in the settings of a subscription makes it a remnant (remnants.py).
"""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.message import DecodeError

from cluster import features
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1.definitions_pb2 import FormerQueue, StoredFormerQueue
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.admin_pb2 import SubscriptionConfig

REMNANT_PREFIX = "_deleted."


def former_queue(settings: bytes) -> FormerQueue | None:
    stored = StoredFormerQueue.FromString(settings)
    return stored.former_queue if stored.HasField("former_queue") else None


def with_former_queue(settings: bytes, former: FormerQueue) -> bytes:
    # Concatenating protobuf messages merges their fields.
    return settings + StoredFormerQueue(former_queue=former).SerializeToString()


def allows_remnants(tables: TopicTables) -> bool:
    return tables.counters.machine_version >= features.REMNANTS


def is_remnant(row: Subscription | None) -> bool:
    return row is not None and former_queue(row.settings) is not None


def is_topic_of_remnants(topic: Topic) -> bool:
    """Returns whether a deletion has left the topic behind. A client can also choose such a name,
    but its topic then has no former one."""
    return bool(topic.former_names) and f"/{REMNANT_PREFIX}" in topic.name


def count_shared_remnants(tables: TopicTables, namespace: str) -> int:
    if not allows_remnants(tables):
        return 0
    candidates = tables.shared.rows(f"{namespace}/{REMNANT_PREFIX}")
    return sum(is_topic_of_remnants(rows.topic) for rows in candidates)


def remember_queue(
    tables: TopicTables, topic: Topic, row: Subscription, stored: StoredObject
) -> None:
    """Marks the topic if it was created for the queue that is being deleted. `row` is the deleted
    subscription, and `stored` is one of its catalog objects."""
    is_enabled = tables.counters.machine_version >= features.FORMER_QUEUES
    if not is_enabled or stored.kind != QUEUE_KIND:
        return
    try:
        definition = QueueDefinition.FromString(stored.value)
        declared = SubscriptionConfig.FromString(row.settings).declared
        is_marked = former_queue(topic.settings) is not None  # A mirror may have copied the mark.
    except DecodeError:  # Only a restore can store an unchecked value.
        return
    if is_marked or not definition.owns_topic:
        return
    former = FormerQueue(
        name=definition.name, is_stream=declared.stream, is_quorum=declared.shows_delivery_count
    )
    settings = with_former_queue(topic.settings, former)
    tables.put(replace(topic, settings=settings, settings_version=topic.settings_version + 1))
