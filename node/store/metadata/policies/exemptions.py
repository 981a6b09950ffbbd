"""Lists the settings of policies that a queue or topic skips, and the reason for each.

A setting is skipped where it would break a promise of the protocol that uses the resource, or where
that protocol has no use for it. The effective settings and the warnings both derive from this list.

A `Subject` is the name and kind by which policies match a resource, and `Matched` holds the policy
and the operator policy that apply to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from node.base.filters.destination_patterns import DURABLE_PREFIX, VIRTUAL_PREFIX, matches
from node.store.metadata.listing import escaped_prefix, topic_names
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, QUEUE_KIND
from node.store.metadata.policies.matching import Matched, PolicySet, ResourceKind, Subject
from node.store.metadata.policies.precedence import (
    DEAD_LETTER_FIELDS,
    QUEUE_FIELDS,
    RETENTION_FIELDS,
    RETRY_FIELDS,
    stream_timeout,
)
from node.store.metadata.policies.queue_types import (
    BACKLOG_FIELDS,
    differences_from_rabbitmq,
    skipped_kinds,
)
from node.store.metadata.policies.subjects import SUBSCRIBER_ATTRIBUTE, definition_of
from node.store.metadata.policies.subjects import is_mqtt_queue as is_mqtt_queue
from node.store.metadata.routing.filter_index import (
    SESSION_ATTRIBUTE,
    SHARE_SUBSCRIPTION,
)
from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic, namespace_of
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import TIERING_FIELDS
from node.v1.definitions_pb2 import StoredRedisKey
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH, QUEUE_OVERFLOW_REJECT_PUBLISH_DLX

_REJECTING = QUEUE_OVERFLOW_REJECT_PUBLISH, QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
_TYPE_NAMES = {
    ResourceKind.CLASSIC_QUEUE: "classic queues",
    ResourceKind.QUORUM_QUEUE: "quorum queues",
    ResourceKind.STREAM_QUEUE: "stream queues",
}


class Exemption(NamedTuple):
    """Names fields of PolicySettings. The `text` completes "FIELD is skipped for ..."."""

    fields: tuple[str, ...]
    text: str


# MQTT 3.1.1 cannot refuse a message. Its client would repeat it for ever, to all other subscribers.
_MQTT_OVERFLOW = Exemption(
    ("overflow",),
    "MQTT sessions and shared subscriptions, which drop their oldest messages when they are full",
)
_MQTT_TIMEOUT = Exemption(
    ("ack_timeout_ms",), "MQTT clients, which hold a message for as long as they are connected"
)
_MQTT_RETRIES = Exemption(
    ("delivery_limit", *RETRY_FIELDS),
    "MQTT sessions, which repeat every unacknowledged message when their client reconnects",
)
_MQTT_MEMBERS = Exemption(
    ("idle_expiry_ms",), "a shared MQTT subscription while a persistent session belongs to it"
)
# The next sender or consumer would create the queue again, at the subscriber's first message.
_WILDCARD = Exemption(
    ("idle_expiry_ms",),
    "JMS and STOMP subscribers of several topics, which would receive acknowledged messages again",
)
_ACTIVEMQ_DLQ = Exemption(
    ("idle_expiry_ms",), f"{DEAD_LETTER_QUEUE}, which holds the dead letters of other queues"
)
_OWN_DEAD_LETTERS = Exemption(
    DEAD_LETTER_FIELDS, "queues with their own dead-letter topic, which receives their dead letters"
)
_REDIS = Exemption(
    ("ack_timeout_ms", *RETRY_FIELDS),
    "Redis consumers, whose entries stay pending until a client acknowledges or claims them",
)
_STREAMS = Exemption(
    (*QUEUE_FIELDS, *CONTROL_FIELDS),
    "stream subscriptions and Kafka consumer groups, which only retention limits",
)
_STREAM_QUEUES = Exemption(
    (*BACKLOG_FIELDS, "ack_timeout_ms", *RETRY_FIELDS), "stream queues, which only retention limits"
)
_QUEUE_RETENTION = Exemption(
    RETENTION_FIELDS, "named queues, whose backlog a TTL or a length limit bounds instead"
)
_EXCLUSIVE = Exemption(
    ("replication_factor", "placement", "dead_letter_strategy", *TIERING_FIELDS, *CONTROL_FIELDS),
    "exclusive queues, which are not replicated",
)
_COMPACTED_RETENTION = Exemption(
    RETENTION_FIELDS, "compacted topics without a retention limit, which keep a value for each key"
)


def queue_exemptions(catalog: TopicTables, row: Subscription) -> Iterator[Exemption]:
    """Yields what is left out of the settings of a queue subscription."""
    if queue_settings(row.settings).dead_letter_topic:
        yield _OWN_DEAD_LETTERS
    if (stored := catalog.queue_object_of(row.subscription_id)) is None:
        return
    definition = definition_of(stored)
    if is_mqtt_queue(catalog, row):
        yield from (_MQTT_OVERFLOW, _MQTT_TIMEOUT)
    if SESSION_ATTRIBUTE in definition.attributes:
        yield _MQTT_RETRIES
    if definition.name == DEAD_LETTER_QUEUE:
        yield _ACTIVEMQ_DLQ
    is_subscriber = SUBSCRIBER_ATTRIBUTE in definition.attributes
    if is_subscriber and _is_member(catalog, namespace_of(stored.name), definition.name):
        yield _WILDCARD


def topic_exemptions(config: TopicConfig, subject: Subject | None) -> Iterator[Exemption]:
    """Yields what is left out of the settings of a topic."""
    if subject is None or subject.kind not in (ResourceKind.TOPIC, ResourceKind.STREAM_QUEUE):
        yield _QUEUE_RETENTION
    elif config.compaction and not (config.retention_ms or config.retention_bytes):
        yield _COMPACTED_RETENTION


def without_exempt(fields: Iterable[str], exemptions: Iterable[Exemption]) -> list[str]:
    skipped = {name for exemption in exemptions for name in exemption.fields}
    return [name for name in fields if name not in skipped]


def queue_warnings(catalog: TopicTables, row: Subscription, matched: Matched) -> Iterator[str]:
    """Reports the settings of these policies that the queue, or some of its consumers, skip,
    and those that reach beyond the queue."""
    exemptions = list(queue_exemptions(catalog, row))
    topic = catalog.topic(row.topic)
    if topic is not None and StoredRedisKey.FromString(topic.settings).HasField("redis_key"):
        exemptions.append(_REDIS)
    if row.name == SHARE_SUBSCRIPTION:
        exemptions.append(_MQTT_MEMBERS)
    yield from _warnings(exemptions, matched)
    rejects_publishers = any(policy.settings.overflow in _REJECTING for policy in matched if policy)
    if rejects_publishers and _MQTT_OVERFLOW not in exemptions:
        yield from _rejection_warnings(catalog, row)


def _rejection_warnings(catalog: TopicTables, row: Subscription) -> Iterator[str]:
    """Warns of the side effects of rejecting publishers. These queues cannot skip that setting,
    because they would then drop confirmed messages."""
    stored = catalog.queue_object_of(row.subscription_id)
    if stored is not None and SUBSCRIBER_ATTRIBUTE in definition_of(stored).attributes:
        yield "one full JMS or STOMP subscriber, even an offline one, stops its topic's publishers"
    elif catalog.count_objects(MQTT_INBOUND_KIND):
        yield (
            "if an MQTT mapping feeds a full queue, its publishers are refused; those of "
            "MQTT 3.1.1 reconnect and repeat the message, which persistent sessions get each time"
        )


def topic_warnings(
    catalog: TopicTables, topic: Topic, subject: Subject | None, matched: Matched
) -> Iterator[str]:
    """Reports the settings of these policies that the topic or its stream subscriptions skip."""
    exemptions = list(topic_exemptions(TopicConfig.FromString(topic.settings), subject))
    if subject is not None and subject.kind is ResourceKind.STREAM_QUEUE:
        applied = stream_timeout(matched)
        skipped = tuple(name for name in _STREAM_QUEUES.fields if name not in applied)
        exemptions.append(_STREAM_QUEUES._replace(fields=skipped))
    elif any(
        row.kind is SubscriptionKind.STREAM for row in catalog.consuming_subscriptions(topic.number)
    ):
        exemptions.append(_STREAMS)
    return _warnings(exemptions, matched)


def type_warnings(policies: PolicySet, subject: Subject | None) -> Iterator[str]:
    """Reports the policies that skip a queue because of its type, or would if they were newer."""
    if subject is None or subject.kind not in _TYPE_NAMES:
        return
    queues = _TYPE_NAMES[subject.kind]
    for policy in policies.skipping(subject):
        names = ", ".join(skipped_kinds(policy)[subject.kind])
        yield f"policy {policy.name!r}, with {names}, is skipped for {queues}"
    for policy in filter(None, policies.matching(subject)):
        if not policy.matching and subject.kind in differences_from_rabbitmq(policy):
            yield (
                f"policy {policy.name!r} predates machine version 25 and matches {queues}, which"
                " RabbitMQ would skip; choose its rule with `quorumq policy set-matching`"
            )


def exclusive_warnings(matched: Matched) -> Iterator[str]:
    """Reports the settings of these policies that an exclusive queue skips."""
    return _warnings([_QUEUE_RETENTION, _EXCLUSIVE], matched)


def _warnings(exemptions: Iterable[Exemption], matched: Matched) -> Iterator[str]:
    given = {
        field.name for policy in matched if policy for field, _ in policy.settings.ListFields()
    }
    for fields, text in exemptions:
        if names := [name for name in fields if name in given]:
            verb = "is" if len(names) == 1 else "are"
            yield f"{', '.join(names)} {verb} skipped for {text}"


def exemptions_version(catalog: TopicTables, row: Subscription) -> int:
    """Returns a number that changes when another queue may have changed this one's exemptions."""
    if row.name.startswith(VIRTUAL_PREFIX):  # Escaping keeps this beginning.
        return catalog.object_changes + catalog.shared.changes
    return 0


def _is_member(catalog: TopicTables, namespace: str, name: str) -> bool:
    """Returns whether a JMS or STOMP subscriber's queue serves one of its several topics."""
    if name.startswith(DURABLE_PREFIX):
        # Colons separate the prefix, the client id and the subscription's name. A third precedes
        # the topic, which is named only if there are several.
        return name.count(":") > 2
    # A consumer of a virtual topic has queues named VIRTUAL_PREFIX + "consumer.topic". A wildcard
    # also adopts existing ones, so look for a queue of that consumer whose pattern covers this one.
    consumer, _, _ = name.removeprefix(VIRTUAL_PREFIX).partition(".")
    start = escaped_prefix(f"{VIRTUAL_PREFIX}{consumer}.")
    for key in topic_names(catalog, f"{namespace}/{start}"):
        stored = catalog.object_by_name(QUEUE_KIND, key)
        if stored is not None and matches(definition_of(stored).name, name):
            return True
    return False
