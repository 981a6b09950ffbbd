"""Defines the calls of MqttService, with the rights that they need."""

from __future__ import annotations

from functools import partial

from node.api.access.admission import Admission
from node.api.access.exchange_rights import exchange_right
from node.api.access.rules import AUTHENTICATED
from node.api.admin.mqtt.requests import (
    RetainedRequest,
    check_retained,
    mapping_rule,
    qualified,
    retained_rule,
)
from node.api.admin.mqtt.sessions import SessionAdmin
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.consent import counted_ends
from node.base.rpc.call import Deadline
from node.base.rpc.paging import after_of, page, page_size, token_of
from node.messaging.mqtt.mappings.service import MappingService, identity
from node.messaging.mqtt.message import MqttMessage
from node.messaging.mqtt.retained.service import RetainedMessagePage, RetainedMessages
from node.store.metadata.topics.model import RETAINED_TOPIC
from quorumq.v1 import mqtt_pb2 as pb


class MqttAdminApi:
    """Offers each RPC of mqtt.proto as `await api.mqtt_admin.rpc_name(request, context)`.

    An empty namespace stands for the caller's.
    """

    def __init__(
        self,
        sessions: SessionAdmin,
        retained: RetainedMessages,
        mappings: MappingService,
        admission: Admission,
    ) -> None:
        self._catalog = admission.catalog
        self._retained = retained
        self._mappings = mappings
        query = admission.query
        change = admission.change
        self.list_mqtt_sessions = query("ListMqttSessions", sessions.page, AUTHENTICATED)
        self.describe_mqtt_session = query(
            "DescribeMqttSession", sessions.describe, partial(sessions.rule, Action.DESCRIBE)
        )
        self.delete_mqtt_session = change(
            "DeleteMqttSession", sessions.delete, partial(sessions.rule, Action.ADMIN)
        )
        self.list_retained_messages = admission.download(
            "ListRetainedMessages", self._list_retained, partial(retained_rule, Action.CONSUME)
        )
        self.delete_retained_messages = change(
            "DeleteRetainedMessages", self._delete_retained, partial(retained_rule, Action.ADMIN)
        )
        self.set_mqtt_mapping = change("SetMqttMapping", self._set_mapping, mapping_rule)
        self.delete_mqtt_mapping = change("DeleteMqttMapping", self._delete_mapping, mapping_rule)
        self.list_mqtt_mappings = query("ListMqttMappings", self._list_mappings, AUTHENTICATED)

    async def _list_retained(
        self, request: pb.ListRetainedMessagesRequest, context: RequestContext
    ) -> pb.ListRetainedMessagesResponse:
        check_retained(request, context)
        found = await self._retained_page(request, context)
        bytes_max = request.payload_bytes_max if request.HasField("payload_bytes_max") else None
        return pb.ListRetainedMessagesResponse(
            messages=[_retained_message(one, bytes_max) for one in found.messages],
            next_page_token=found.next_after and token_of(found.next_after),
            total_count=found.total_count,
        )

    async def _delete_retained(
        self, request: pb.DeleteRetainedMessagesRequest, context: RequestContext
    ) -> pb.DeleteRetainedMessagesResponse:
        check_retained(request, context)
        namespace = request.namespace
        topic = self._catalog.topic_by_name(f"{namespace}/{RETAINED_TOPIC}")
        ends = counted_ends(request.consent, topic.topic_id) if topic else None
        end_offset = None if ends is None else ends.get(0, 0)
        found = await self._retained_page(request, context, end_offset)
        names = [one.topic for one in found.messages]
        await self._retained.delete(namespace, names, Deadline.of(context))
        return pb.DeleteRetainedMessagesResponse(
            deleted_count=len(names),
            next_page_token=found.next_after and token_of(found.next_after),
        )

    async def _retained_page(
        self, request: RetainedRequest, context: RequestContext, end_offset: int | None = None
    ) -> RetainedMessagePage:
        return await self._retained.page(
            request.namespace,
            request.topic_filter,
            Deadline.of(context),
            after=after_of(request.page_token) or "",
            count_max=page_size(request.page_size),
            end_offset=end_offset,
        )

    async def _set_mapping(
        self, request: pb.SetMqttMappingRequest, context: RequestContext
    ) -> pb.SetMqttMappingResponse:
        mapping = qualified(request.mapping, context)
        stored = await self._mappings.set(mapping, context, must_be_new=request.must_be_new)
        return pb.SetMqttMappingResponse(mapping=stored)

    async def _delete_mapping(
        self, request: pb.DeleteMqttMappingRequest, context: RequestContext
    ) -> pb.DeleteMqttMappingResponse:
        existed = await self._mappings.delete(qualified(request.mapping, context), context)
        return pb.DeleteMqttMappingResponse(existed=existed)

    async def _list_mappings(
        self, request: pb.ListMqttMappingsRequest, context: RequestContext
    ) -> pb.ListMqttMappingsResponse:
        namespace = None if request.all_namespaces else context.resolve_namespace(request.namespace)
        visible = [
            one
            for one in await self._mappings.current(Deadline.of(context))
            if namespace in (None, one.namespace) and _may_see(one, context)
        ]
        chosen, token = page(
            sorted(visible, key=identity),
            identity,
            size=request.page_size,
            token=request.page_token,
        )
        return pb.ListMqttMappingsResponse(mappings=chosen, next_page_token=token)


def _may_see(mapping: pb.MqttMapping, context: RequestContext) -> bool:
    if mapping.exchange:
        return context.has(exchange_right(Action.DESCRIBE, mapping.namespace, mapping.exchange))
    return context.has(Permission(Action.DESCRIBE, mapping.topic))


def _retained_message(message: MqttMessage, bytes_max: int | None) -> pb.RetainedMessage:
    return pb.RetainedMessage(
        topic=message.topic,
        payload=message.payload[:bytes_max],
        payload_bytes=len(message.payload),
        qos=message.qos,
        client_id=message.origin,
        content_type=message.content_type,
        expires_at_ms=message.expires_at_ms or None,
    )
