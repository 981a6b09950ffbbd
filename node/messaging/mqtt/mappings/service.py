"""Stores, lists and deletes MQTT mappings. It checks no rights.

A mapping connects an MQTT topic filter to a *target*, which is a topic or an exchange. Inbound
messages go from MQTT to the target, and outbound ones the other way. The catalog has one object for
each target and direction, which lists the filters.

The first outbound filter of a target creates a stream subscription in the same catalog command, on
the topic itself or on an *outbox* topic for an exchange. Removing the last filter takes two steps:
the object is emptied, and then deleted. A request that finds an empty object completes the deletion
instead of reusing it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from cluster.controller.commands import CatalogCommand
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, ignoring
from node.delivery.subscriptions.service import AdminSubscriptions
from node.log.topics import AdminTopics
from node.messaging.mqtt.mappings.names import SUBSCRIPTION
from node.messaging.mqtt.mappings.rules import check_mapping
from node.messaging.routing.barrier import TopologyBarrier
from node.messaging.routing.topology import no_exchange
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND, StoredObject
from node.store.metadata.objects.mqtt_mappings import (
    MappingDirectory,
    TargetMappings,
)
from node.store.metadata.partition_router import PartitionRouter, require_topic
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import RETAINED_TOPIC, SubscriptionKind, is_short_name
from node.store.metadata.topics.names import escape
from node.v1.mqtt_topics_pb2 import MappedFilter, StoredMappings
from quorumq.v1 import admin_pb2
from quorumq.v1 import mqtt_pb2 as pb
from quorumq.v1.messaging_pb2 import Earliest, Latest, StartPosition

MAPPINGS_MAX = 1_000
FILTERS_PER_TARGET_MAX = 50  # in each direction

OUTBOX_PREFIX = "_mqtt."
_OUTBOX_CONFIG = admin_pb2.TopicConfig(retention_consumed=True, record_bytes_max=BYTES_LIMIT)
# In a DeclareQueue command, this means that the topic exists already.
_NO_TOPIC = t.CreateTopic(name="", partitions=0, replication_factor=0, settings=b"", assignment=())


def identity(mapping: pb.MqttMapping) -> str:
    """Returns a key that also orders mappings."""
    return "\0".join((mapping.namespace, mapping.topic_filter, mapping.topic, mapping.exchange))


@dataclass(eq=False, repr=False)
class MappingService:
    """The arguments must have a namespace and a full topic name. Methods raise RequestRefused."""

    router: PartitionRouter
    objects: CatalogObjects
    topics: AdminTopics
    subscriptions: AdminSubscriptions
    barrier: TopologyBarrier

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._directory = MappingDirectory(self.router.catalog)

    async def current(self, deadline: Deadline) -> Iterable[pb.MqttMapping]:
        """Returns all mappings, from this node's catalog if the controller does not answer."""
        await self.objects.refresh(deadline)
        return self._by_identity().values()

    async def set(
        self, mapping: pb.MqttMapping, call: Call, *, must_be_new: bool = False
    ) -> pb.MqttMapping:
        deadline = Deadline.of(call)
        check_mapping(mapping)
        await self.objects.refresh(deadline)
        self._check_target(mapping)
        existing = self._by_identity()
        if must_be_new and identity(mapping) in existing:
            text = f"{mapping.topic_filter} is mapped to this target already"
            raise RequestRefused("ALREADY_EXISTS", text)
        if identity(mapping) not in existing and len(existing) >= MAPPINGS_MAX:
            text = f"the cluster can have {MAPPINGS_MAX} MQTT mappings at most"
            raise RequestRefused("QUOTA", text, limit=("mqtt_mappings", MAPPINGS_MAX))
        inbound = MappedFilter(
            topic_filter=mapping.topic_filter,
            swaps_dots=mapping.swap_dots,
            has_kafka_hash=mapping.kafka_key_hash,
        )
        outbound = MappedFilter(
            topic_filter=mapping.topic_filter,
            swaps_dots=mapping.swap_dots,
            qos=mapping.qos if mapping.HasField("qos") else 1,
        )
        await self._store(
            mapping,
            inbound=None if mapping.direction == pb.MQTT_DIRECTION_OUT else inbound,
            outbound=None if mapping.direction == pb.MQTT_DIRECTION_IN else outbound,
            call=call,
        )
        if (stored := self._by_identity().get(identity(mapping))) is None:
            raise RequestRefused("OPERATION_CONFLICT", "the mapping was deleted", retriable=True)
        return stored

    async def delete(self, mapping: pb.MqttMapping, call: Call) -> bool:
        check_mapping(mapping)
        await self.objects.refresh(Deadline.of(call))
        existed = identity(mapping) in self._by_identity()
        await self._store(mapping, inbound=None, outbound=None, call=call)
        return existed

    async def outbound_topic(self, mapping: pb.MqttMapping, deadline: Deadline) -> str:
        """Returns the topic in which records wait to go out through the stored mapping, if any."""
        check_mapping(mapping)
        await self.objects.refresh(deadline)
        return self._by_identity().get(identity(mapping), pb.MqttMapping()).outbound_topic

    def _by_identity(self) -> dict[str, pb.MqttMapping]:
        """Returns all mappings, with the inbound and outbound filter of each joined."""
        mappings: dict[str, pb.MqttMapping] = {}
        for target in self._directory.all():
            topic = self._catalog.topic_by_id(target.row.topic_id)
            for mapped in target.filters:
                mapping = pb.MqttMapping(
                    namespace=target.namespace, topic_filter=mapped.topic_filter
                )
                if target.exchange:
                    mapping.exchange = target.exchange
                    mapping.is_target_missing = not self._catalog.exchange(
                        mapping.namespace, mapping.exchange
                    )
                elif topic is not None:
                    mapping.topic = topic.name
                # If the other direction came first, this one is added to its mapping.
                mapping = mappings.setdefault(identity(mapping), mapping)
                mapping.kafka_key_hash |= mapped.has_kafka_hash
                mapping.swap_dots = mapped.swaps_dots
                direction = pb.MQTT_DIRECTION_IN
                if target.row.kind == MQTT_OUTBOUND_KIND and topic is not None:
                    mapping.qos = mapped.qos
                    mapping.outbound_topic = topic.name
                    direction = pb.MQTT_DIRECTION_OUT
                mapping.direction = pb.MQTT_DIRECTION_BOTH if mapping.direction else direction
        return mappings

    def _check_target(self, mapping: pb.MqttMapping) -> None:
        if not mapping.exchange:
            name = require_topic(self._catalog, mapping.topic, None).name.partition("/")[2]
            if name == RETAINED_TOPIC or name.startswith(OUTBOX_PREFIX):
                raise bad_request("mapping.topic", f"{name} belongs to MQTT itself")
        elif self._catalog.exchange(mapping.namespace, mapping.exchange) is None:
            raise no_exchange(mapping.namespace, mapping.exchange)

    async def _store(
        self,
        mapping: pb.MqttMapping,
        *,
        inbound: MappedFilter | None,
        outbound: MappedFilter | None,
        call: Call,
    ) -> None:
        """Sets the mapping's filter in each direction, or removes it for None. The outbound
        direction comes first, because it is more likely to fail."""
        deadline = Deadline.of(call)
        for kind, wanted in ((MQTT_OUTBOUND_KIND, outbound), (MQTT_INBOUND_KIND, inbound)):
            target = await self._store_direction(kind, mapping, wanted, call, deadline)
            if target and (row := self._catalog.subscription_by_id(target.row.subscription_id)):
                topic = self._catalog.topic(row.topic)
                assert topic is not None, f"subscription {row.subscription_id} has no topic"
                await self.subscriptions.begin(topic, row, deadline)
        await self.barrier.spread()

    async def _store_direction(
        self,
        kind: str,
        mapping: pb.MqttMapping,
        wanted: MappedFilter | None,
        call: Call,
        deadline: Deadline,
    ) -> TargetMappings | None:
        """Sets or removes one filter, and returns the target's object if it still exists. An empty
        object is deleted, and the change is then tried again."""
        while True:
            await self.objects.write(partial(self._change, kind, mapping, wanted), deadline)
            target = self._target(kind, mapping)
            if target is None or target.filters:
                return target
            await self._remove(target, call)
            if not deadline.left_s():
                raise RequestRefused("OUTCOME_UNKNOWN", "the mapping is not complete")

    def _target(self, kind: str, mapping: pb.MqttMapping) -> TargetMappings | None:
        topic = self._catalog.topic_by_name(mapping.topic) if mapping.topic else None
        for target in self._directory.all():
            is_in_scope = (target.row.kind, target.namespace) == (kind, mapping.namespace)
            topic_matches = target.exchange or (topic and topic.topic_id == target.row.topic_id)
            if is_in_scope and topic_matches and target.exchange == mapping.exchange:
                return target
        return None

    def _change(
        self, kind: str, mapping: pb.MqttMapping, wanted: MappedFilter | None, request_id: int
    ) -> CatalogCommand | None:
        """Returns the command that sets or removes the filter, or None if none is needed."""
        if (target := self._target(kind, mapping)) is None:
            return None if wanted is None else self._creation(kind, mapping, wanted, request_id)
        filters = _with_filter(target.filters, mapping.topic_filter, wanted)
        # A mirror's copy is written even without a change, which marks it as defined here too.
        becomes_local = wanted is not None and self._catalog.mirrors_of(target.row)
        is_being_deleted = not target.filters
        if is_being_deleted or (filters == target.filters and not becomes_local):
            return None
        value = StoredMappings(exchange=mapping.exchange, filters=filters).SerializeToString()
        return o.PutObject.over(target.row, kind, target.row.name, value, request_id)

    def _creation(
        self, kind: str, mapping: pb.MqttMapping, first: MappedFilter, request_id: int
    ) -> CatalogCommand:
        """Returns the command that creates a target's object with its first filter."""
        namespace = mapping.namespace
        exchange = mapping.exchange
        if exchange:
            name = escape(f"exchange:{exchange}")
            outbox = f"{namespace}/{_outbox_name(exchange)}"
            topic = self._catalog.topic_by_name(outbox) if kind == MQTT_OUTBOUND_KIND else None
        else:
            topic = require_topic(self._catalog, mapping.topic, None)
            name = topic.topic_id  # A topic can be renamed.
            outbox = ""
        put = o.PutObject(
            kind=kind,
            name=f"{namespace}/{name}",
            value=StoredMappings(exchange=exchange, filters=[first]).SerializeToString(),
            revision=0,
            topic_id=topic.topic_id if topic else "",
            request_id=request_id,
        )
        if kind == MQTT_INBOUND_KIND:
            return put
        if topic and self._catalog.subscription_by_name(topic.number, SUBSCRIPTION):
            text = f"topic {topic.name} has a subscription {SUBSCRIPTION} already: delete it first"
            raise RequestRefused("ALREADY_EXISTS", text)
        config = admin_pb2.SubscriptionConfig(kind=admin_pb2.SUBSCRIPTION_KIND_STREAM)
        # An existing topic's earlier records are not published. A new outbox has none.
        start = StartPosition(latest=Latest()) if topic else StartPosition(earliest=Earliest())
        return o.DeclareQueue(
            put=put,
            topic=_NO_TOPIC if topic else self.topics.create_command(outbox, _OUTBOX_CONFIG),
            subscription=t.CreateSubscription(
                topic_id="",
                name=SUBSCRIPTION,
                kind=SubscriptionKind.STREAM,
                settings=subscription_settings.stored(config),
                start=start.SerializeToString(),
            ),
        )

    async def _remove(self, target: TargetMappings, call: Call) -> None:
        """Deletes an empty object. An outbound one goes with its subscription or outbox topic."""
        row = target.row
        catalog = self._catalog
        if not row.subscription_id or (topic := catalog.topic_by_id(row.topic_id)) is None:

            def find() -> StoredObject | None:
                return row if catalog.object_by_name(row.kind, row.name) == row else None

            await self.objects.delete(find, Deadline.of(call))
            return
        with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED", "SUBSCRIPTION_NOT_FOUND"):
            if target.exchange:
                request = admin_pb2.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
                await self.topics.delete_topic(request, call)
            else:
                deletion = admin_pb2.DeleteSubscriptionRequest(
                    topic=topic.name, name=SUBSCRIPTION, subscription_id=row.subscription_id
                )
                await self.subscriptions.delete_subscription(deletion, call)


def _with_filter(
    filters: Sequence[MappedFilter], topic_filter: str, wanted: MappedFilter | None
) -> list[MappedFilter]:
    """Replaces, adds or removes one filter."""
    by_filter: dict[str, MappedFilter | None] = {one.topic_filter: one for one in filters}
    by_filter[topic_filter] = wanted
    changed = [one for one in by_filter.values() if one is not None]
    if len(changed) > max(len(filters), FILTERS_PER_TARGET_MAX):
        text = f"a topic or exchange can have {FILTERS_PER_TARGET_MAX} MQTT mappings at most"
        limit = "mqtt_mappings_per_target", FILTERS_PER_TARGET_MAX
        raise RequestRefused("QUOTA", text, limit=limit)
    return changed


def _outbox_name(exchange: str) -> str:
    """Returns the name of an exchange's outbox topic. It cannot clash, because no other protocol
    escapes a name to one that begins with an underscore."""
    if is_short_name(name := OUTBOX_PREFIX + escape(exchange)):
        return name
    return OUTBOX_PREFIX + hashlib.sha256(exchange.encode()).hexdigest()
