"""Shows the catalog as it will be after a change, without making that change."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import count

from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.matching import PolicySet, policies_of, policy_key
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.policies_pb2 import Policy

_FIRST_NUMBER = 1 << 48  # above those of real rows


class PlannedCatalog(TopicCatalog):
    """Lays planned rows over a node's catalog, so that routers and policies can be run on them.

    Lookups of single rows, of a topic's queues and of an exchange's bindings see the plan, in which
    None marks a deleted row. Other listings show the present state. With `activates_copies`, the
    topics of restores and mirrors take part in routing.
    """

    def __init__(self, present: TopicCatalog, *, activates_copies: bool = False) -> None:
        self._present_policies = policies_of(present)
        vars(self).update(vars(present))  # The tables are shared, because they can be very large.
        self.base = present  # the catalog without the plan
        self.policies = {policy_key(one): one for one in self._present_policies.policies}
        self.policy_results = {}
        self.binding_indexes = {}
        self.planned_topics: dict[int, Topic | None] = {}
        self.planned_subscriptions: dict[int, Subscription | None] = {}
        self.activates_copies = activates_copies
        self._new_numbers = count(_FIRST_NUMBER)
        self._new_topics: dict[str, Topic] = {}
        self._new_subscriptions: dict[int, dict[str, Subscription]] = {}  # by topic and name
        self._new_queues: dict[str, StoredObject] = {}  # by key and by subscription id
        self._new_owners: dict[str, StoredObject] = {}  # of new topics, by their ids
        self._planned_exchanges: dict[tuple[str, str], StoredExchange | None] = {}
        self.new_ids: set[str] = set()  # of the topics and subscriptions that were added
        self._planned_bindings: dict[tuple[str, str], dict[int, StoredBinding]] = {}
        # New bindings, and the exchanges whose alternates may receive more messages.
        self.changed_routes: set[StoredBinding | StoredExchange] = set()

    # --- planning --------------------------------------------------------------------------------

    def put(self, row: object) -> None:
        self.policy_results.clear()
        match row:
            case Topic():
                self.planned_topics[row.number] = row
            case Subscription():
                self.planned_subscriptions[row.number] = row
            case StoredExchange():
                self._planned_exchanges[row.namespace, row.name] = row
                self.changed_routes.add(row)
            case StoredBinding():
                self.changed_routes.add(row)
                number = next(self._new_numbers)
                self._bindings_beside(row)[number] = replace(row, number=number)

    def drop(self, row: object) -> None:
        match row:
            case Topic():
                self.planned_topics[row.number] = None
                for subscription in self.subscriptions_of(row.number):
                    self.drop(subscription)
            case Subscription():
                self.planned_subscriptions[row.number] = None
            case StoredExchange():
                self._planned_exchanges[row.namespace, row.name] = None
            case StoredBinding():
                if self._bindings_beside(row).pop(row.number, None) is None:
                    return
                if source := self.exchange(row.namespace, row.source):
                    self.changed_routes.add(source)
        for dependent in self._dependents(row):
            self.drop(dependent)

    def change_policies(self, removed: Iterable[Policy], added: Iterable[Policy]) -> None:
        for policy in removed:
            self.policies.pop(policy_key(policy), None)
        self.policies.update((policy_key(policy), policy) for policy in added)
        vars(self).pop("policy_set", None)
        self.policy_results.clear()

    def add_topic(self, name: str, settings: bytes) -> Topic:
        number = next(self._new_numbers)
        topic = Topic(
            number=number,
            name=name,
            replication_factor=1,
            group_ids=(),
            topic_id=f"t{number:x}",
            partitions=1,
            settings=settings,
            settings_version=1,
            created_at_ms=self.counters.wall_ms + 1,
        )
        self._new_topics[name] = topic
        self.new_ids.add(topic.topic_id)
        self.put(topic)
        return topic

    def add_subscription(
        self,
        topic: Topic,
        name: str,
        kind: SubscriptionKind,
        settings: bytes = b"",
        start: bytes = b"",
    ) -> Subscription:
        number = next(self._new_numbers)
        row = Subscription(
            number=number,
            subscription_id=f"s{number:x}",
            topic=topic.number,
            name=name,
            kind=kind,
            settings=settings,
            settings_version=1,
            start=start,
            created_at_ms=0,
        )
        self._new_subscriptions.setdefault(topic.number, {})[name] = row
        self.new_ids.add(row.subscription_id)
        self.put(row)
        return row

    def add_queue(
        self, key: str, name: str, topic: Topic, row: Subscription, *, owns_topic: bool
    ) -> None:
        definition = QueueDefinition(name=name, owns_topic=owns_topic, owns_subscription=True)
        self._new_queues[key] = self._new_queues[row.subscription_id] = stored = StoredObject(
            number=next(self._new_numbers),
            kind=QUEUE_KIND,
            name=key,
            value=definition.SerializeToString(),
            revision=1,
            topic_id=topic.topic_id,
            subscription_id=row.subscription_id,
            created_at_ms=0,
            modified_at_ms=0,
            request_id=0,
        )
        if owns_topic:
            self._new_owners[topic.topic_id] = stored

    def altered_topics(self) -> list[Topic]:
        """Returns the present topics that the plan alters, or of which it alters a subscription."""
        rows = filter(None, self.planned_subscriptions.values())
        numbers = {*self.planned_topics, *(row.topic for row in rows)}
        return list(filter(None, map(self.base.topic, sorted(numbers))))

    def added_subscriptions(self, topic: Topic) -> list[Subscription]:
        added = self._new_subscriptions.get(topic.number, {}).values()
        return list(filter(None, (self.subscription(row.number) for row in added)))

    def added_topics(self) -> list[Topic]:
        return list(self._new_topics.values())

    @property
    def has_rows(self) -> bool:
        return bool(self.planned_topics or self.planned_subscriptions or self.changed_routes)

    def _bindings_beside(self, row: StoredBinding) -> dict[int, StoredBinding]:
        """Returns the plan's own copy of the bindings that have the same source."""
        source = row.namespace, row.source
        if source not in self._planned_bindings:
            self._planned_bindings[source] = dict(super().bindings_from(*source))
        self.binding_indexes.pop(source, None)
        return self._planned_bindings[source]

    # --- lookups ---------------------------------------------------------------------------------

    @cached_property
    def policy_set(self) -> object:  # type: ignore[override]
        """What `policies_of` returns. It is built on demand, since a plan can have many changes."""
        return PolicySet(self.policies.values(), self._present_policies)

    @property
    def is_standby(self) -> bool:
        return not self.activates_copies and super().is_standby

    def is_hidden(self, number: int) -> bool:
        return not self.activates_copies and super().is_hidden(number)

    def topic(self, number: int) -> Topic | None:
        if number in self.planned_topics:
            return self.planned_topics[number]
        return super().topic(number)

    def topic_by_id(self, topic_id: str) -> Topic | None:
        topic = super().topic_by_id(topic_id)
        return topic and self.topic(topic.number)

    def topic_by_name(self, name: str) -> Topic | None:
        topic = self._new_topics.get(name) or super().topic_by_name(name)
        if topic is None and self.activates_copies:
            topic = self.hidden_topic(name)
        return topic and self.topic(topic.number)

    def subscription(self, number: int) -> Subscription | None:
        if number in self.planned_subscriptions:
            return self.planned_subscriptions[number]
        return super().subscription(number)

    def subscription_by_id(self, subscription_id: str) -> Subscription | None:
        row = super().subscription_by_id(subscription_id)
        return row and self.subscription(row.number)

    def subscription_by_name(self, topic: int, name: str) -> Subscription | None:
        row = self._new_subscriptions.get(topic, {}).get(name)
        row = row or super().subscription_by_name(topic, name)
        return row and self.subscription(row.number)

    def queues_of(self, topic: int) -> list[Subscription]:
        known = *super().queues_of(topic), *self._new_subscriptions.get(topic, {}).values()
        rows = (self.subscription(row.number) for row in known)
        return [row for row in rows if row and row.kind is SubscriptionKind.QUEUE]

    def object_by_name(self, kind: str, name: str) -> StoredObject | None:
        if kind == QUEUE_KIND and name in self._new_queues:
            return self._new_queues[name]
        return super().object_by_name(kind, name)

    def objects_of_topic(self, topic_id: str) -> list[StoredObject]:
        owner = self._new_owners.get(topic_id)
        return [owner] if owner else super().objects_of_topic(topic_id)

    def queue_object_of(self, subscription_id: str) -> StoredObject | None:
        return super().queue_object_of(subscription_id) or self._new_queues.get(subscription_id)

    def exchange(self, namespace: str, name: str) -> StoredExchange | None:
        return self._planned_exchanges.get((namespace, name), super().exchange(namespace, name))

    def bindings_from(self, namespace: str, exchange: str) -> Mapping[int, StoredBinding]:
        present = super().bindings_from(namespace, exchange)
        return self._planned_bindings.get((namespace, exchange), present)
