"""Shows each topic and queue in two versions: without a planned change (old), and with it (new)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from node.messaging.policies.stricter import Values, plain_values
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.matching import Matched, PolicySet, Subject, policies_of
from node.store.metadata.policies.precedence import Settings
from node.store.metadata.policies.queues import settings_with_policies, subscription_values
from node.store.metadata.policies.subjects import queue_subject, topic_subject
from node.store.metadata.policies.topics import settings_under, topic_values
from node.store.metadata.protection import subscription_protection
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.topic_settings import TopicSettings
from quorumq.v1.policies_pb2 import Policy


@dataclass(frozen=True, slots=True)
class TopicVersion:
    """A topic as the old or the new catalog has it."""

    row: Topic
    subject: Subject | None  # the name and kind that policies match, if any can
    policies: Matched

    @property
    def values(self) -> Values:
        """The effective values of the settings that a policy can set."""
        return plain_values(topic_values(self.row, self.subject, self.policies))

    def effective_settings(self) -> TopicSettings:
        return settings_under(self.row, self.subject, self.policies)


class QueueVersion:
    """A queue as the old or the new catalog has it."""

    def __init__(self, catalog: TopicCatalog, row: Subscription) -> None:
        self._catalog = catalog
        self.row = row
        self.subject = queue_subject(catalog, row)  # the name and kind that policies match, if any
        self.policies = policies_of(catalog).matching(self.subject)
        self.settings = settings_with_policies(catalog, row)  # what its leaders act on

    @cached_property
    def values_with_sources(self) -> Settings:
        """The settings that a policy can set, each with the source of its value."""
        return subscription_values(self._catalog, self.row, self.policies)

    @cached_property
    def values(self) -> Values:
        """Leaves out the idle expiry while a protection suspends it."""
        values = plain_values(self.values_with_sources)
        if "idle_expiry_ms" in values and subscription_protection(self._catalog, self.row):
            del values["idle_expiry_ms"]
        return values


class Change:
    """Holds the catalogs and the policies before and after a change that is made at `now_ms`."""

    def __init__(self, old: TopicCatalog, new: PlannedCatalog, now_ms: int) -> None:
        self.old = old
        self.new = new
        self.now_ms = now_ms
        self.old_policies = policies_of(old)
        self.new_policies = policies_of(new)
        self.changed_policies = self.new_policies.without(self.old_policies)
        self.replaced_policies = self.old_policies.without(self.new_policies)  # or deleted

    def policies_in(self, namespace: str) -> PolicySet:
        """Returns the old and the new ones. Any of them may take the place of a changed one."""
        policies = *self.old_policies.policies, *self.changed_policies.policies
        return PolicySet(one for one in policies if one.namespace == namespace)

    def differing_in(self, namespace: str) -> list[Policy]:
        policies = *self.replaced_policies.policies, *self.changed_policies.policies
        return [one for one in policies if one.namespace == namespace]

    def topic_versions(self, old: Topic, new: Topic) -> tuple[TopicVersion, TopicVersion]:
        # Policies match both versions by what the topic is now. That is in `new.base`, the node's
        # real catalog, because `self.old` can itself be a plan (arrivals.py).
        subject = topic_subject(self.new.base, old)
        return (
            TopicVersion(old, subject, self.old_policies.matching(subject)),
            TopicVersion(new, subject, self.new_policies.matching(subject)),
        )
