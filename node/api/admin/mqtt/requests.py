"""Checks the requests for retained messages and mappings."""

from __future__ import annotations

from collections.abc import Iterator

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.filters.topic_filters import filter_fault
from node.base.rpc.errors import bad_request
from node.store.metadata.topics.model import RETAINED_TOPIC
from quorumq.v1 import mqtt_pb2 as pb

RetainedRequest = pb.ListRetainedMessagesRequest | pb.DeleteRetainedMessagesRequest
_MappingRequest = pb.SetMqttMappingRequest | pb.DeleteMqttMappingRequest


def check_retained(request: RetainedRequest, context: RequestContext) -> None:
    """Fills in the namespace. Raises RequestRefused if the filter is invalid."""
    if isinstance(request, pb.DeleteRetainedMessagesRequest) and not request.topic_filter:
        raise bad_request("topic_filter", "is required")
    if request.topic_filter and (fault := filter_fault(request.topic_filter)):
        raise bad_request("topic_filter", fault)
    request.namespace = context.resolve_namespace(request.namespace)


def retained_rule(
    action: Action, request: RetainedRequest, context: RequestContext
) -> Iterator[Permission]:
    yield Permission(action, f"{context.resolve_namespace(request.namespace)}/{RETAINED_TOPIC}")


def mapping_rule(request: _MappingRequest, context: RequestContext) -> Iterator[Permission]:
    """Requires `admin` on the whole namespace, because messages cross a mapping unchecked."""
    yield Permission(Action.ADMIN, f"{qualified(request.mapping, context).namespace}/*")


def qualified(mapping: pb.MqttMapping, context: RequestContext) -> pb.MqttMapping:
    """Fills in the namespace, and makes the topic's name a full one."""
    mapping.namespace = context.resolve_namespace_with_topic(
        mapping.namespace, mapping.topic, "mapping.topic"
    )
    if mapping.topic and "/" not in mapping.topic:
        mapping.topic = f"{mapping.namespace}/{mapping.topic}"
    return mapping
