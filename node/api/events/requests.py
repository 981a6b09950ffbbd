"""Finds the queue, topic or subscription that a request names."""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.message import Message

from node.api.context import RequestContext
from node.messaging.mqtt.sessions.names import session_key
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.model import EventResource, Scope
from node.store.metadata.events.names import queue_resource, topic_resource
from node.store.metadata.events.resources import Target
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.topics.names import SEPARATOR
from node.v1.definitions_pb2 import ConfigureTopicRequest, RenameStreamRequest
from node.v1.objects_pb2 import AuditedQueue
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import mqtt_pb2 as mqtt
from quorumq.v1 import queues_pb2 as queues

_QUEUE_REQUESTS = (
    queues.DeclareQueueRequest,
    queues.GetQueueRequest,
    queues.PurgeQueueRequest,
    queues.DeleteQueueRequest,
)
_TOPIC_REQUESTS = (
    admin.DescribeTopicRequest,
    admin.AlterTopicRequest,
    admin.DeleteTopicRequest,
    ConfigureTopicRequest,
)
_SUBSCRIPTION_REQUESTS = (
    admin.DescribeSubscriptionRequest,
    admin.AlterSubscriptionRequest,
    admin.DeleteSubscriptionRequest,
)


def named_in(request: Message, context: RequestContext) -> EventResource | None:
    """Returns the resource that a request names, existing or not. Raises RequestRefused."""
    if isinstance(request, _QUEUE_REQUESTS):
        return queue_resource(context.queue_key(request.name, request.namespace))
    if isinstance(request, AuditedQueue):
        return queue_resource(request.name)
    if isinstance(request, mqtt.DescribeMqttSessionRequest | mqtt.DeleteMqttSessionRequest):
        namespace = context.resolve_namespace(request.namespace)
        return queue_resource(session_key(namespace, request.client_id))
    if isinstance(request, _TOPIC_REQUESTS):
        return topic_resource(context.qualify(request.name))
    if isinstance(request, RenameStreamRequest):
        return topic_resource(request.new_name)
    if isinstance(request, _SUBSCRIPTION_REQUESTS):
        return part_of_topic(context.qualify(request.topic), request.name)
    topic = getattr(request, "topic", "")
    if topic and isinstance(topic, str):
        return part_of_topic(context.qualify(topic), getattr(request, "subscription", ""))
    return None


def part_of_topic(topic: str, subscription: str) -> EventResource:
    """Returns the whole topic if `subscription` is empty."""
    whole = topic_resource(topic)
    if not subscription:
        return whole
    name = whole.name + SEPARATOR + subscription
    return replace(whole, scope=Scope.SUBSCRIPTION, name=name, subscription=subscription)


def find_target(catalog: TopicCatalog, named: EventResource) -> Target | None:
    """Looks up a result of `named_in`. Returns None for a missing resource or exclusive queue."""
    stored = catalog.object_by_name(QUEUE_KIND, named.topic) if named.scope is Scope.QUEUE else None
    if stored:
        return Target.of_subscription(catalog, stored.subscription_id)
    if (topic := catalog.topic_by_name(named.topic)) is None:
        return None
    if not named.subscription:
        return Target(catalog, topic)
    row = catalog.subscription_by_name(topic.number, named.subscription)
    return None if row is None else Target(catalog, topic, row)
