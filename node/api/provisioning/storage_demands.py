"""Computes how much of each limit a planned topic, subscription, queue or catalog object would use.

Before a definitions file is applied, demands.py adds these amounts up for all of its calls, and so
finds the call that would exceed a limit. A dedicated topic has a Raft group for each partition. A
shared topic lives in a group with others, and is exempt from most limits on dedicated topics.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from cluster.controller.model import PARTITIONS_MAX, REPLICAS_MAX
from node.api.provisioning.rules import key_of
from node.log.placement.choice import default_factor, is_placed_shared
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects import model as objects
from node.store.metadata.objects.virtual_hosts import host_in_force
from node.store.metadata.policies.matching import ResourceKind
from node.store.metadata.policies.subjects import named_subject, queue_kind
from node.store.metadata.shared.model import SHARED_TOPICS_MAX
from node.store.metadata.topics.apply import subscription_limits
from node.store.metadata.topics.model import TOPICS_MAX, SubscriptionKind, Topic, namespace_of
from node.v1 import provisioning_pb2 as pb
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED, SUBSCRIPTION_KIND_STREAM

UNLIMITED = -1  # in PlannedEffects.queues_max
# Sizes are estimated from requests. This allows for what a node adds, such as flags and a digest.
_OBJECT_OVERHEAD_BYTES = 128
_NO_TOPIC = 0  # in place of a topic's number, where its own subscriptions do not matter


class Demand(NamedTuple):
    """States that a call would add `added` to a count that is now `used` and may reach `limit`."""

    counted: str  # It completes "there can be at most 10 ...", and identifies the count.
    limit: int
    used: int
    added: int = 1


@dataclass(eq=False, repr=False)
class StorageDemands:
    """Each `of_...` method returns the demands of the change that it names. None has an effect."""

    _catalog: TopicCatalog
    effects: pb.PlannedEffects  # what the earlier calls of the plan would change

    def quota(self, namespace: str, name: str) -> int:
        """Returns a namespace's limit `name` as the earlier calls would leave it, or 0 for none."""
        planned = self.effects.quotas.get(namespace)
        planned_names = [] if planned is None else [field.name for field, _ in planned.ListFields()]
        quota = planned if name in planned_names else self._catalog.namespace_quota(namespace)
        return getattr(quota, name, 0)

    def of_resource(self, wanted: pb.Resource, call: pb.PlannedCall) -> Iterator[Demand]:
        """Covers the resource's topic, then its subscription, and then its record as a queue."""
        topic = self._catalog.topic_by_name(wanted.topic)
        is_topic_planned = call.HasField("planned_topic")  # An earlier call defines the topic.
        prefers_shared = call.declare_queue.prefers_shared
        if topic is not None and not call.creates and wanted.HasField("storage"):
            yield from self._of_alteration(topic, wanted)
            topic_definition = wanted
        elif topic is None and not is_topic_planned:
            yield from self.of_new_topic(wanted, prefers_shared=prefers_shared)
            topic_definition = wanted
        else:
            topic_definition = call.planned_topic
        is_shared = self.is_shared(wanted.topic, topic_definition, prefers_shared=prefers_shared)

        if call.creates and wanted.subscription:
            is_stream = wanted.delivery.kind == SUBSCRIPTION_KIND_STREAM
            kind = SubscriptionKind.STREAM if is_stream else SubscriptionKind.QUEUE
            if topic is not None or is_topic_planned:  # A new topic has room for its first one.
                yield self.of_topic_subscription(wanted.topic, kind)
            if not is_shared:
                yield self.of_subscriptions(kind, added=1)

        if call.creates and wanted.queue:
            yield from self._of_virtual_host(namespace_of(wanted.topic))
        if wanted.queue and not is_shared:
            size = len(wanted.queue.encode()) + len(wanted.sqs)
            yield from self.of_object(objects.QUEUE_KIND, key_of(wanted), size)

    def is_shared(self, name: str, planned: pb.Resource, *, prefers_shared: bool = False) -> bool:
        """Returns whether the topic will be shared. `planned` is empty if it does not change."""
        if (topic := self._catalog.topic_by_name(name)) is not None:
            return topic.is_shared and planned.storage.placement != PLACEMENT_DEDICATED
        declared = planned.delivery.declared
        kind = queue_kind(declared) if planned.queue else ResourceKind.TOPIC
        subject = named_subject(name, kind)
        by_default = prefers_shared or (bool(planned.queue) and not declared.stream)
        return is_placed_shared(self._catalog, planned.storage, subject, by_default=by_default)

    def of_new_topic(
        self, wanted: pb.Resource, *, prefers_shared: bool = False
    ) -> Iterator[Demand]:
        catalog = self._catalog
        partitions = wanted.storage.partitions or 1
        yield from self._of_namespace(namespace_of(wanted.topic), partitions)
        if self.is_shared(wanted.topic, wanted, prefers_shared=prefers_shared):
            yield Demand("shared topics", SHARED_TOPICS_MAX, catalog.shared.counters.topics)
            return
        factor = wanted.storage.replication_factor or default_factor(catalog)
        yield Demand("dedicated topics", TOPICS_MAX, catalog.topic_count)
        yield from self._of_groups(partitions, partitions * factor)

    def of_topic_subscription(self, name: str, kind: SubscriptionKind) -> Demand:
        """Counts a new subscription against the limit per topic."""
        topic = self._catalog.topic_by_name(name)
        topic_number = topic.number if topic else _NO_TOPIC
        per_topic, _per_cluster = subscription_limits(self._catalog, topic_number, kind)
        _name, limit, used = per_topic
        return Demand(f"{kind.name.lower()} subscriptions of {name}", limit, used if topic else 0)

    def of_subscriptions(self, kind: SubscriptionKind, added: int) -> Demand:
        """Counts subscriptions of dedicated topics against the limit of the cluster."""
        _per_topic, per_cluster = subscription_limits(self._catalog, _NO_TOPIC, kind)
        _name, limit, used = per_cluster
        return Demand(f"{kind.name.lower()} subscriptions of dedicated topics", limit, used, added)

    def of_object(self, kind: str, name: str, size: int) -> Iterator[Demand]:
        if (old := self._catalog.object_by_name(kind, name)) is None:
            return self.of_objects(count=1, size=size)
        growth = max(0, size - len(old.value))
        return self.of_objects(count=0, size=growth)

    def of_objects(self, count: int, size: int) -> Iterator[Demand]:
        catalog = self._catalog
        size += count * _OBJECT_OVERHEAD_BYTES
        yield Demand("catalog objects", objects.OBJECTS_MAX, len(catalog.objects), count)
        limit = objects.ALL_OBJECTS_BYTES_MAX
        yield Demand("bytes of catalog objects", limit, catalog.object_bytes, size)

    def _of_alteration(self, topic: Topic, wanted: pb.Resource) -> Iterator[Demand]:
        catalog = self._catalog
        partitions = max(wanted.storage.partitions, topic.partitions)
        replicas = partitions * max(wanted.storage.replication_factor, topic.replication_factor)
        added_partitions = partitions - topic.partitions
        yield from self._of_namespace(namespace_of(topic.name), added_partitions)
        shared = catalog.shared.numbered(topic.number)
        if shared is None or self.is_shared(topic.name, wanted):  # The placement stays.
            added_replicas = replicas - topic.partitions * topic.replication_factor
            yield from self._of_groups(added_partitions, added_replicas)
            return
        # A shared topic becomes dedicated, so all that it already has begins to count.
        yield Demand("dedicated topics", TOPICS_MAX, catalog.topic_count)
        yield from self._of_groups(partitions, replicas)
        for kind in SubscriptionKind:
            yield self.of_subscriptions(kind, catalog.count_subscriptions(kind, topic.number))
        rows = shared.objects.values()
        yield from self.of_objects(len(rows), sum(len(row.value) for row in rows))

    def _of_virtual_host(self, namespace: str) -> Iterator[Demand]:
        stored = queue_limit(host_in_force(self._catalog, namespace))
        limit = self.effects.queues_max.get(namespace, stored)
        if limit != UNLIMITED:
            used = self._catalog.count_queues_in(namespace)
            yield Demand(f"queues in namespace {namespace}", limit, used)

    def _of_namespace(self, namespace: str, partitions: int) -> Iterator[Demand]:
        if limit := self.quota(namespace, "partitions_max"):
            used = self._catalog.partitions_in(namespace)
            yield Demand(f"partitions in namespace {namespace}", limit, used, partitions)

    def _of_groups(self, partitions: int, replicas: int) -> Iterator[Demand]:
        yield Demand("partitions", PARTITIONS_MAX, self._catalog.partition_count, partitions)
        yield Demand("replicas", REPLICAS_MAX, self._catalog.replica_count, replicas)


def queue_limit(host: VirtualHost | None) -> int:
    return host.queues_max if host is not None and host.HasField("queues_max") else UNLIMITED
