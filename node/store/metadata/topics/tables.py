"""Stores and indexes the catalog rows for topics, subscriptions, producers and objects.

A dedicated topic has Raft groups of its own, and its rows are in memory. A shared topic is an
instance within a shared group, and its rows are pages on disk. A hidden topic is being restored.
An object is a named value of some kind, such as a policy or a named queue.

A topic *moves* when it leaves its shared group for a group of its own. Until the move ends, its
`founders` are the replicas that copy the instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from cluster.controller.model import CatalogGroup, number_of
from cluster.controller.table import Table
from cluster.controller.tables import Changes, Tables
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.tables import StoredEventLog
from node.store.metadata.mirrors.model import StoredMirror
from node.store.metadata.objects.model import POLICY_KINDS, QUEUE_KIND, ObjectCounters, StoredObject
from node.store.metadata.shared.model import (
    FIRST_INSTANCE_ID,
    SharedCounters,
    slot_of_instance,
    topic_of_instance,
)
from node.store.metadata.shared.rows import SharedTopic, SharedTopics
from node.store.metadata.shared.writer import SharedWriter
from node.store.metadata.sweeps.model import Sweep
from node.store.metadata.sweeps.tables import SweepQueue
from node.store.metadata.topics.model import (
    DELETED_TOPICS_MAX,
    INTERNAL_TOPICS,
    SHARED_TOPIC,
    STREAM_PLACEHOLDER,
    TRANSACTIONS_TOPIC,
    ClosedTopic,
    DeletedTopic,
    IdleMark,
    NamedProducer,
    Subscription,
    SubscriptionKind,
    Topic,
    TopicCounters,
    namespace_of,
)


class _TopicTable(Table[Topic]):
    """Holds the dedicated topics and their indexes."""

    def __init__(self) -> None:
        super().__init__("topics", Topic, block_rows=16)
        self.by_name = self.unique(lambda row: row.name)
        self.by_id = self.unique(lambda row: row.topic_id)
        self.by_namespace = self.grouped(lambda row: namespace_of(row.name))
        self.by_growing = self.grouped(lambda row: row.pending_partitions > 0)
        self.by_moving = self.grouped(lambda row: bool(row.founders))
        self.sorted_names: list[str] | None = None  # caches `TopicTables.sorted_names`


class _SubscriptionTable(Table[Subscription]):
    """Holds the subscriptions of the dedicated topics, and their indexes."""

    def __init__(self) -> None:
        super().__init__("subscriptions", Subscription, block_rows=32)
        self.by_id = self.unique(lambda row: row.subscription_id)
        self.by_name = self.unique(lambda row: (row.topic, row.name))
        self.by_topic = self.grouped(lambda row: row.topic)
        self.by_kind = self.grouped(lambda row: row.kind)
        self.by_topic_and_kind = self.grouped(lambda row: (row.topic, row.kind))
        self.sorted: dict[int, list[Subscription]] = {}  # caches `TopicTables.subscriptions_of`


class _ObjectTable(Table[StoredObject]):
    """Holds and indexes all objects except the named queues of shared topics."""

    def __init__(self) -> None:
        super().__init__("objects", StoredObject, block_rows=16)
        self.by_name = self.unique(lambda row: (row.kind, row.name))
        self.by_kind = self.grouped(lambda row: row.kind)
        self.by_kind_and_namespace = self.grouped(lambda row: (row.kind, namespace_of(row.name)))
        self.by_topic = self.grouped(lambda row: row.topic_id)
        self.by_subscription = self.grouped(lambda row: row.subscription_id)


class _Objects(Mapping[tuple[str, str], StoredObject]):
    """Finds any object by kind and name, even one of a hidden topic. It counts and lists only
    those in memory."""

    def __init__(self, rows: Mapping[tuple[str, str], StoredObject], shared: SharedTopics) -> None:
        self._rows = rows
        self._shared = shared

    def __getitem__(self, key: tuple[str, str]) -> StoredObject:
        kind, name = key
        if kind == QUEUE_KIND and key not in self._rows:
            paged = self._shared.queue_object(name)
            if paged is not None:
                return paged
        return self._rows[key]

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)


class TopicTables(Tables):
    """Adds the broker's tables to those of the cluster. Topics are the owners of Raft groups.

    The rows of shared topics are on disk. Lookups find them like any other, but the methods that
    list or count the rows of all topics omit them, and `shared` offers those. `changed_shared` has
    the shared topics of the latest Changes, including deleted ones, by the ids of their instances.
    """

    # These rise with every change of such a row. They differ between nodes, and serve caches.
    topic_changes = 0
    subscription_changes = 0
    object_changes = 0
    policy_changes = 0
    policy_set: object = None  # the cache of `policies_of` in policies/matching.py

    def _clear(self) -> None:
        super()._clear()
        self.subscription_changes += 1
        self.object_changes += 1
        self._forget_policies()
        self._numbers = self._add(Table("numbers", TopicCounters, lambda _: 0, block_rows=1))
        self._topics = _TopicTable()
        self._add(self._topics).follow(self._topic_changed)
        deleted = Table("deleted_topics", DeletedTopic, block_rows=256, rows_max=DELETED_TOPICS_MAX)
        self._deleted_by_id = self._add(deleted).unique(lambda row: row.topic_id)
        closed = Table("closed_topics", ClosedTopic, block_rows=64)
        self.closed_topics: Mapping[int, ClosedTopic] = self._add(closed).rows  # by topic number
        self._subscriptions = _SubscriptionTable()
        self._add(self._subscriptions).follow(self._subscription_changed)
        producers = Table("producers", NamedProducer, lambda row: row.producer_id, block_rows=1024)
        self._producers = self._add(producers)
        self._producer_by_name = producers.unique(lambda row: row.name)
        marks = Table("idle_marks", IdleMark, lambda row: row.subscription, block_rows=256)
        self.idle_marks: Mapping[int, IdleMark] = self._add(marks).rows  # by subscription number

        counters = self._add(Table("shared_numbers", SharedCounters, lambda _: 0, block_rows=1))
        self.shared = SharedTopics(
            self.pages, counters, lambda data: self.decode_page(data), self._shared_released
        )
        self.changed_shared: Mapping[int, Topic] = {}
        self._shared_writer = SharedWriter(self, self.shared)

        self._add(Table("object_numbers", ObjectCounters, lambda _: 0, block_rows=1))
        self._objects = _ObjectTable()
        self._add(self._objects).follow(self._object_changed)
        self.objects = _Objects(self._objects.by_name, self.shared)
        self.object_bytes = 0

        self.sweep_queue = SweepQueue(self, self.shared, self.objects)
        self.sweeps: Mapping[int, Sweep] = self._add(self.sweep_queue.table).rows
        self.event_log = StoredEventLog(self)
        self.events: Mapping[int, StoredEvent] = self._add(self.event_log.table).rows
        self._add(self.event_log.writers)

    def _forget_policies(self) -> None:
        """Invalidates the decoded policies, and the results cached by topic or subscription id."""
        self.policy_changes += 1
        self.is_policy_set_stale = True
        self.policy_results: dict[str, object] = {}

    def _topic_changed(self, old: Topic | None, new: Topic | None) -> None:
        self.topic_changes += 1
        self._topics.sorted_names = None
        if new is not None and new.name == SHARED_TOPIC:
            self.shared.set_factor(new.replication_factor)
        if old is not None:
            self.policy_results.pop(old.topic_id, None)
            for row in self._subscriptions.by_topic.get(old.number, {}).values():
                self.policy_results.pop(row.subscription_id, None)

    def _subscription_changed(self, old: Subscription | None, new: Subscription | None) -> None:
        self.subscription_changes += 1
        for row in filter(None, (old, new)):
            self._subscriptions.sorted.pop(row.topic, None)
            self.policy_results.pop(row.subscription_id, None)

    def _object_changed(self, old: StoredObject | None, new: StoredObject | None) -> None:
        self.object_bytes += len(new.value if new else b"") - len(old.value if old else b"")
        self.object_changes += 1
        for row in filter(None, (old, new)):
            if row.kind in POLICY_KINDS:
                self._forget_policies()
            elif row.kind == QUEUE_KIND:
                self._topics.sorted_names = None
                self.policy_results.pop(row.topic_id, None)
                self.policy_results.pop(row.subscription_id, None)

    def _shared_released(self, shared: SharedTopic) -> None:
        """Forgets the policy results of a shared topic that has changed or left the cache."""
        self.policy_results.pop(shared.topic.topic_id, None)
        for row in shared.subscriptions.values():
            self.policy_results.pop(row.subscription_id, None)

    def mirrors_of(self, row: object) -> list[StoredMirror]:
        """Returns the mirrors that have copied a row, or none if it is this cluster's own.
        MirrorTables overrides it."""
        return []

    def unshare(self, topic: Topic) -> None:
        """Replaces a shared topic by this dedicated one, and brings its rows into memory."""
        parts = self._shared_writer.take_out(topic)
        for row in (topic, *parts):
            self.put(row)

    def moving_topics(self) -> list[Topic]:
        """Returns the topics that have left a shared group, but whose data is still copied."""
        return list(self._topics.by_moving.get(True, {}).values())

    def is_pinned(self, group: CatalogGroup) -> bool:
        """Returns whether a shared group's replicas must stay, because a moving topic is copied
        from them."""
        if (shared_groups := self.shared_groups()) is None or group.owner != shared_groups.number:
            return False
        slots = (slot_of_instance(topic.group_ids[0]) for topic in self.moving_topics())
        return group.partition in slots

    def is_paged(self, kind: str, topic_id: str) -> bool:
        """Returns whether such an object is stored with a shared topic, and not in memory."""
        return kind == QUEUE_KIND and self.shared.numbered(number_of(topic_id)) is not None

    def take_changes(self) -> Changes | None:
        self.changed_shared = self.shared.take_changed()
        return super().take_changes()

    def shared_groups(self) -> Topic | None:
        """Returns the internal topic whose partitions are the shared groups."""
        return self._topics.by_name.get(SHARED_TOPIC)

    def host_of(self, group_id: int) -> int:
        """Returns the id of the Raft group that replicates a partition. For an instance, that is
        its shared group, or 0 if this node has not learned of that yet."""
        if group_id < FIRST_INSTANCE_ID or group_id in self._groups.rows:
            return group_id
        shared_groups = self._topics.by_name.get(SHARED_TOPIC)
        slot = slot_of_instance(group_id)
        return (
            shared_groups.group_ids[slot]
            if shared_groups is not None and slot < shared_groups.partitions
            else 0
        )

    def host_group(self, group_id: int) -> CatalogGroup | None:
        """Returns the row of the group that `host_of` names, unless the partition is deleted."""
        return None if self.is_group_deleted(group_id) else self.group(self.host_of(group_id))

    def is_group_deleted(self, group_id: int) -> bool:
        if group_id < FIRST_INSTANCE_ID:
            return super().is_group_deleted(group_id)
        number = topic_of_instance(group_id)
        return self.topic(number) is None and number < self.numbers.next_topic

    @property
    def numbers(self) -> TopicCounters:
        return self._numbers.rows.get(0) or TopicCounters()

    def owner(self, number: int) -> Topic | None:
        return self.topic(number)

    def owners(self) -> list[Topic]:
        return self._topics.sorted_rows()

    def topic(self, number: int) -> Topic | None:
        if (topic := self._topics.rows.get(number)) is not None:
            return topic
        shared = self.shared.numbered(number)
        return None if shared is None else shared.topic

    def topic_by_name(self, name: str) -> Topic | None:
        topic = self._topics.by_name.get(name) or _topic_of(self.shared.named(name))
        return None if topic is None or topic.is_hidden or name in INTERNAL_TOPICS else topic

    def dedicated_topic(self, name: str) -> Topic | None:
        return self._topics.by_name.get(name)

    def sorted_names(self) -> list[str]:
        """Returns the names of the visible topics and of their queues. Do not change the list."""
        if self._topics.sorted_names is None:
            names = {topic.name for topic in self.topics()}
            names.update(queue.name for queue in self.objects_of(QUEUE_KIND))
            self._topics.sorted_names = sorted(names)
        return self._topics.sorted_names

    def internal_topic(self, name: str) -> Topic | None:
        return self._topics.by_name.get(name) if name in INTERNAL_TOPICS else None

    def hidden_topic(self, name: str) -> Topic | None:
        """Returns the topic that is being restored under this name."""
        topic = self._topics.by_name.get(name) or _topic_of(self.shared.named(name))
        return topic if topic is not None and topic.is_hidden else None

    def is_hidden(self, number: int) -> bool:
        """Returns whether the topic is being restored, so that nothing else may touch it."""
        topic = self.topic(number)
        return topic is not None and topic.is_hidden

    def topic_by_id(self, topic_id: str) -> Topic | None:
        topic = self._topics.by_id.get(topic_id) or self.topic(number_of(topic_id))
        return topic if topic is not None and topic.topic_id == topic_id else None

    def transactions_topic(self) -> Topic | None:
        return self._topics.by_name.get(TRANSACTIONS_TOPIC)

    def topics(self, *, with_internal: bool = False) -> list[Topic]:
        """Returns the visible topics by number, which is their order of creation."""
        skipped = () if with_internal else INTERNAL_TOPICS
        rows = self._topics.sorted_rows()
        return [topic for topic in rows if not topic.is_hidden and topic.name not in skipped]

    def topics_in(self, namespace: str) -> list[Topic]:
        """Returns the topics of a namespace, in no particular order."""
        return list(self._topics.by_namespace.get(namespace, {}).values())

    def has_topics_in(self, namespace: str) -> bool:
        return bool(self._topics.by_namespace.get(namespace) or self.shared.count_in(namespace))

    def growing_topics(self) -> list[Topic]:
        """Returns the topics whose growth has begun and not finished."""
        return list(self._topics.by_growing.get(True, {}).values())

    def was_deleted(self, topic_id: str) -> bool:
        """Returns whether the topic is among the last DELETED_TOPICS_MAX that were deleted."""
        return topic_id in self._deleted_by_id

    def was_deleted_as_empty(self, topic_id: str) -> bool:
        """Takes a topic that is known to be deleted. If this catalog has yet to learn of that, the
        topic is still closed here."""
        if (deleted := self._deleted_by_id.get(topic_id)) is not None:
            return deleted.was_closed
        topic = self.topic_by_id(topic_id)
        return topic is not None and topic.number in self.closed_topics

    def subscription(self, number: int) -> Subscription | None:
        if (row := self._subscriptions.rows.get(number)) is not None:
            return row
        shared = self.shared.with_subscription(number)
        return None if shared is None else shared.subscriptions[number]

    def idle_mark(self, subscription: int) -> IdleMark | None:
        if subscription in self._subscriptions.rows:
            return self.idle_marks.get(subscription)
        shared = self.shared.with_subscription(subscription)
        return None if shared is None else shared.idle_marks.get(subscription)

    def _shared_topic(self, number: int) -> SharedTopic | None:
        return None if number in self._topics.rows else self.shared.numbered(number)

    def subscription_by_id(self, subscription_id: str) -> Subscription | None:
        row = self._subscriptions.by_id.get(subscription_id)
        row = row or self.subscription(number_of(subscription_id))
        return row if row is not None and row.subscription_id == subscription_id else None

    def topic_of_subscription(self, subscription_id: str) -> Topic | None:
        row = self.subscription_by_id(subscription_id)
        return None if row is None else self.topic(row.topic)

    def subscription_by_name(self, topic: int, name: str) -> Subscription | None:
        if (shared := self._shared_topic(topic)) is not None:
            return shared.subscription_by_name.get(name)
        return self._subscriptions.by_name.get((topic, name))

    def subscriptions(self, *, with_hidden: bool = False) -> Iterable[Subscription]:
        """Returns the subscriptions of all visible topics, in no particular order."""
        rows = self._subscriptions.rows.values()
        return rows if with_hidden else (row for row in rows if not self.is_hidden(row.topic))

    def subscriptions_of(self, topic: int) -> list[Subscription]:
        """Returns the subscriptions of a topic, sorted by name."""
        if (shared := self._shared_topic(topic)) is not None:
            return shared.sorted_subscriptions()
        rows = self._subscriptions.by_topic.get(topic)
        if rows is None:
            return []
        if topic not in self._subscriptions.sorted:
            self._subscriptions.sorted[topic] = sorted(rows.values(), key=lambda row: row.name)
        return self._subscriptions.sorted[topic].copy()

    def queues_of(self, topic: int) -> list[Subscription]:
        """Returns the queue subscriptions of a topic by name, without visiting its streams."""
        if (shared := self._shared_topic(topic)) is not None:
            return shared.queues()
        rows = self._subscriptions.by_topic_and_kind.get((topic, SubscriptionKind.QUEUE), {})
        return sorted(rows.values(), key=lambda row: row.name)

    def consuming_subscriptions(self, topic: int) -> list[Subscription]:
        """Works like `subscriptions_of`, without the placeholder of a stream queue."""
        rows = self.subscriptions_of(topic)
        return rows[1:] if rows and rows[0].is_placeholder else rows  # Its name sorts first.

    def stream_placeholder(self, topic: int) -> Subscription | None:
        return self.subscription_by_name(topic, STREAM_PLACEHOLDER)

    def bindable_subscriptions(self, topic: int) -> list[Subscription]:
        """Returns the subscriptions of a topic to which bindings can lead, by name."""
        placeholder = self.stream_placeholder(topic)
        return [placeholder, *self.queues_of(topic)] if placeholder else self.queues_of(topic)

    def count_subscriptions(self, kind: SubscriptionKind, topic: int | None = None) -> int:
        """Counts the subscriptions of a kind in one topic, or in all."""
        if topic is None:
            return len(self._subscriptions.by_kind.get(kind, ()))
        if (shared := self._shared_topic(topic)) is not None:
            queues = shared.queue_count
            return queues if kind is SubscriptionKind.QUEUE else len(shared.subscriptions) - queues
        return len(self._subscriptions.by_topic_and_kind.get((topic, kind), ()))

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
        return list(filter(self._is_visible, self._objects.by_kind.get(kind, {}).values()))

    def count_objects(self, kind: str) -> int:
        return len(self._objects.by_kind.get(kind, ()))

    def count_queues_in(self, namespace: str) -> int:
        """Counts the named and exclusive queues. Every shared topic counts as one."""
        others = self._objects.by_kind_and_namespace.get((QUEUE_KIND, namespace), ())
        return self.shared.count_in(namespace) + len(others)

    def objects_of_topic(self, topic_id: str) -> list[StoredObject]:
        """Returns the objects of a topic and of its subscriptions, by number."""
        rows = self._objects.by_topic.get(topic_id, {})
        shared = self._shared_topic(number_of(topic_id))
        if shared is not None and shared.topic.topic_id == topic_id:
            rows = rows | {row.number: row for row in shared.objects.values()}
        return [rows[number] for number in sorted(rows)]

    def queue_object_of(self, subscription_id: str) -> StoredObject | None:
        """Returns the oldest object that makes a subscription a named queue."""
        if subscription_id not in self._subscriptions.by_id:
            shared = self.shared.with_subscription(number_of(subscription_id))
            return None if shared is None else shared.queue_object_of(subscription_id)
        rows = self._objects.by_subscription.get(subscription_id, {})
        return next((rows[n] for n in sorted(rows) if rows[n].kind == QUEUE_KIND), None)

    def _is_visible(self, row: StoredObject) -> bool:
        return not (row.topic_id and self.is_hidden(number_of(row.topic_id)))

    @property
    def topic_count(self) -> int:
        internal_count = sum(name in self._topics.by_name for name in INTERNAL_TOPICS)
        return len(self._topics.rows) - internal_count

    @property
    def subscription_count(self) -> int:
        return len(self._subscriptions.rows)

    @property
    def deleted_subscription_count(self) -> int:
        existing = self.subscription_count + self.shared.counters.subscriptions
        return self.numbers.next_subscription - 1 - existing

    @property
    def producer_count(self) -> int:
        return len(self._producers.rows)


def _topic_of(shared: SharedTopic | None) -> Topic | None:
    return None if shared is None else shared.topic
