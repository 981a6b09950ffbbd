"""Builds the warnings for a change of policies: unused settings, and lost dead letters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from node.delivery.dead_letters.targets import QueueAddress, TargetFinder
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import full_name
from node.store.metadata.policies.matching import PolicySet
from node.store.metadata.policies.precedence import QUEUE_FIELDS, RETENTION_FIELDS
from node.store.metadata.policies.queues import subscription_values
from node.store.metadata.policies.subjects import owning_queue, queue_subject
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.model import SubscriptionKind
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.topic_settings import TIERING_FIELDS, asks_for_tiering
from quorumq.v1 import policies_pb2 as pb

_NAMES_MAX = 20
_REMOVING_FIELDS = ("message_ttl_ms", "length_max", "length_bytes_max", "idle_expiry_ms")
_STORAGE_FIELDS = ("replication_factor", "placement", *TIERING_FIELDS)
_USABLE_FIELDS = {
    pb.POLICY_TARGET_ALL: tuple(pb.PolicySettings.DESCRIPTOR.fields_by_name),
    pb.POLICY_TARGET_TOPICS: (*RETENTION_FIELDS, *_STORAGE_FIELDS),
    pb.POLICY_TARGET_EXCHANGES: ("alternate_exchange",),
}


def policy_warnings(policy: pb.Policy, active_nodes: int) -> Iterator[str]:
    settings = policy.settings
    given = [field.name for field, _ in settings.ListFields()]
    usable = _USABLE_FIELDS.get(policy.target, (*QUEUE_FIELDS, *_STORAGE_FIELDS))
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


class Destination(NamedTuple):
    """Describes where dead letters go. Without a `warning`, its queues keep them."""

    queues: set[QueueAddress]
    warning: str = ""


@dataclass(eq=False)
class DeadLetterDestinations:
    """Follows the dead-letter exchanges of one namespace, under the policies after a change."""

    catalog: TopicCatalog
    namespace: str
    policies: PolicySet
    is_queue: Callable[[str], object]

    def __post_init__(self) -> None:
        self._finder = TargetFinder(self.catalog)
        self._cache: dict[tuple[str, str | None], Destination] = {}

    def of(self, exchange: str, key: str | None) -> Destination:
        if (exchange, key) not in self._cache:
            self._cache[exchange, key] = self._follow(exchange, key)
        return self._cache[exchange, key]

    def topic_warning(self, name: str) -> str:
        """Returns why a dead-letter topic may not keep dead letters, or an empty string."""
        topic = self.catalog.topic_by_name(full_name(name))
        if topic is None or (row := owning_queue(self.catalog, topic)) is None:
            return ""
        limits = self._limits_of(QueueAddress(topic.name, row.name))
        if not limits:
            return ""
        return f"the dead-letter topic {name!r} has {limits}, and may not keep dead letters"

    def _follow(self, exchange: str, key: str | None) -> Destination:
        names_queue = exchange == DEFAULT_EXCHANGE and key
        if names_queue:
            target = f"the dead-letter queue {key!r}"
        else:
            target = f"the dead-letter exchange {exchange!r}"
        is_missing = self.catalog.exchange(self.namespace, exchange) is None
        if names_queue and not is_missing:
            is_missing = not self.is_queue(f"{self.namespace}/{escape(key or '')}")
        if is_missing:
            return Destination(
                set(), f"{target} does not exist, so dead letters would be discarded"
            )
        queues = self._finder.queues_behind(self.namespace, exchange, key)
        if not queues:
            return Destination(set(), f"{target} has no queue, so dead letters would be discarded")
        for queue in queues:
            if limits := self._limits_of(queue):
                holder = target if names_queue else f"a queue of {target}"
                return Destination(
                    set(queues), f"{holder} has {limits}, and may not keep dead letters"
                )
        return Destination(set(queues))

    def _limits_of(self, queue: QueueAddress) -> str:
        """Returns the names of the queue's settings that remove messages, joined by commas."""
        topic = self.catalog.topic_by_name(queue.topic)
        row = topic and self.catalog.subscription_by_name(topic.number, queue.subscription)
        if not row or row.kind is not SubscriptionKind.QUEUE:
            return ""
        values = subscription_values(
            self.catalog, row, self.policies.matching(queue_subject(self.catalog, row))
        )
        return ", ".join(name for name in _REMOVING_FIELDS if name in values)
