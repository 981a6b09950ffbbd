"""Stores and indexes the catalog rows for topics, subscriptions, producers and objects."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cluster.controller.model import number_of
from cluster.controller.table import Table
from cluster.controller.tables import Tables
from node.store.metadata.objects.model import (
    OPERATOR_POLICY_KIND,
    POLICY_KIND,
    QUEUE_KIND,
    ObjectCounters,
    StoredObject,
)
from node.store.metadata.topics.model import (
    DELETED_TOPICS_MAX,
    TRANSACTIONS_TOPIC,
    DeletedTopic,
    IdleMark,
    NamedProducer,
    Subscription,
    SubscriptionKind,
    Topic,
    TopicCounters,
    namespace_of,
)


class TopicTables(Tables):
    """Adds the broker's tables to those of the cluster. Topics are the owners of Raft groups."""

    # These rise with every change of such a row. They differ between nodes, and serve caches.
    subscription_changes = object_changes = policy_changes = 0
    policy_set: object = None

    def _clear(self) -> None:
        super()._clear()
        self.subscription_changes += 1
        self.object_changes += 1
        self._forget_policies()
        self._numbers = self._add(Table("numbers", TopicCounters, lambda _: 0, block_rows=1))
        self._topics = self._add(Table("topics", Topic, lambda row: row.number, block_rows=16))
        self._deleted_topics = self._add(
            Table(
                "deleted_topics",
                DeletedTopic,
                lambda row: row.number,
                block_rows=256,
                rows_max=DELETED_TOPICS_MAX,
            )
        )
        self._subscriptions = self._add(
            Table("subscriptions", Subscription, lambda row: row.number, block_rows=32)
        )
        self._producers = self._add(
            Table("producers", NamedProducer, lambda row: row.producer_id, block_rows=1024)
        )
        self._topic_by_name = self._topics.unique(lambda row: row.name)
        self._topic_by_id = self._topics.unique(lambda row: row.topic_id)
        self._topics_by_namespace = self._topics.grouped(lambda row: namespace_of(row.name))
        self._topics_by_growing = self._topics.grouped(lambda row: row.pending_partitions > 0)
        self._topics.follow(self._topic_changed)
        self._deleted_by_id = self._deleted_topics.unique(lambda row: row.topic_id)
        self._subscription_by_id = self._subscriptions.unique(lambda row: row.subscription_id)
        self._subscription_by_name = self._subscriptions.unique(lambda row: (row.topic, row.name))
        self._subscriptions_by_topic = self._subscriptions.grouped(lambda row: row.topic)
        self._subscriptions_by_kind = self._subscriptions.grouped(lambda row: row.kind)
        self._subscriptions_by_topic_and_kind = self._subscriptions.grouped(
            lambda row: (row.topic, row.kind)
        )
        self._sorted_subscriptions: dict[int, list[Subscription]] = {}  # by topic, on demand
        self._subscriptions.follow(self._subscription_changed)
        marks = Table("idle_marks", IdleMark, lambda row: row.subscription, block_rows=256)
        self.idle_marks: Mapping[int, IdleMark] = self._add(marks).rows  # by subscription number
        self._producer_by_name = self._producers.unique(lambda row: row.name)
        self._add_objects()

    def _add_objects(self) -> None:
        self._add(Table("object_numbers", ObjectCounters, lambda _: 0, block_rows=1))
        objects = self._add(Table("objects", StoredObject, lambda row: row.number, block_rows=16))
        # By kind and name. This includes the objects of hidden topics.
        self.objects: Mapping[tuple[str, str], StoredObject] = objects.unique(
            lambda row: (row.kind, row.name)
        )
        self._objects_by_kind = objects.grouped(lambda row: row.kind)
        self._objects_by_topic = objects.grouped(lambda row: row.topic_id)
        self._objects_by_subscription = objects.grouped(lambda row: row.subscription_id)
        self.object_bytes = 0
        objects.follow(self._object_changed)

    def _forget_policies(self) -> None:
        """Readers keep the decoded policies here, and their results by topic or subscription id."""
        self.policy_changes += 1
        self.is_policy_set_stale = True
        self.policy_results: dict[str, object] = {}

    def _topic_changed(self, old: Topic | None, _new: Topic | None) -> None:
        if old is not None:
            self.policy_results.pop(old.topic_id, None)
            for row in self._subscriptions_by_topic.get(old.number, {}).values():
                self.policy_results.pop(row.subscription_id, None)

    def _subscription_changed(self, old: Subscription | None, new: Subscription | None) -> None:
        self.subscription_changes += 1
        for row in filter(None, (old, new)):
            self._sorted_subscriptions.pop(row.topic, None)
            self.policy_results.pop(row.subscription_id, None)

    def _object_changed(self, old: StoredObject | None, new: StoredObject | None) -> None:
        self.object_bytes += len(new.value if new else b"") - len(old.value if old else b"")
        self.object_changes += 1
        for row in filter(None, (old, new)):
            if row.kind in (POLICY_KIND, OPERATOR_POLICY_KIND):
                self._forget_policies()
            elif row.kind == QUEUE_KIND:
                self.policy_results.pop(row.topic_id, None)
                self.policy_results.pop(row.subscription_id, None)

    @property
    def numbers(self) -> TopicCounters:
        return self._numbers.rows.get(0) or TopicCounters()

    def owner(self, number: int) -> Topic | None:
        return self.topic(number)

    def owners(self) -> list[Topic]:
        return self._topics.sorted_rows()

    def topic(self, number: int) -> Topic | None:
        return self._topics.rows.get(number)

    def topic_by_name(self, name: str) -> Topic | None:
        topic = self._topic_by_name.get(name)
        return None if topic is None or topic.is_hidden or name == TRANSACTIONS_TOPIC else topic

    def hidden_topic(self, name: str) -> Topic | None:
        """Returns the topic that is being restored under this name."""
        topic = self._topic_by_name.get(name)
        return topic if topic is not None and topic.is_hidden else None

    def is_hidden(self, number: int) -> bool:
        """Returns whether the topic is being restored, so that nothing else may touch it."""
        topic = self.topic(number)
        return topic is not None and topic.is_hidden

    def topic_by_id(self, topic_id: str) -> Topic | None:
        return self._topic_by_id.get(topic_id)

    def transactions_topic(self) -> Topic | None:
        return self._topic_by_name.get(TRANSACTIONS_TOPIC)

    def topics(self, *, with_internal: bool = False) -> list[Topic]:
        """Returns the visible topics by number, which is their order of creation."""
        skipped = None if with_internal else self.transactions_topic()
        rows = self._topics.sorted_rows()
        return [topic for topic in rows if not topic.is_hidden and topic is not skipped]

    def topics_in(self, namespace: str) -> list[Topic]:
        """Returns the topics of a namespace, in no particular order."""
        return list(self._topics_by_namespace.get(namespace, {}).values())

    def has_topics_in(self, namespace: str) -> bool:
        return bool(self._topics_by_namespace.get(namespace))

    def growing_topics(self) -> list[Topic]:
        """Returns the topics whose growth has begun and not finished."""
        return list(self._topics_by_growing.get(True, {}).values())

    def was_deleted(self, topic_id: str) -> bool:
        """Returns whether the topic is among the last DELETED_TOPICS_MAX that were deleted."""
        return topic_id in self._deleted_by_id

    def subscription(self, number: int) -> Subscription | None:
        return self._subscriptions.rows.get(number)

    def subscription_by_id(self, subscription_id: str) -> Subscription | None:
        return self._subscription_by_id.get(subscription_id)

    def subscription_by_name(self, topic: int, name: str) -> Subscription | None:
        return self._subscription_by_name.get((topic, name))

    def subscriptions(self, *, with_hidden: bool = False) -> Iterable[Subscription]:
        """Returns the subscriptions of all visible topics, in no particular order."""
        rows = self._subscriptions.rows.values()
        return rows if with_hidden else (row for row in rows if not self.is_hidden(row.topic))

    def subscriptions_of(self, topic: int) -> list[Subscription]:
        """Returns the subscriptions of a topic, sorted by name."""
        rows = self._subscriptions_by_topic.get(topic)
        if rows is None:
            return []
        if topic not in self._sorted_subscriptions:
            self._sorted_subscriptions[topic] = sorted(rows.values(), key=lambda row: row.name)
        return self._sorted_subscriptions[topic].copy()

    def queues_of(self, topic: int) -> list[Subscription]:
        """Returns the queue subscriptions of a topic by name, without visiting its streams."""
        rows = self._subscriptions_by_topic_and_kind.get((topic, SubscriptionKind.QUEUE), {})
        return sorted(rows.values(), key=lambda row: row.name)

    def count_subscriptions(self, kind: SubscriptionKind, topic: int | None = None) -> int:
        """Counts the subscriptions of a kind in one topic, or in all."""
        if topic is None:
            return len(self._subscriptions_by_kind.get(kind, ()))
        return len(self._subscriptions_by_topic_and_kind.get((topic, kind), ()))

    def is_deleted(self, subscription_id: str) -> bool:
        """Returns whether a subscription was deleted. False if this node has not seen it yet."""
        number = number_of(subscription_id)
        return 0 < number < self.numbers.next_subscription and self.subscription(number) is None

    def producer(self, name: str) -> NamedProducer | None:
        return self._producer_by_name.get(name)

    def producer_by_id(self, producer_id: int) -> NamedProducer | None:
        return self._producers.rows.get(producer_id)

    def producers_owned_by(self, principal: str) -> list[NamedProducer]:
        owned = (row for row in self._producers.rows.values() if row.owner == principal)
        return sorted(owned, key=lambda row: row.producer_id)

    def object_by_name(self, kind: str, name: str) -> StoredObject | None:
        """Returns an object unless its topic is hidden."""
        row = self.objects.get((kind, name))
        return row if row is not None and self._is_visible(row) else None

    def objects_of(self, kind: str) -> list[StoredObject]:
        """Returns the objects of a kind in no particular order, except those of hidden topics."""
        return list(filter(self._is_visible, self._objects_by_kind.get(kind, {}).values()))

    def count_objects(self, kind: str) -> int:
        return len(self._objects_by_kind.get(kind, ()))

    def objects_of_topic(self, topic_id: str) -> list[StoredObject]:
        """Returns the objects of a topic and of its subscriptions, by number."""
        rows = self._objects_by_topic.get(topic_id, {})
        return [rows[number] for number in sorted(rows)]

    def queue_object_of(self, subscription_id: str) -> StoredObject | None:
        """Returns the oldest object that makes a subscription a named queue."""
        rows = self._objects_by_subscription.get(subscription_id, {})
        return next((rows[n] for n in sorted(rows) if rows[n].kind == QUEUE_KIND), None)

    def _is_visible(self, row: StoredObject) -> bool:
        return not (row.topic_id and self._topic_by_id[row.topic_id].is_hidden)

    @property
    def topic_count(self) -> int:
        return len(self._topics.rows) - (TRANSACTIONS_TOPIC in self._topic_by_name)

    @property
    def subscription_count(self) -> int:
        return len(self._subscriptions.rows)

    @property
    def deleted_subscription_count(self) -> int:
        return self.numbers.next_subscription - 1 - self.subscription_count

    @property
    def producer_count(self) -> int:
        return len(self._producers.rows)
