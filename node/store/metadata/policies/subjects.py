"""Derives the `Subject` of a topic or a queue: the name and the kind by which policies match it."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from node.store.metadata.former_queues import former_queue, is_remnant, is_topic_of_remnants
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.matching import ResourceKind, Subject
from node.store.metadata.policies.scope import provenance_of
from node.store.metadata.routing.filter_index import FILTERS_ATTRIBUTE, SESSION_ATTRIBUTE
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.names import SEPARATOR, unescape
from node.store.metadata.topics.tables import TopicTables
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import QueueConfig

SUBSCRIBER_ATTRIBUTE = "activemq"  # marks the queue of a JMS or STOMP subscriber


def named_subject(key: str, kind: ResourceKind, given_name: str = "") -> Subject:
    """Returns the subject for `key`, an escaped name with its namespace.

    `given_name` is the client's name, which is needed only if the key is a hash of it.
    """
    namespace, _, escaped = key.partition("/")
    return Subject(namespace, unescape(escaped) or given_name or escaped, kind)


def queue_kind(declared: QueueConfig) -> ResourceKind:
    if declared.stream:
        return ResourceKind.STREAM_QUEUE
    return (
        ResourceKind.QUORUM_QUEUE if declared.shows_delivery_count else ResourceKind.CLASSIC_QUEUE
    )


def queue_subject(catalog: TopicTables, row: Subscription) -> Subject | None:
    """Returns how policies see a subscription, or None if none applies to it, as for a stream's.

    A subscription that is not a named queue is matched by its topic's name. So is one that a client
    addresses as TOPIC::SUBSCRIPTION, because doing that must neither lift nor add a limit.
    """
    topic = catalog.topic(row.topic)
    if topic is None or held_for(catalog, topic.name) or is_remnant(row):
        return None
    if row.kind is SubscriptionKind.STREAM and not row.is_placeholder:
        return None
    subject = _named_queue(catalog, topic, row)
    return subject and subject._replace(provenance=provenance_of(catalog, topic))


def _named_queue(catalog: TopicTables, topic: Topic, row: Subscription) -> Subject | None:
    kind = queue_kind(SubscriptionConfig.FromString(row.settings).declared)
    if (stored := catalog.queue_object_of(row.subscription_id)) is None:
        return named_subject(topic.name, kind)
    definition = definition_of(stored)
    if definition.owns_topic and SUBSCRIBER_ATTRIBUTE in definition.attributes:
        # It only stands for a subscriber's per-topic queues, so a policy would find it unused.
        return None
    if row.is_placeholder and not definition.owns_topic:
        # Declaring an existing topic as a stream queue must not change its retention.
        return unowned_subject(topic.name, topic.settings)
    if not definition.owns_subscription and SEPARATOR in definition.name:
        return named_subject(topic.name, kind)
    return named_subject(stored.name, kind, definition.name)


def topic_subject(catalog: TopicTables, topic: Topic) -> Subject | None:
    """Returns how policies see a topic, or None if none applies to it.

    A topic that was created for a queue counts as that queue, even after its deletion.
    """
    if topic.is_internal or is_topic_of_remnants(topic):
        return None
    if (row := owning_queue(catalog, topic)) is not None:
        return queue_subject(catalog, row)
    subject = unowned_subject(topic.name, topic.settings)
    return subject._replace(provenance=provenance_of(catalog, topic))


def unowned_subject(topic_name: str, settings: bytes) -> Subject:
    """Returns the subject for a topic that no present queue owns."""
    former = former_queue(settings)
    if former is None:
        return named_subject(topic_name, ResourceKind.TOPIC)
    declared = QueueConfig(stream=former.is_stream, shows_delivery_count=former.is_quorum)
    return named_subject(topic_name, queue_kind(declared), former.name)


def owning_queue(catalog: TopicTables, topic: Topic) -> Subscription | None:
    """Returns the subscription of the named queue for which the topic was created."""
    for stored in catalog.objects_of_topic(topic.topic_id):
        if stored.kind == QUEUE_KIND:  # Only the topic's oldest queue can own it.
            is_owner = definition_of(stored).owns_topic
            return catalog.subscription_by_id(stored.subscription_id) if is_owner else None
    return None


def is_mqtt_queue(catalog: TopicTables, row: Subscription) -> bool:
    """Returns whether the queue is that of an MQTT session or shared subscription."""
    if (stored := catalog.queue_object_of(row.subscription_id)) is None:
        return False
    attributes = definition_of(stored).attributes
    return SESSION_ATTRIBUTE in attributes or FILTERS_ATTRIBUTE in attributes


def definition_of(stored: StoredObject) -> QueueDefinition:
    try:
        return QueueDefinition.FromString(stored.value)
    except DecodeError:  # Only a restore can store an unchecked value.
        return QueueDefinition()
