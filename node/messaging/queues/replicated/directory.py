"""Finds the queues of protocol adapters in this node's catalog.

A queue is a QUEUE subscription with a name. An object of kind `queue` gives it that name. Without
an object, a subscription called `queue` has the name of its topic. The object of a stream queue
refers to a placeholder instead.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.subjects import definition_of
from node.store.metadata.public_rows import cached_topic_config
from node.store.metadata.subscription_names import subscription_name
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import (
    STREAM_PLACEHOLDER,
    Subscription,
    SubscriptionKind,
    Topic,
    namespace_of,
)
from node.store.metadata.topics.names import unescape
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1 import admin_pb2 as pb

SUBSCRIPTION = "queue"
CACHED_QUEUES_MAX = 2_000
_subscription_config = lru_cache(maxsize=64)(subscription_settings.with_defaults)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class NamedQueue:
    """Describes a queue. Instances are shared, so callers must not modify the two configs."""

    name: str  # as clients know it
    key: str  # the escaped name with its namespace
    topic: str
    topic_id: str
    partitions: int
    subscription: str
    subscription_id: str
    topic_config: pb.TopicConfig
    subscription_config: pb.SubscriptionConfig
    attributes: Mapping[str, bytes]  # by protocol
    revision: int  # 0 means that it has no object
    owns_topic: bool
    owns_subscription: bool
    is_opening: bool  # Some partitions may not have opened the subscription yet.
    created_at_ms: int
    modified_at_ms: int

    @property
    def is_stream(self) -> bool:
        return self.subscription == STREAM_PLACEHOLDER


class QueueAddress(NamedTuple):
    """Names a queue and what stores it. `subscription` is None for a stream queue."""

    key: str
    namespace: str
    name: str
    topic: str
    subscription: str | None


class _QueueRows(NamedTuple):
    name: str
    topic: Topic
    subscription: Subscription
    stored: StoredObject | None


class QueueDirectory:
    """Caches recently used queues until the catalog is altered."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._version = 0
        self._queues = OrderedDict[str, NamedQueue]()

    def get(self, key: str) -> NamedQueue | None:
        if self._version != self._catalog.alterations:
            self._version = self._catalog.alterations
            self._queues.clear()
        queue = self._queues.get(key)
        if queue is None:
            queue = self._build(key)
            if queue is not None:
                self._queues[key] = queue
            if len(self._queues) > CACHED_QUEUES_MAX:
                self._queues.popitem(last=False)
        return queue

    def of_topic(self, name: str) -> Iterator[NamedQueue]:
        """Yields the queues on a topic, beginning with the one that has the topic's name."""
        if (topic := self._catalog.topic_by_name(name)) is None:
            return
        rows = self._catalog.objects_of_topic(topic.topic_id)
        for key in dict.fromkeys((name, *(row.name for row in rows if row.kind == QUEUE_KIND))):
            queue = self.get(key)
            if queue is not None and queue.topic == name:
                yield queue

    def of_subscription(self, subscription_id: str) -> NamedQueue | None:
        row = self._catalog.subscription_by_id(subscription_id)
        topic = self._catalog.topic(row.topic) if row is not None else None
        queues = self.of_topic(topic.name) if topic is not None else ()
        return next((queue for queue in queues if queue.subscription_id == subscription_id), None)

    def names_of(self, subscription_id: str) -> tuple[str, str] | None:
        """Returns the namespace and the name that the subscription has in dead letters.

        One without a queue name goes by TOPIC::SUBSCRIPTION, which clients can declare.
        """
        if (queue := self.of_subscription(subscription_id)) is not None:
            return namespace_of(queue.key), queue.name
        row = self._catalog.subscription_by_id(subscription_id)
        topic = None if row is None else self._catalog.topic(row.topic)
        if row is None or topic is None:
            return None
        return namespace_of(topic.name), subscription_name(topic, row)

    def name_of(self, topic: str, subscription: str) -> str:
        """Returns the name of the subscription's queue, or an empty string if it is none."""
        return next(
            (one.name for one in self.of_topic(topic) if one.subscription == subscription), ""
        )

    def address_of(self, key: str) -> QueueAddress | None:
        """Is cheaper than `get`, and leaves the cache to the queues that are in use."""
        if (rows := self._rows_of(key)) is None:
            return None
        subscription = None if rows.subscription.is_placeholder else rows.subscription.name
        return QueueAddress(key, namespace_of(key), rows.name, rows.topic.name, subscription)

    def _rows_of(self, key: str) -> _QueueRows | None:
        catalog = self._catalog
        stored = catalog.object_by_name(QUEUE_KIND, key)
        if stored is None:
            topic = catalog.topic_by_name(key)
            row = catalog.subscription_by_name(topic.number, SUBSCRIPTION) if topic else None
        else:
            topic = catalog.topic_by_id(stored.topic_id)
            row = catalog.subscription_by_id(stored.subscription_id)
        if topic is None or row is None:
            return None
        if row.kind is not SubscriptionKind.QUEUE and not row.is_placeholder:
            return None
        # A restore may have renamed the queue, so the stored name serves only hashed keys.
        name = unescape(key.partition("/")[2]) or (definition_of(stored).name if stored else "")
        return _QueueRows(name, topic, row, stored) if name else None

    def _build(self, key: str) -> NamedQueue | None:
        if (rows := self._rows_of(key)) is None:
            return None
        name, topic, row, stored = rows
        definition = definition_of(stored) if stored else QueueDefinition()
        # Such a subscription is a queue even without an object, so it must go with the queue.
        is_implicit_queue = (topic.name, row.name) == (key, SUBSCRIPTION)
        return NamedQueue(
            name=name,
            key=key,
            topic=topic.name,
            topic_id=topic.topic_id,
            partitions=topic.partitions,
            subscription=row.name,
            subscription_id=row.subscription_id,
            topic_config=cached_topic_config(topic),
            subscription_config=_subscription_config(row.kind, row.settings),
            attributes=dict(definition.attributes),
            revision=stored.revision if stored else 0,
            owns_topic=definition.owns_topic,
            owns_subscription=definition.owns_subscription or is_implicit_queue,
            is_opening=definition.is_opening,
            created_at_ms=(stored or row).created_at_ms,
            modified_at_ms=stored.modified_at_ms if stored else row.created_at_ms,
        )
