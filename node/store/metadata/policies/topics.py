"""Applies policies to topics and exchanges."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import held_for
from node.store.metadata.policies.exemptions import topic_exemptions, without_exempt
from node.store.metadata.policies.matching import (
    Matched,
    ResourceKind,
    Subject,
    policies_of,
)
from node.store.metadata.policies.precedence import (
    DEFAULT,
    OWN,
    RETENTION_FIELDS,
    TOPIC_LIMITS,
    Settings,
    combine,
    stream_timeout,
    values_of,
    with_source,
)
from node.store.metadata.policies.queue_types import is_for_backlogs
from node.store.metadata.policies.scope import provenance_of
from node.store.metadata.policies.subjects import named_subject, topic_subject
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, StoredExchange
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import (
    RETENTION_BYTES_MIN,
    TIERING_FIELDS,
    TopicSettings,
    settings_of,
)
from node.v1 import catalog_pb2
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import Policy

_FACTOR = "replication_factor"
_ALTERNATE = "alternate_exchange"


def topic_values(
    topic: Topic | catalog_pb2.Topic, subject: Subject | None, matched: Matched
) -> Settings:
    """Returns what applies to a topic under these policies.

    Their local retention skips the topics that cannot be tiered.
    """
    config = TopicConfig.FromString(topic.settings)
    own = {**values_of(config, TOPIC_LIMITS), _FACTOR: topic.replication_factor}
    fields = without_exempt((_FACTOR, *RETENTION_FIELDS), topic_exemptions(config, subject))
    if not (config.compaction or topic.is_shared):
        fields += TIERING_FIELDS
    base = with_source(own, OWN)
    if subject is not None and subject.kind is ResourceKind.STREAM_QUEUE:
        base |= stream_timeout(matched)
        matched = Matched(*map(_for_stream, matched))
    return combine(base, matched, fields, own=own)


def _for_stream(policy: Policy | None) -> Policy | None:
    """Makes `length_bytes_max` the retention. One meant for backlogs must not delete history."""
    if (
        policy is None
        or is_for_backlogs(policy)
        or not policy.settings.HasField("length_bytes_max")
    ):
        return policy
    copy = deepcopy(policy)
    if not copy.settings.HasField("retention_bytes"):
        copy.settings.retention_bytes = max(copy.settings.length_bytes_max, RETENTION_BYTES_MIN)
    return copy


def attainable_values(catalog: TopicTables, topic: Topic, values: Settings) -> Settings:
    """Limits the replication factor in `topic_values` to what the cluster's size allows."""
    most = max(topic.replication_factor, catalog.active_machine_count())
    return values | {_FACTOR: values[_FACTOR]._replace(value=min(values[_FACTOR].value, most))}


def maintained_settings(catalog: TopicCatalog, number: int) -> TopicSettings | None:
    """Works like `settings_of_number`, but includes the total and local retention of policies."""
    topic = catalog.topic(number)
    return (
        None if topic is None or catalog.is_passive(number) else effective_settings(catalog, topic)
    )


def effective_settings(catalog: TopicTables, topic: Topic) -> TopicSettings:
    """Also answers for a topic that a restore or a mirror is filling."""
    settings = settings_of(topic)
    policies = policies_of(catalog)
    if not policies.sets(*TOPIC_LIMITS, "length_bytes_max"):
        return settings
    if not isinstance(known := catalog.policy_results.get(topic.topic_id), TopicSettings):
        subject = topic_subject(catalog, topic)
        values = topic_values(topic, subject, policies.matching(subject))
        retention = {name: values[name].value for name in TOPIC_LIMITS if name in values}
        known = catalog.policy_results[topic.topic_id] = replace(settings, **retention)
    return known


def policy_factor(catalog: TopicTables, subject: Subject | None) -> int:
    """Returns the replication factor that policies ask for, within the cluster's size, or 0."""
    wanted = combine({}, policies_of(catalog).matching(subject), (_FACTOR,), own={}).get(_FACTOR)
    return min(wanted.value, catalog.active_machine_count()) if wanted else 0


def policy_placement(catalog: TopicTables, subject: Subject | None, asked: int) -> int:
    """Returns the placement for a new topic, or 0 if neither its request nor a policy has one."""
    policy, operator = policies_of(catalog).matching(subject)
    by_policy, by_operator = (one.settings.placement if one else 0 for one in (policy, operator))
    return by_operator or asked or by_policy


def topic_factor(catalog: TopicTables, topic: Topic) -> int:
    """Works like `policy_factor`. A holding queue gets the replicas of the topic that it serves."""
    if (served := held_for(catalog, topic.name)) is not None:
        subject = named_subject(served, ResourceKind.TOPIC)
        return policy_factor(catalog, subject._replace(provenance=provenance_of(catalog, topic)))
    return policy_factor(catalog, topic_subject(catalog, topic))


def exchange_subject(catalog: TopicTables, exchange: StoredExchange) -> Subject | None:
    if exchange.name == DEFAULT_EXCHANGE:
        return None
    provenance = provenance_of(catalog, exchange)
    return Subject(exchange.namespace, exchange.name, ResourceKind.EXCHANGE, provenance)


def exchange_values(exchange: StoredExchange, matched: Matched) -> Settings:
    own = {_ALTERNATE: exchange.alternate[0]} if exchange.alternate else {}
    defaults = {_ALTERNATE: exchange.default_alternate[0]} if exchange.default_alternate else {}
    base = with_source(defaults, DEFAULT) | with_source(own, OWN)
    return combine(base, matched, (_ALTERNATE,), own=own)


def alternates_of(catalog: TopicTables, exchange: StoredExchange) -> list[str]:
    """Returns the exchange that takes the unroutable messages of this one, if there is one."""
    if not (policies := policies_of(catalog)).sets(_ALTERNATE):
        return [*(exchange.alternate or exchange.default_alternate)]
    values = exchange_values(exchange, policies.matching(exchange_subject(catalog, exchange)))
    return [one.value for one in values.values()]
