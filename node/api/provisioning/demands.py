"""Finds out whether a planned series of calls would exceed a quota or a limit of the catalog.

This lets a definitions file be checked before anything is changed. Each call yields a Demand for
each limit that it touches: what is counted, the limit, the current count, and what the call adds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from node.api.auth.messages import acl_rules
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.context import RequestContext
from node.api.exchanges.topology_listing import stored_bindings
from node.api.provisioning.storage_demands import Demand, StorageDemands, queue_limit
from node.base.rpc.errors import RequestRefused, check_within
from node.messaging.mqtt.mappings.service import FILTERS_PER_TARGET_MAX, MAPPINGS_MAX, OUTBOX_PREFIX
from node.messaging.policies.service import identity_of
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from node.messaging.queues.spec import spec_of
from node.messaging.routing.arguments import stored_arguments
from node.messaging.schedules.directory import ScheduleDirectory
from node.messaging.schedules.occurrences import schedule_key
from node.messaging.schedules.service import SCHEDULES_MAX
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects import model as objects
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND
from node.store.metadata.objects.mqtt_mappings import MappingDirectory
from node.store.metadata.objects.virtual_hosts import host_key
from node.store.metadata.policies.checks import NAMESPACE_POLICIES_MAX, POLICIES_MAX
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.routing import model as routing
from node.store.metadata.security import model as security
from node.store.metadata.topics.model import SubscriptionKind
from node.v1 import provisioning_pb2 as pb
from quorumq.v1 import mqtt_pb2
from quorumq.v1.admin_pb2 import SUBSCRIPTION_KIND_STREAM
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from quorumq.v1.routing_pb2 import BindRequest
from quorumq.v1.schedules_pb2 import CreateScheduleRequest


@dataclass(eq=False, repr=False)
class Demands:
    """Serves one request. Removals come last in a series, so only those of rights make room."""

    _catalog: TopicCatalog
    usage: NamespaceUsage
    schedules: ScheduleDirectory
    # The sums of the earlier calls. The client passes them from each response to its next request.
    effects: pb.PlannedEffects
    context: RequestContext

    def __post_init__(self) -> None:
        self._storage = StorageDemands(self._catalog, self.effects)

    def add(self, call: pb.PlannedCall) -> None:
        """Records the call in `effects`, or raises RequestRefused."""
        demands = list(self._of_call(call))
        planned = self.effects.added
        for counted, limit, used, added in demands:
            if added > 0 and used + planned.get(counted, 0) + added > limit:
                raise RequestRefused("QUOTA", f"there can be at most {limit:,} {counted}")
        for demand in demands:
            planned[demand.counted] = planned.get(demand.counted, 0) + demand.added
        # Two calls change the limits for later ones. For any other, these messages are empty.
        quota = call.set_quota.quota
        if quota.namespace:
            self.effects.quotas[quota.namespace].MergeFrom(quota)
        host = call.put_virtual_host.host
        if host.namespace:
            self.effects.queues_max[host.namespace] = queue_limit(host)

    def _of_call(self, call: pb.PlannedCall) -> Iterator[Demand]:
        catalog = self._catalog
        match call.WhichOneof("request"):
            case "put_resource":
                yield from self._storage.of_resource(call.put_resource.resource, call)
            case "declare_queue" if call.creates:
                yield from self._storage.of_resource(
                    declared_resource(call.declare_queue, self.context), call
                )
            case "declare_exchange" if call.creates:
                yield Demand("exchanges", routing.EXCHANGES_MAX, len(catalog.exchanges))
            case "bind":
                yield from self._of_bindings(call.bind)
            case "set_policy":
                yield from self._of_policy(call.set_policy.policy, is_new=call.creates)
            case "create_schedule":
                yield from self._of_schedule(call.create_schedule, is_new=call.creates)
            case "set_mqtt_mapping":
                yield from self._of_mapping(call.set_mqtt_mapping.mapping, call)
            case "put_virtual_host":
                host = call.put_virtual_host.host
                key = host_key(host.namespace)
                yield from self._storage.of_object(objects.VIRTUAL_HOST_KIND, key, host.ByteSize())
            case "create_user":
                yield Demand("users", security.USERS_MAX, len(catalog.users))
            case "grant_access":
                yield from self._of_rights(acl_rules(call.grant_access.entries), added=1)
            case "revoke_access":
                yield from self._of_rights(acl_rules(call.revoke_access.entries), added=-1)
            case "set_quota" if call.creates:
                yield Demand("quotas", security.QUOTAS_MAX, len(catalog.quotas))

    def _of_bindings(self, request: BindRequest) -> Iterator[Demand]:
        catalog = self._catalog
        check_within("bindings", len(request.bindings), 1, 1)
        (row,) = stored_bindings(request, self.context)
        size = row.size_bytes + len(stored_arguments(request.bindings[0].arguments))
        yield Demand("bindings", routing.BINDINGS_MAX, len(catalog.bindings))
        yield Demand(
            "bytes of bindings", routing.ALL_BINDINGS_BYTES_MAX, catalog.binding_bytes, size
        )
        used = len(catalog.bindings_from(row.namespace, row.source))
        counted = f"bindings from {row.namespace}/{row.source}"
        yield Demand(counted, routing.BINDINGS_PER_END_MAX, used)
        yield self._of_destination(row)

    def _of_destination(self, row: routing.StoredBinding) -> Demand:
        """Counts the bindings to one destination. Those are adjacent in a series, so the previous
        destination's count is dropped from `effects`, which must fit into a request."""
        if row.queue_key:
            counted = f"bindings to queue {row.namespace}/{row.destination}"
            used = len(self._catalog.bindings_to_queue(row.queue_key))
        else:
            counted = f"bindings to exchange {row.namespace}/{row.destination}"
            used = len(self._catalog.bindings_to_exchange(row.namespace, row.destination))
        if counted != self.effects.last_destination:
            self.effects.added.pop(self.effects.last_destination, None)
            self.effects.last_destination = counted
        return Demand(counted, routing.BINDINGS_PER_END_MAX, used)

    def _of_policy(self, policy: Policy, *, is_new: bool) -> Iterator[Demand]:
        yield from self._storage.of_object(*identity_of(policy), policy.ByteSize())
        if not is_new:
            return
        namespace = policy.namespace
        policies = policies_of(self._catalog).policies
        yield Demand("policies", POLICIES_MAX, len(policies))
        used = sum(one.namespace == namespace for one in policies)
        yield Demand(f"policies in namespace {namespace}", NAMESPACE_POLICIES_MAX, used)

    def _of_rights(self, rules: tuple[security.AclRule, ...], *, added: int) -> Iterator[Demand]:
        for rule in rules:
            yield Demand("ACL entries", security.ACLS_MAX, len(self._catalog.acls), added)
            used = len(self._catalog.acls_of(rule.principal))
            counted = f"ACL entries of {rule.principal}"
            yield Demand(counted, security.ACLS_PER_PRINCIPAL_MAX, used, added)

    @cached_property
    def _schedule_creators(self) -> list[str]:
        """The creator of each unfinished schedule."""
        return [one.creator for one in self.schedules.all().values() if one.next_at_ms]

    def _of_schedule(self, request: CreateScheduleRequest, *, is_new: bool) -> Iterator[Demand]:
        namespace = request.namespace
        key = schedule_key(namespace, request.schedule_id)
        creator = self.context.principal
        size = request.ByteSize() + len(" ".join([creator.name, *creator.groups]).encode())
        yield from self._storage.of_object(objects.SCHEDULE_KIND, key, size)
        quota = self._storage.quota(namespace, "stored_bytes_max")
        if 0 < quota <= self.usage.stored_bytes(namespace):
            raise RequestRefused("QUOTA", f"namespace {namespace} has reached stored_bytes_max")
        if is_new:
            creators = self._schedule_creators
            yield Demand("schedules", SCHEDULES_MAX, len(creators))
            if user := self.context.restricted_user:
                yield Demand(f"schedules of {user}", SCHEDULES_MAX // 2, creators.count(user))

    @cached_property
    def _mapped_filters(self) -> dict[tuple[str, str], set[str]]:
        """The filters of the MQTT mappings, by kind (inbound or outbound) and `_mapping_target`."""
        filters = {}
        for stored in MappingDirectory(self._catalog).all():
            topic = self._catalog.topic_by_id(stored.row.topic_id)
            target = _mapping_target(stored.namespace, stored.exchange, topic.name if topic else "")
            filters[stored.row.kind, target] = {mapped.topic_filter for mapped in stored.filters}
        return filters

    def _of_mapping(self, mapping: mqtt_pb2.MqttMapping, call: pb.PlannedCall) -> Iterator[Demand]:
        if call.creates:
            # A filter that is mapped in both directions counts once.
            existing = {
                (target, topic_filter)
                for (_kind, target), filters in self._mapped_filters.items()
                for topic_filter in filters
            }
            yield Demand("MQTT mappings", MAPPINGS_MAX, len(existing))
        if mapping.direction != mqtt_pb2.MQTT_DIRECTION_OUT:
            yield from self._of_direction(MQTT_INBOUND_KIND, mapping, call)
        if mapping.direction != mqtt_pb2.MQTT_DIRECTION_IN:
            yield from self._of_direction(MQTT_OUTBOUND_KIND, mapping, call)

    def _of_direction(
        self, kind: str, mapping: mqtt_pb2.MqttMapping, call: pb.PlannedCall
    ) -> Iterator[Demand]:
        """A target's filters in one direction share a catalog object, which the first creates."""
        target = _mapping_target(mapping.namespace, mapping.exchange, mapping.topic)
        filters = self._mapped_filters.get((kind, target), set())
        if mapping.topic_filter in filters:
            return
        is_outbound = kind == MQTT_OUTBOUND_KIND
        direction = "out of" if is_outbound else "into"
        counted = f"MQTT mappings {direction} {target}"
        yield Demand(counted, FILTERS_PER_TARGET_MAX, len(filters))
        is_first = not filters and counted not in self.effects.added
        yield from self._storage.of_objects(count=1 if is_first else 0, size=mapping.ByteSize())
        if is_first and is_outbound:
            yield from self._of_outbox(mapping, call.planned_topic)

    def _of_outbox(self, mapping: mqtt_pb2.MqttMapping, planned: pb.Resource) -> Iterator[Demand]:
        """An outbound mapping subscribes to its topic, or to a new one that its exchange fills."""
        storage = self._storage
        topic = mapping.topic or f"{mapping.namespace}/{OUTBOX_PREFIX}{mapping.exchange}"
        if mapping.exchange:
            yield from storage.of_new_topic(pb.Resource(topic=topic))
        yield storage.of_topic_subscription(topic, SubscriptionKind.STREAM)
        if not storage.is_shared(topic, planned):
            yield storage.of_subscriptions(SubscriptionKind.STREAM, 1)


def _mapping_target(namespace: str, exchange: str, topic: str) -> str:
    return f"exchange {namespace}/{exchange}" if exchange else f"topic {topic}"


def declared_resource(request: DeclareQueueRequest, context: RequestContext) -> pb.Resource:
    spec = spec_of(request)
    if spec.is_stream:
        spec.subscription_config.kind = SUBSCRIPTION_KIND_STREAM
    return pb.Resource(
        queue=request.name,
        topic=context.queue_key(request.name, request.namespace),
        subscription=spec.subscription or SUBSCRIPTION,
        storage=spec.topic_config,
        delivery=spec.subscription_config,
    )
