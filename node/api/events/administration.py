"""Derives events from the audited changes that concern no single queue or topic."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from node.api.context import RequestContext
from node.api.events.settings import describe_fields
from node.store.metadata.events.model import EventResource, Scope, StoredEvent
from node.store.metadata.events.names import topic_resource
from node.store.metadata.topics.model import RETAINED_TOPIC, SHARED_TOPIC
from node.v1.definitions_pb2 import RenameStreamRequest
from quorumq.v1 import (
    admin_pb2,
    mirrors_pb2,
    mqtt_pb2,
    policies_pb2,
    routing_pb2,
    schedules_pb2,
    security_pb2,
    transactions_pb2,
)

_CLUSTER = EventResource(Scope.CLUSTER)


def administrative_events(
    operation: str, request: Message, response: Any, context: RequestContext
) -> Iterator[StoredEvent]:
    """Takes a request that has succeeded, and its response."""
    match request:
        case policies_pb2.SetPolicyRequest(validate_only=False, policy=policy):
            detail = f"pattern={policy.pattern}, {describe_fields(policy.settings)}"
            yield _policy_event(operation, policy, detail)
        case policies_pb2.DeletePolicyRequest(validate_only=False) if response.existed:
            yield _policy_event(operation, request, "its limits no longer apply")
        case routing_pb2.DeleteExchangeRequest() if response.existed:
            namespace = context.resolve_namespace(request.namespace)
            exchange = EventResource(Scope.EXCHANGE, namespace, request.name)
            yield StoredEvent(operation, exchange, deleted=True)
        case mqtt_pb2.DeleteRetainedMessagesRequest() if response.deleted_count:
            topic = topic_resource(f"{request.namespace}/{RETAINED_TOPIC}")
            yield StoredEvent(operation, topic, messages=response.deleted_count)
        case mqtt_pb2.DeleteMqttMappingRequest(mapping=mapping) if response.existed:
            resource = EventResource(Scope.NAMESPACE, mapping.namespace)
            yield StoredEvent(operation, resource, detail=describe_fields(mapping))
        case schedules_pb2.CancelScheduleRequest() if response.existed:
            resource = EventResource(Scope.NAMESPACE, context.resolve_namespace(request.namespace))
            yield StoredEvent(operation, resource, detail=f"schedule {request.schedule_id}")
        case RenameStreamRequest() if response and request.name != request.new_name:
            yield StoredEvent(operation, topic_resource(request.name), detail="it got another name")
        case admin_pb2.RedriveRequest(dry_run=False):
            verb = "discards" if request.discard else "moves"
            detail = f"operation {response.operation.operation_id} {verb} dead letters"
            yield StoredEvent(operation, topic_resource(response.operation.topic), detail=detail)
        case admin_pb2.RecoverPartitionRequest():
            detail = f"partition {request.partition} may have lost its latest records"
            topic = topic_resource(context.qualify(request.topic)) if request.topic else _CLUSTER
            yield StoredEvent(operation, topic, detail=detail)
        case admin_pb2.DeleteTopicRequest() if request.name == SHARED_TOPIC:
            yield StoredEvent(operation, _CLUSTER, detail="all topics of the lost shared groups")
        case security_pb2.DeleteUserRequest() if response.deleted_mqtt_sessions:
            detail = f"user {request.name}, with its MQTT sessions"
            yield StoredEvent(operation, _CLUSTER, detail=detail)
        case security_pb2.SetQuotaRequest():
            yield StoredEvent(operation, _CLUSTER, detail=describe_fields(request.quota))
        case (
            admin_pb2.DeleteSetAsideRequest()
            | admin_pb2.RemoveNodeRequest(force=True)
            | mirrors_pb2.PromoteMirrorRequest()
            | mirrors_pb2.DeleteMirrorRequest()
            | transactions_pb2.AbortTransactionRequest()
        ):
            yield StoredEvent(operation, _CLUSTER, detail=describe_fields(request))


def _policy_event(
    operation: str, named: policies_pb2.Policy | policies_pb2.DeletePolicyRequest, detail: str
) -> StoredEvent:
    resource = EventResource(Scope.POLICY, named.namespace, named.name)
    prefix = "operator policy; " if named.is_operator else ""
    return StoredEvent(operation, resource, policy=named.name, detail=prefix + detail)
