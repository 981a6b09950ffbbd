"""Builds the event log's entries for topics and subscriptions.

An event names its resource as clients know it, and names the policy whose limit has caused it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from node.store.metadata.copies import former_names
from node.store.metadata.events.model import NOT_COUNTED, EventResource, Scope, StoredEvent
from node.store.metadata.events.names import QUEUE_SUBSCRIPTION, queue_resource, topic_resource
from node.store.metadata.former_queues import is_remnant, is_topic_of_remnants
from node.store.metadata.policies.matching import Matched, policies_of
from node.store.metadata.policies.precedence import OPERATOR, POLICY, Settings
from node.store.metadata.policies.queues import subscription_values
from node.store.metadata.policies.subjects import queue_subject, topic_subject
from node.store.metadata.policies.topics import topic_values
from node.store.metadata.subscription_names import subscription_name
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1.event_log_pb2 import MessageCount

LAST_CONSUMER_LEFT = "it had auto-delete, and its last consumer left"


class Limits(NamedTuple):
    """Holds the settings that apply to a resource, and the policies that match it."""

    values: Settings
    matched: Matched

    def describe(self, names: Iterable[str]) -> str:
        """Formats the settings among `names` that apply, as `name=value`."""
        return ", ".join(
            f"{name}={self.values[name].value}" for name in names if name in self.values
        )

    def policy_of(self, names: Iterable[str]) -> str:
        """Returns the names of the policies that decide any of these settings."""
        sources = {self.values[name].source for name in names if name in self.values}
        policies = (POLICY, self.matched.policy), (OPERATOR, self.matched.operator)
        return ", ".join(policy.name for source, policy in policies if policy and source in sources)


class Target(NamedTuple):
    """The resource that an event is about: a subscription, or the whole topic if that is None."""

    catalog: TopicTables
    topic: Topic
    subscription: Subscription | None = None

    @classmethod
    def of_subscription(cls, catalog: TopicTables, subscription_id: str) -> Target | None:
        row = catalog.subscription_by_id(subscription_id)
        topic = None if row is None else catalog.topic(row.topic)
        return None if topic is None else cls(catalog, topic, row)

    def current(self) -> Target | None:
        """Looks the target up in the catalog again. Returns None if it has been deleted."""
        return None if self.remnant() else self._stored()

    def remnant(self) -> Target | None:
        """Returns what a deletion of the target has left behind for the sake of dead letters."""
        now = self._stored()
        return now if now is not None and now.is_remnant and not self.is_remnant else None

    @property
    def is_remnant(self) -> bool:
        return is_remnant(self.subscription) or is_topic_of_remnants(self.topic)

    def _stored(self) -> Target | None:
        if self.subscription is not None:
            return self.of_subscription(self.catalog, self.subscription.subscription_id)
        topic = self.catalog.topic(self.topic.number)
        return None if topic is None else Target(self.catalog, topic)

    def resource(self) -> EventResource:
        former = former_names(self.topic.name, self.topic.former_names)
        return replace(self._named(), former_names=former)

    def _named(self) -> EventResource:
        """Names the target as a topic, a named queue or a plain subscription."""
        topic = self.topic
        row = self.subscription
        if row is None:
            return topic_resource(topic.name)
        if (stored := self.catalog.queue_object_of(row.subscription_id)) is not None:
            return queue_resource(stored.name, topic.name, "" if row.is_placeholder else row.name)
        if row.name == QUEUE_SUBSCRIPTION and row.kind is SubscriptionKind.QUEUE:
            return queue_resource(topic.name)
        namespace = topic.name.partition("/")[0]
        name = subscription_name(topic, row)
        return EventResource(Scope.SUBSCRIPTION, namespace, name, topic.name, row.name)

    def limits(self) -> Limits:
        policies = policies_of(self.catalog)
        row = self.subscription
        if row is None:
            subject = topic_subject(self.catalog, self.topic)
            matched = policies.matching(subject)
            return Limits(topic_values(self.topic, subject, matched), matched)
        if row.kind is not SubscriptionKind.QUEUE:
            return Limits({}, Matched())
        matched = policies.matching(queue_subject(self.catalog, row))
        return Limits(subscription_values(self.catalog, row, matched), matched)

    def event(self, operation: str, detail: str = "", policy: str = "") -> StoredEvent:
        row = self.subscription
        resource_id = self.topic.topic_id if row is None else row.subscription_id
        return StoredEvent(operation, self.resource(), resource_id, detail=detail, policy=policy)

    def deletion(self, event: StoredEvent, count: MessageCount | None) -> StoredEvent:
        """Completes the event of a deletion that has happened. `count` is from just before it."""
        event = replace(event, deleted=True, messages=count.remaining if count else NOT_COUNTED)
        if (remnant := self.remnant()) is None:
            return event
        if count:
            event = replace(event, messages=max(0, count.remaining - count.dead_letters))
        place = remnant.topic.name
        if remnant.subscription is not None:
            place = f"subscription {remnant.subscription.name} of {place}"
        letters = "any dead letters" if count and not count.dead_letters else "its dead letters"
        details = filter(None, (event.detail, f"{letters} stay in {place}"))
        return replace(event, detail="; ".join(details))

    def idle_expiry(self, period_ms: int) -> StoredEvent:
        if self.is_remnant:
            return self.event("DeleteRemnant", "no dead letter of the deleted queue was left")
        policy = self.limits().policy_of(["idle_expiry_ms"])
        return self.event("IdleExpiry", unused_for(period_ms), policy)


def unused_for(period_ms: int) -> str:
    return f"it was unused for its idle expiry of {period_ms / 1000:,.10g} s"
