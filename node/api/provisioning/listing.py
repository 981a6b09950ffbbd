"""Groups the catalog's rows into the resources of a definitions file.

A *resource* is a topic, a subscription or a named queue. Its *role* tells how the definitions
commands treat it. In rising order of protection:

- UNSPECIFIED: it is exported, and pruning deletes it if the file lacks it.
- SPARED: it is exported but not pruned, because a running client may own it.
- AUTOMATIC: a client or the broker has made it for itself, so it is not exported either.
- RESERVED: in addition, a file cannot change it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from node.api.auth import server_named
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.destinations.directory import DIRECT_SUFFIX
from node.delivery.kafka_groups.configs import group_settings
from node.delivery.kafka_groups.offsets import is_automatic
from node.delivery.kafka_groups.share_queues import queue_config
from node.messaging.mqtt.mappings.names import SUBSCRIPTION as MAPPING_SUBSCRIPTION
from node.messaging.mqtt.mappings.service import OUTBOX_PREFIX
from node.messaging.queues.replicated.directory import NamedQueue, QueueDirectory
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_inert
from node.store.metadata.former_queues import former_queue, is_topic_of_remnants
from node.store.metadata.listing import scan_topics
from node.store.metadata.listing_pages import Page
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.policies.topics import topic_factor
from node.store.metadata.protection import Protection, records_protection, subscription_protection
from node.store.metadata.routing.filter_index import OWNER_ATTRIBUTE
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.topics.delivery_controls import without_controls
from node.store.metadata.topics.kafka_configs import kafka_configs_of
from node.store.metadata.topics.model import REPLICATION_FACTOR, RETAINED_TOPIC, Subscription, Topic
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from node.store.metadata.topics.replication import pending_factor
from node.store.metadata.topics.subscription_settings import (
    LEASED_RECORDS_MAX,
    effective_config,
    stored,
)
from node.v1 import provisioning_pb2 as pb
from node.v1.definitions_pb2 import StoredRedisKey
from quorumq.v1 import admin_pb2 as admin

SQS_ATTRIBUTE = "sqs"
# Nothing else in the catalog marks the consumer group of a Redis client.
_REDIS_GROUP_SETTINGS = stored(admin.SubscriptionConfig(leased_records_max=LEASED_RECORDS_MAX))


@dataclass(eq=False, repr=False)
class ResourceListing:
    """Reads this node's catalog."""

    catalog: TopicCatalog
    queues: QueueDirectory

    async def page(
        self, request: pb.ListResourcesRequest, context: RequestContext
    ) -> pb.ListResourcesResponse:
        """Returns the resources that the caller may describe. The page size counts topics."""
        page = Page[list[pb.Resource]](self.catalog, request.page_size, request.page_token)
        is_administrator = context.has(Permission(Action.ADMIN))

        def is_visible(resource: pb.Resource) -> bool:
            alias = ""
            if resource.queue:
                namespace = resource.topic.partition("/")[0]
                alias = context.queue_key(resource.queue, namespace)
            # A resource that shows the topic's settings needs the right on the topic itself.
            subscription = None if resource.HasField("storage") else resource.subscription
            return context.has(
                Permission(Action.DESCRIBE, resource.topic, subscription, alias=alias)
            )

        def select(rows: SharedRows) -> Iterator[tuple[str, list[pb.Resource]]]:
            page.count_row()
            if visible := list(filter(is_visible, self.of_topic(rows.topic))):
                yield rows.topic.name, visible

        prefixes = sorted({f"{context.resolve_namespace(name)}/" for name in request.namespaces})
        await page.fill(scan_topics(self.catalog, prefixes or "", page.start), select)
        groups, token = page.result()
        resources = [resource for group in groups for resource in group]
        if not is_administrator:
            for resource in resources:
                resource.ClearField("session_user")
        return pb.ListResourcesResponse(
            resources=resources, next_page_token=token, is_mirrored=self._is_mirrored(request)
        )

    def of_topic(self, topic: Topic) -> Iterator[pb.Resource]:
        """Yields the topic, or the queue that it was created for, and its other subscriptions."""
        if topic.is_internal or topic.is_hidden:
            return
        # The declared queues by subscription id. A queue without a catalog object has revision 0.
        queues = {
            named.subscription_id: named
            for named in self.queues.of_topic(topic.name)
            if named.revision and named.owns_subscription
        }
        topic_resource = self._topic_resource(topic)
        if not any(one.owns_topic for one in queues.values()):
            yield topic_resource
        for row in self.catalog.subscriptions_of(topic.number):
            resource = pb.Resource(topic=topic.name)
            if (queue := queues.get(row.subscription_id)) is not None:
                if queue.owns_topic:
                    resource.CopyFrom(topic_resource)
                resource.queue = queue.name
                resource.sqs = queue.attributes.get(SQS_ATTRIBUTE, b"")
                owner = queue.attributes.get(OWNER_ATTRIBUTE, b"")
                resource.session_user = owner.decode(errors="replace")
            resource.subscription = row.name
            resource.id = row.subscription_id
            resource.delivery.MergeFromString(row.settings)
            resource.delivery.MergeFrom(
                admin.SubscriptionConfig(kind=admin.SubscriptionKind.Name(row.kind))
            )
            resource.protection = _text(subscription_protection(self.catalog, row))
            own_role = _queue_role(queue) if queue else self._subscription_role(topic, row)
            resource.role = max(topic_resource.role, own_role)  # the more protected of the two
            yield resource

    def _topic_resource(self, topic: Topic) -> pb.Resource:
        config = admin.TopicConfig.FromString(topic.settings)
        config.DiscardUnknownFields()
        config.partitions = topic.partitions
        config.replication_factor = topic.replication_factor
        config.placement = admin.PLACEMENT_SHARED if topic.is_shared else admin.PLACEMENT_DEDICATED
        least_factor = topic_factor(self.catalog, topic)
        target_factor = pending_factor(topic) or topic.replication_factor
        # A topic that is older than a policy can have more replicas than a new one would get.
        exceeds_policy = 0 < least_factor < topic.replication_factor
        is_default = target_factor in (REPLICATION_FACTOR, least_factor) and not exceeds_policy
        return pb.Resource(
            topic=topic.name,
            id=topic.topic_id,
            role=self._topic_role(topic),
            storage=config,
            kafka_configs=kafka_configs_of(topic.settings),
            former_queue=former_queue(topic.settings),
            has_default_factor=topic.is_shared or is_default,
            least_factor=least_factor,
            protection=_text(records_protection(self.catalog, topic)),
        )

    def _topic_role(self, topic: Topic) -> pb.ResourceRole:
        name = topic.name.partition("/")[2]
        if is_inert(topic) or is_topic_of_remnants(topic) or name.startswith(OUTBOX_PREFIX):
            return pb.RESOURCE_ROLE_RESERVED
        is_redis_key = StoredRedisKey.FromString(topic.settings).HasField("redis_key")
        if is_redis_key or name == RETAINED_TOPIC:
            return pb.RESOURCE_ROLE_AUTOMATIC
        if self.catalog.why_read_only(topic):
            return pb.RESOURCE_ROLE_SPARED
        return pb.RESOURCE_ROLE_UNSPECIFIED

    def _subscription_role(self, topic: Topic, row: Subscription) -> pb.ResourceRole:
        config = admin.SubscriptionConfig.FromString(row.settings)
        if row.name == MAPPING_SUBSCRIPTION or config.HasField("declared"):
            return pb.RESOURCE_ROLE_RESERVED
        if is_automatic(row) or self._is_made_by_share_group(topic, row):
            return pb.RESOURCE_ROLE_AUTOMATIC
        group = stored_group(self.catalog, row.name)
        is_read_by_group = group is not None and topic.name in group.topics
        is_redis_group = without_controls(row.settings) == _REDIS_GROUP_SETTINGS
        if is_read_by_group or config.idle_expiry_ms or is_redis_group:
            return pb.RESOURCE_ROLE_SPARED
        return pb.RESOURCE_ROLE_UNSPECIFIED

    def _is_made_by_share_group(self, topic: Topic, row: Subscription) -> bool:
        """Returns whether a group of the subscription's name would create it just as it is."""
        if stored_group(self.catalog, row.name) is None:
            return False
        config = queue_config(group_settings(self.catalog, row.name), topic.name)
        return without_controls(row.settings) == stored(config)

    def _is_mirrored(self, request: pb.ListResourcesRequest) -> bool:
        """Returns whether an unpromoted mirror copies users or any of the requested namespaces."""
        for mirror in self.catalog.mirrors.values():
            if not mirror.is_unpromoted:
                continue
            selection = selection_of(mirror.config)
            if selection.includes_security or not request.namespaces:
                return True
            if any(map(selection.has_namespace, request.namespaces)):
                return True
        return False


def _text(protection: Protection | None) -> str:
    return "" if protection is None else protection.text()


def _queue_role(queue: NamedQueue) -> pb.ResourceRole:
    """Attributes mark MQTT sessions and shares, and ActiveMQ's subscribers and delayed messages."""
    if queue.attributes.keys() - {SQS_ATTRIBUTE, server_named.CHOSEN_ATTRIBUTE}:
        return pb.RESOURCE_ROLE_RESERVED
    is_of_activemq = queue.name == DEAD_LETTER_QUEUE or queue.name.endswith(DIRECT_SUFFIX)
    if is_of_activemq or queue.name.startswith(server_named.PREFIX):
        return pb.RESOURCE_ROLE_AUTOMATIC
    config = effective_config(queue.subscription_config)
    if config.auto_delete or config.idle_expiry_ms:
        return pb.RESOURCE_ROLE_SPARED if config.durable else pb.RESOURCE_ROLE_AUTOMATIC
    return pb.RESOURCE_ROLE_UNSPECIFIED
