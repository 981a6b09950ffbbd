"""Names the resources of events, and relates them to each other."""

from __future__ import annotations

from dataclasses import replace

from node.store.metadata.copies import former_names
from node.store.metadata.events.model import EventResource, Scope, StoredEvent
from node.store.metadata.topics.model import QUEUE_SUBSCRIPTION as QUEUE_SUBSCRIPTION
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import escape, unescape


def topic_resource(name: str) -> EventResource:
    namespace, _, escaped = name.partition("/")
    return EventResource(Scope.TOPIC, namespace, unescape(escaped) or escaped, name)


def queue_resource(
    key: str, topic: str = "", subscription: str = QUEUE_SUBSCRIPTION
) -> EventResource:
    """The key of an exclusive or a missing queue counts as its topic, as it does in ACL entries."""
    named = topic_resource(key)
    return EventResource(Scope.QUEUE, named.namespace, named.name, topic or key, subscription)


def group_resource(name: str) -> EventResource:
    return EventResource(Scope.GROUP, name=name, subscription=escape(name))


def concerns(resource: EventResource, wanted: EventResource) -> bool:
    """Returns whether the events of `resource` belong to the history of `wanted`."""
    if (resource.scope, resource.name) == (wanted.scope, wanted.name):
        return resource.namespace == wanted.namespace
    if not wanted.topic or resource.topic != wanted.topic:
        return False
    return not wanted.subscription or resource.subscription in ("", wanted.subscription)


def stored_topic_event(operation: str, topic: Topic, detail: str) -> StoredEvent:
    former = former_names(topic.name, topic.former_names)
    resource = replace(topic_resource(topic.name), former_names=former)
    return StoredEvent(operation, resource, topic.topic_id, detail=detail)
