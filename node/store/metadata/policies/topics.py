"""Applies policies to topics and exchanges.

A policy can set a topic's retention, tiering, replication factor and placement, and an exchange's
alternate exchange. precedence.py decides between its values and the resource's own.

A `Subject` is the name and kind by which policies match a resource, or None if none may. `Matched`
holds the policy and the operator policy that apply. The `*_values` functions return `Settings`,
which map the name of each setting to its value and its source.
"""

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
    own_config,
    settings_of,
)
from node.v1 import catalog_pb2
from quorumq.v1.policies_pb2 import Policy

_FACTOR = "replication_factor"
_ALTERNATE = "alternate_exchange"


def topic_values(
    topic: Topic | catalog_pb2.Topic, subject: Subject | None, matched: Matched
) -> Settings:
    """Returns a topic's settings under the `matched` policies.

    Compacted and shared topics cannot be tiered, so they ignore a policy's local retention.
    """
    config = own_config(topic.settings)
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
    """Returns the policy as a stream queue sees it, with `length_bytes_max` as its size retention.

    A policy for queue backlogs stays unchanged, because its limit must not delete a stream's
    history.
    """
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
    factor_max = max(topic.replication_factor, catalog.active_machine_count())
    factor = values[_FACTOR]
    return values | {_FACTOR: factor._replace(value=min(factor.value, factor_max))}


def maintained_settings(catalog: TopicCatalog, number: int) -> TopicSettings | None:
    """Returns a topic's effective settings, or None if it is deleted, read-only or being
    restored."""
    topic = catalog.topic(number)
    if topic is None or catalog.is_passive(number):
        return None
    return effective_settings(catalog, topic)


def effective_settings(catalog: TopicTables, topic: Topic) -> TopicSettings:
    """Returns a topic's settings with the total and local retention of its policies applied."""
    settings = settings_of(topic)
    policies = policies_of(catalog)
    if not policies.sets(*TOPIC_LIMITS, "length_bytes_max"):
        return settings
    cached = catalog.policy_results.get(topic.topic_id)
    if isinstance(cached, TopicSettings):
        return cached
    subject = topic_subject(catalog, topic)
    settings = settings_under(topic, subject, policies.matching(subject))
    catalog.policy_results[topic.topic_id] = settings
    return settings


def settings_under(topic: Topic, subject: Subject | None, matched: Matched) -> TopicSettings:
    """Returns a topic's settings with the retention of the `matched` policies applied."""
    settings = settings_of(topic)
    values = topic_values(topic, subject, matched)
    if settings.has_default_retention and values["retention_ms"].source != OWN:
        settings = replace(settings, retention_keeps_backlog=False, has_default_retention=False)
    retention = {name: values[name].value for name in TOPIC_LIMITS if name in values}
    return replace(settings, **retention)


def policy_factor(catalog: TopicTables, subject: Subject | None) -> int:
    """Returns the replication factor that policies ask for, within the cluster's size, or 0."""
    matched = policies_of(catalog).matching(subject)
    wanted = combine({}, matched, (_FACTOR,), own={}).get(_FACTOR)
    return min(wanted.value, catalog.active_machine_count()) if wanted else 0


def policy_placement(catalog: TopicTables, subject: Subject | None, asked: int) -> int:
    """Returns the placement for a new topic, or 0 if neither its request nor a policy has one."""
    policy, operator = policies_of(catalog).matching(subject)
    by_policy = policy.settings.placement if policy else 0
    by_operator = operator.settings.placement if operator else 0
    return by_operator or asked or by_policy


def topic_factor(catalog: TopicTables, topic: Topic) -> int:
    """Returns `policy_factor` for a topic. The queue that holds a topic's delayed messages gets the
    factor of that topic."""
    if (held_topic_name := held_for(catalog, topic.name)) is not None:
        subject = named_subject(held_topic_name, ResourceKind.TOPIC)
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
    """Returns the exchange for this one's unroutable messages, as a list of at most one name."""
    policies = policies_of(catalog)
    if not policies.sets(_ALTERNATE):
        return [*(exchange.alternate or exchange.default_alternate)]
    values = exchange_values(exchange, policies.matching(exchange_subject(catalog, exchange)))
    return [setting.value for setting in values.values()]
