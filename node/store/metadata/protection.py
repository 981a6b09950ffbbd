"""Decides which topics and subscriptions are protected, and refuses their deletion.

A topic is protected by its own setting or by a policy. That covers its subscriptions, and so the
named queue that it stores. A policy can also match a single queue of a topic.

The catalog refuses the commands that delete them, so a deletion that is already on its way cannot
overtake the protection. A change of these rules, or of what a policy matches, therefore needs a new
machine version. protection_checks.py serves purges and seeks, which the catalog does not see, and
messaging/policies/protected_losses.py checks changes of settings.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from google.protobuf.message import DecodeError

from cluster import features
from cluster.controller.commands import CatalogCommand, CatalogRefused
from node.store.metadata.mirrors.apply import is_lost
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.objects.model import GROUP_KIND, GROUP_PREFIX
from node.store.metadata.policies.matching import Subject, policies_of
from node.store.metadata.policies.subjects import (
    is_mqtt_queue,
    owning_queue,
    queue_subject,
    topic_subject,
)
from node.store.metadata.refusals import refusal
from node.store.metadata.renaming import RenameTopic
from node.store.metadata.topics.commands import DeleteSubscription, DeleteTopic
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from quorumq.v1.policies_pb2 import Policy

PROTECTED_REASON = "PROTECTED"  # of the catalog's refusal
NOT_FOR_TEMPORARY_QUEUES = "cannot be set for an auto-delete queue or an MQTT session"


class Protection(NamedTuple):
    topic: str
    policy: Policy | None = None  # None if the topic's own setting protects it

    @property
    def source(self) -> str:
        if self.policy is None:
            return "its own setting"
        return f"{'operator policy' if self.policy.is_operator else 'policy'} {self.policy.name}"

    def text(self) -> str:
        if self.policy is None:
            command = f"quorumq topic unprotect {self.topic}"
            return f"{self.topic} is protected. To lift that, run `{command}`"
        advice = "change or delete the policy with `quorumq policy`"
        return f"{self.topic} is protected by {self.source}. To lift that, {advice}"


def topic_protection(catalog: TopicTables, topic: Topic) -> Protection | None:
    """Returns what protects the topic as a whole."""
    if topic.kept_until_ms:  # A mirror has set it aside, because its source has deleted it.
        return None
    if _is_set_in(topic.settings):
        return Protection(topic.name)
    if not policies_of(catalog).protects or stores_temporary_queue(catalog, topic):
        return None
    return _by_policy(catalog, topic, topic_subject(catalog, topic))


def subscription_protection(catalog: TopicTables, row: Subscription) -> Protection | None:
    topic = catalog.topic(row.topic)
    if topic is None or topic.kept_until_ms:
        return None
    found = topic_protection(catalog, topic)
    if found is None and row.kind is SubscriptionKind.QUEUE and policies_of(catalog).protects:
        found = _by_policy(catalog, topic, queue_subject(catalog, row))
    return None if found is None or _is_temporary(catalog, topic, row) else found


def records_protection(catalog: TopicTables, topic: Topic) -> Protection | None:
    """Returns what protects the topic or any of its queues, which would lose its records too."""
    found = topic_protection(catalog, topic)
    if found is not None or not policies_of(catalog).protects:
        return found
    of_queues = (subscription_protection(catalog, row) for row in catalog.queues_of(topic.number))
    return next(filter(None, of_queues), None)


def protected_by(protection: Protection | None) -> str | None:
    """Returns the value of the field `protected_by` in the public API."""
    return None if protection is None else protection.source


@lru_cache(maxsize=1_024)
def _is_set_in(topic_settings: bytes) -> bool:
    return TopicConfig.FromString(topic_settings).protected


def _by_policy(catalog: TopicTables, topic: Topic, subject: Subject | None) -> Protection | None:
    policy = policies_of(catalog).protecting(subject)
    return None if policy is None else Protection(topic.name, policy)


def stores_temporary_queue(catalog: TopicTables, topic: Topic) -> bool:
    owner = owning_queue(catalog, topic)
    return owner is not None and _ends_with_client(catalog, owner)


def _ends_with_client(catalog: TopicTables, row: Subscription) -> bool:
    config = SubscriptionConfig.FromString(row.settings)
    return config.declared.auto_delete or is_mqtt_queue(catalog, row)


def _is_temporary(catalog: TopicTables, topic: Topic, row: Subscription) -> bool:
    """Returns whether a subscription was made to end by itself. If those were protected, every
    passing reader of a protected topic would leave a backlog that grows for ever."""
    if _ends_with_client(catalog, row):
        return True
    if not own_expiry_ms(row.settings) or owning_queue(catalog, topic) == row:
        return False
    return catalog.object_by_name(GROUP_KIND, GROUP_PREFIX + row.name) is None


def own_expiry_ms(settings: bytes) -> int:
    """Returns the idle expiry in the stored settings of a subscription, or 0 for none."""
    config = SubscriptionConfig.FromString(settings)
    given = config.idle_expiry_ms, config.declared.idle_expiry_ms, config.policy.idle_expiry_ms
    return min(filter(None, given), default=0)


# --- the catalog's refusal -----------------------------------------------------------------------


def refuse_protected(tables: MirrorTables, command: CatalogCommand) -> CatalogRefused | None:
    """Returns the catalog's refusal if the command would delete something that is protected."""
    if tables.counters.machine_version < features.PROTECTION:
        return None
    try:
        protection = _violated_by(tables, command)
    except DecodeError:  # Only a restore can store unchecked settings.
        return None
    return None if protection is None else refusal(PROTECTED_REASON, protection.text())


def _violated_by(tables: MirrorTables, command: CatalogCommand) -> Protection | None:
    match command:
        case DeleteTopic() if topic := tables.topic_by_id(command.topic_id):
            found = records_protection(tables, topic)
            # A lost shared group can be replaced only when all of its topics are gone.
            return None if found and topic.is_shared and is_lost(tables, topic) else found
        case DeleteSubscription() if row := tables.subscription_by_id(command.subscription_id):
            # The offsets of an abandoned Kafka group still expire, which deletes no record.
            may_expire = row.kind is SubscriptionKind.STREAM and own_expiry_ms(row.settings)
            return None if may_expire else subscription_protection(tables, row)
        case RenameTopic():  # A new name would take a topic from the policy that protects it.
            for topic in map(tables.topic_by_id, (command.topic_id, command.replaced_id)):
                is_repeat = topic is not None and topic.settings == command.settings
                if topic and not is_repeat and (found := records_protection(tables, topic)):
                    return found
    return None
