"""Builds the warnings for a change of policies: unused settings, and lost dead letters."""

from __future__ import annotations

from collections.abc import Iterator

from node.delivery.dead_letters.targets import QueueAddress, TargetFinder
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.policies.precedence import QUEUE_FIELDS, RETENTION_FIELDS, STORAGE_FIELDS
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.model import Subscription, SubscriptionKind
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.metadata.topics.topic_settings import asks_for_tiering
from quorumq.v1 import policies_pb2 as pb

_NAMES_MAX = 20
_USABLE_FIELDS = {
    pb.POLICY_TARGET_ALL: tuple(pb.PolicySettings.DESCRIPTOR.fields_by_name),
    pb.POLICY_TARGET_TOPICS: (*RETENTION_FIELDS, *STORAGE_FIELDS),
    pb.POLICY_TARGET_EXCHANGES: ("alternate_exchange",),
}


def policy_warnings(policy: pb.Policy, active_nodes: int) -> Iterator[str]:
    settings = policy.settings
    given = [field.name for field, _ in settings.ListFields()]
    usable = _USABLE_FIELDS.get(policy.target, (*QUEUE_FIELDS, *CONTROL_FIELDS, *STORAGE_FIELDS))
    if not given:
        yield "the policy has no settings, but still takes the place of those with a lower priority"
    if policy.target == pb.POLICY_TARGET_QUEUES:
        usable += RETENTION_FIELDS
        if names := [name for name in given if name in RETENTION_FIELDS]:
            yield f"queues other than streams do not use {', '.join(names)}"
    if unused := [name for name in given if name not in usable]:
        yield f"the resources to which the policy applies do not use {', '.join(unused)}"
    if "retry_delay_ms_max" in given and settings.retry_delay_ms > settings.retry_delay_ms_max:
        yield "retry_delay_ms is above retry_delay_ms_max, which limits every delay"
    if "dead_letter_routing_key" in given and "dead_letter_exchange" not in given:
        yield "dead_letter_routing_key applies only to queues with their own dead-letter exchange"
    if asks_for_tiering(settings) and policy.target != pb.POLICY_TARGET_EXCHANGES:
        yield "local retention does not apply to compacted topics, nor with shared placement"
    if settings.replication_factor > active_nodes:
        yield f"replication_factor is limited to {active_nodes}, the number of active nodes"


def untiered_warning(names: list[str]) -> str:
    listed = ", ".join(map(repr, names[:_NAMES_MAX]))
    more = f" and {len(names) - _NAMES_MAX:,} more" if len(names) > _NAMES_MAX else ""
    return f"local retention skips these shared or compacted queues and topics: {listed}{more}"


def target_warning(catalog: TopicCatalog, namespace: str, exchange: str, key: str | None) -> str:
    """Returns why a dead-letter exchange may lose future dead letters, or an empty string."""
    queues = TargetFinder(catalog).queues_behind(namespace, exchange, key)
    if exchange == DEFAULT_EXCHANGE and key:
        target = holder = f"the dead-letter queue {key!r}"
        name = queues[0].topic
        exists = bool(catalog.topic_by_name(name) or catalog.object_by_name(QUEUE_KIND, name))
    else:
        target = f"the dead-letter exchange {exchange!r}"
        holder = f"a queue of {target}"
        exists = catalog.exchange(namespace, exchange) is not None
    if not exists:
        return f"{target} does not exist, so dead letters could not leave their queue"
    if not queues:
        return f"{target} has no queue, so dead letters could not leave their queue"
    for row in subscriptions_at(catalog, queues):
        if limits := removing_settings(catalog, row):
            return f"{holder} has {', '.join(limits)}, and may not keep dead letters"
    return ""


def subscriptions_at(catalog: TopicCatalog, queues: list[QueueAddress]) -> Iterator[Subscription]:
    for queue in queues:
        topic = catalog.topic_by_name(queue.topic)
        row = topic and catalog.subscription_by_name(topic.number, queue.subscription)
        if row and row.kind is SubscriptionKind.QUEUE:
            yield row


def removing_settings(
    catalog: TopicCatalog, row: Subscription, *, sender_waits: bool = False
) -> list[str]:
    """Returns the names of a queue's settings that can lose the dead letters sent to it."""
    settings = settings_with_policies(catalog, row)
    rules = settings.rules or QueueRules()
    limits = {
        "message_ttl_ms": rules.message_ttl_ms,
        "idle_expiry_ms": settings.idle_expiry_ms or rules.idle_expiry_ms,
    }
    if not (sender_waits and rules.rejects_overflow):
        limits |= {"length_max": rules.length_max, "length_bytes_max": rules.length_bytes_max}
    return [name for name, limit in limits.items() if limit is not None]
