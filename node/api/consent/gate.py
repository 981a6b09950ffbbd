"""Applies one rule to the calls that remove messages, whichever client has sent it.

A change of settings that would remove messages needs `allow_data_loss`, or the `consent` of a
preview. A call that plainly deletes or purges needs neither, but is held to a `consent` that it
has. node/base/consent.py explains that value. Policies and seeks have their preview at hand, and
call that module themselves.

Traffic continues between this check and the change, except that purges stop at counted offsets.
The check asks the leaders of partitions, and the change is an entry in the catalog's log, so no log
orders it against their appends. Only stopping the publishers first would close that gap.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass

from google.protobuf.message import Message

from node.api.admin.mqtt.requests import qualified
from node.api.admin.service import AdminService
from node.api.consent.removals import RemovalPreviews
from node.api.context import RequestContext
from node.api.provisioning.preview import impact_of_declaration, impact_of_row
from node.base.consent import counted_ends, parsed, require_consent, require_covered
from node.base.rpc.call import Deadline
from node.messaging.policies.service import PolicyService
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import spec_of
from node.store.metadata.protection_checks import require_unprotected_records
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.mqtt_pb2 import (
    MQTT_DIRECTION_IN,
    DeleteMqttMappingRequest,
    DeleteMqttSessionRequest,
    SetMqttMappingRequest,
)
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeleteQueueRequest, PurgeQueueRequest

_DELETIONS = (
    pb.DeleteTopicRequest,
    pb.DeleteSubscriptionRequest,
    pb.DeleteConsumerGroupRequest,
    pb.CancelRecordsRequest,
    DeleteQueueRequest,
    DeleteMqttSessionRequest,
    DeleteMqttMappingRequest,
)


@dataclass(eq=False, repr=False)
class ConsentGate:
    admin: AdminService
    policies: PolicyService
    queues: NamedQueues
    removals: RemovalPreviews

    async def check(self, request: Message, context: RequestContext) -> None:
        """Raises RequestRefused if an authorized request lacks consent, or is invalid."""
        if isinstance(request, _DELETIONS) and request.consent:
            impact = await self.removals.of(request, context)
            require_covered(request.consent, impact, "this deletion")
        if isinstance(request, DeleteMqttMappingRequest | SetMqttMappingRequest):
            await self._check_protected_mapping(request, context)
        match request:
            case pb.AlterTopicRequest(allow_data_loss=False, validate_only=False):
                topic = await self.admin.topics.planned_topic(deepcopy(request), context)
                require_consent(request, await impact_of_row(self.policies, topic, context))
            case pb.AlterSubscriptionRequest(allow_data_loss=False):
                row = await self.admin.subscriptions.planned_subscription(request, context)
                require_consent(request, await impact_of_row(self.policies, row, context))
            case DeclareQueueRequest(allow_data_loss=False) if request.HasField("policy"):
                await self._check_own_policy(request, context)
            case pb.PurgeRequest() | PurgeQueueRequest() if request.consent:
                await self._check_purge(request, context)
            case SetMqttMappingRequest(allow_data_loss=False, mapping=mapping):
                if mapping.direction == MQTT_DIRECTION_IN:
                    deletion = DeleteMqttMappingRequest(mapping=mapping)
                    require_consent(request, await self.removals.of(deletion, context))

    async def _check_protected_mapping(
        self, request: DeleteMqttMappingRequest | SetMqttMappingRequest, context: RequestContext
    ) -> None:
        """Ending an outbound mapping deletes its subscription, with the records that wait there."""
        is_deletion = isinstance(request, DeleteMqttMappingRequest)
        if is_deletion or request.mapping.direction == MQTT_DIRECTION_IN:
            mapping = qualified(request.mapping, context)
            name = await self.removals.mappings.outbound_topic(mapping, Deadline.of(context))
            catalog = self.policies.router.catalog
            if name and (topic := catalog.topic_by_name(name)):
                require_unprotected_records(catalog, topic)

    async def _check_own_policy(
        self, request: DeclareQueueRequest, context: RequestContext
    ) -> None:
        key = context.queue_key(request.name, request.namespace)
        queue = await self.queues.declarations.current(key, context)
        if queue is not None and queue.subscription_config.policy != request.policy:
            self.queues.check_declaration(key, request.name, spec_of(request))
            require_consent(request, await impact_of_declaration(self.policies, request, context))

    async def _check_purge(
        self, request: pb.PurgeRequest | PurgeQueueRequest, context: RequestContext
    ) -> None:
        """Refuses a purge of other queues than those shown, before any of them is purged."""
        impact = await self.removals.of(request, context)
        present = parsed(impact.consent).resources
        for resource_id in present:
            counted_ends(request.consent, resource_id)
        # An exclusive queue has no offsets.
        has_offsets = all(resource.end_offsets for resource in present.values())
        if not has_offsets:
            require_covered(request.consent, impact, "this purge")
