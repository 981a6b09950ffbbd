"""Writes to the event log what an administrative change did to messages or to their limits.

Admission passes the changes of every protocol through `ChangeEvents.observe`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from node.api.context import RequestContext
from node.api.events.requests import find_target, named_in, part_of_topic
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.log.events.service import EventLog
from node.log.events.writer import WAIT_S
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.events.model import (
    NOT_COUNTED,
    EventCaller,
    EventResource,
    Scope,
    StoredEvent,
)
from node.store.metadata.events.names import topic_resource
from node.store.metadata.events.resources import Target
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.policies.matching import lifts_protection, policies_of, policy_key
from node.store.metadata.policies.precedence import QUEUE_FIELDS, TOPIC_LIMITS
from node.store.metadata.public_rows import topic_config
from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.model import RETAINED_TOPIC, SHARED_TOPIC
from node.store.metadata.topics.subscription_settings import with_defaults
from node.v1.definitions_pb2 import RenameStreamRequest
from node.v1.event_log_pb2 import MessageCount
from node.v1.objects_pb2 import AuditedObject
from quorumq.v1 import (
    admin_pb2,
    mirrors_pb2,
    mqtt_pb2,
    policies_pb2,
    queues_pb2,
    routing_pb2,
    schedules_pb2,
    security_pb2,
    transactions_pb2,
)
from quorumq.v1.messaging_pb2 import SETTLEMENT_OUTCOME_SETTLED

# An alteration is logged only if it changes one of these settings.
_LIMITS = frozenset(
    (
        *QUEUE_FIELDS,
        *TOPIC_LIMITS,
        *("retention_consumed", "retention_keeps_backlog", "replication_factor"),
        *("compaction", "compaction_lag_ms", "tombstone_retention_ms"),
        *("record_bytes_max", "batch_bytes_max", "dedup_window_count", "dedup_window_ms"),
        *("failed_attempts_max", "dead_letter_topic", "dead_letter_expired", "lease_ms"),
        *("subject_filter", "filter", "selector", "protected"),
        *CONTROL_FIELDS,
    )
)

_CLUSTER = EventResource(Scope.CLUSTER)


class _Effect(Enum):
    """States what an operation may do to the queue, topic or subscription that it names."""

    DELETES = auto()
    REMOVES_MESSAGES = auto()
    SEEKS = auto()
    ALTERS = auto()


_EFFECTS = {
    "DeleteQueue": _Effect.DELETES,
    "DeleteExclusiveQueue": _Effect.DELETES,
    "DeleteTopic": _Effect.DELETES,
    "DeleteSubscription": _Effect.DELETES,
    "DeleteMqttSession": _Effect.DELETES,
    "DeleteGroup": _Effect.DELETES,
    "OffsetDelete": _Effect.DELETES,
    "DeleteShareGroupOffsets": _Effect.DELETES,
    "RenameTopic": _Effect.DELETES,  # the topic that has the new name
    "Purge": _Effect.REMOVES_MESSAGES,
    "PurgeQueue": _Effect.REMOVES_MESSAGES,
    "CancelRecords": _Effect.REMOVES_MESSAGES,
    "DeleteRecords": _Effect.REMOVES_MESSAGES,
    "Seek": _Effect.SEEKS,
    "ResetOffsets": _Effect.SEEKS,
    "AlterShareGroupOffsets": _Effect.SEEKS,
    "AlterTopic": _Effect.ALTERS,
    "AlterSubscription": _Effect.ALTERS,
    "UpdateQueue": _Effect.ALTERS,
    "DeclareQueue": _Effect.ALTERS,
}
_LIFTS = "it lifts the protection of this policy"
_IN_DOUBT = "the request did not finish, and may have taken effect"


@dataclass(frozen=True, slots=True)
class _Before:
    """Holds what is known of a resource just before an operation."""

    event: StoredEvent  # still without the outcome and the caller
    target: Target | None = None  # its catalog rows; None if it is missing or an exclusive queue
    count: MessageCount | None = None  # None if its messages were not counted


def caller_of(context: RequestContext) -> EventCaller:
    origin = context.origin()
    return EventCaller(context.principal.name, origin.host, origin.protocol)


class ChangeEvents:
    """Compares a resource before and after an operation, so no service needs to report itself."""

    def __init__(self, access: CatalogAccess, log: EventLog) -> None:
        self.log = log
        self._access = access
        # Counts the messages of an exclusive queue, given its key.
        self.count_exclusive: Callable[[str], Awaitable[int | None]] | None = None

    async def observe[R](
        self,
        operation: str,
        request: Message,
        context: RequestContext,
        run: Callable[[], Awaitable[R]],
    ) -> R:
        """Runs an authorized operation, whose name and request are those of the audit log."""
        named = _resources(operation, request, context)
        states_before = await ask_each(named, partial(self._before, operation)) if named else []
        is_lifting = self._lifts_protection(request, context)
        caller = caller_of(context)  # The connection may have closed by the end.
        try:
            response = await run()
        except BaseException as error:
            is_outcome_known = isinstance(error, RequestRefused) and error.error.outcome_known
            if not is_outcome_known:
                for event in filter(None, map(_in_doubt, states_before)):
                    self.log.add(replace(event, caller=caller))
            raise
        events = [await self._after(before, response) for before in states_before]
        for change in _administrative_events(operation, request, response, context):
            events.append(
                replace(change, detail=f"{_LIFTS}; {change.detail}") if is_lifting else change
            )
        deadline = Deadline(min(WAIT_S, Deadline.of(context).left_s()))
        for event in filter(None, events):
            await self.log.record(replace(event, caller=caller), deadline.left_s())
        return response

    def _lifts_protection(self, request: Message, context: RequestContext) -> bool:
        """Returns whether the request deletes or narrows a policy that protects."""
        named: policies_pb2.Policy | policies_pb2.DeletePolicyRequest
        if isinstance(request, policies_pb2.SetPolicyRequest):
            named = request.policy
        elif isinstance(request, policies_pb2.DeletePolicyRequest):
            named = request
        else:
            return False
        key = named.namespace or context.namespace, named.is_operator, named.name
        new = named if isinstance(named, policies_pb2.Policy) else None
        policies = policies_of(self._access.catalog).policies
        return any(policy_key(old) == key and lifts_protection(old, new) for old in policies)

    async def _before(self, operation: str, named: EventResource) -> _Before:
        catalog = self._access.catalog
        is_known = find_target(catalog, named) or catalog.object_by_name(QUEUE_KIND, named.topic)
        if not is_known and operation != "DeclareQueue":
            await self._access.fresh(Deadline(WAIT_S))  # Another node may just have created it.
        if (target := find_target(catalog, named)) is None:
            held = None
            if self.count_exclusive and _EFFECTS[operation] is _Effect.DELETES:
                held = await self.count_exclusive(named.topic)
            count = None if held is None else MessageCount(remaining=held)
            return _Before(StoredEvent(operation, named), count=count)
        event = target.event(operation)
        if _EFFECTS[operation] in (_Effect.DELETES, _Effect.SEEKS):
            return _Before(event, target, await self.log.count(target))
        return _Before(event, target)

    async def _after(self, before: _Before, response: object) -> StoredEvent | None:
        """Returns the event for a successful operation, or None if there is nothing to record."""
        event = before.event
        target = before.target
        current = target.current() if target else None  # None if it has been deleted
        match _EFFECTS[event.operation]:
            case _Effect.DELETES if isinstance(response, queues_pb2.DeleteQueueResponse):
                return _queue_deletion(before, response) if response.existed else None
            case _Effect.DELETES if target and not current:
                return _deletion(before)
            case _Effect.REMOVES_MESSAGES if (removed := _removed(response)) is not None:
                return replace(event, messages=removed)
            case _Effect.SEEKS if current:
                after = await self.log.count(current)
                if before.count is None or after is None:
                    return event
                skipped = max(0, after.passed - before.count.passed)
                return replace(event, messages=skipped)
            case _Effect.ALTERS if target and current and current != target:
                detail = describe_difference(_own_limits(target), _own_limits(current))
                return replace(event, detail=detail) if detail else None
        return None


def _resources(operation: str, request: Message, context: RequestContext) -> list[EventResource]:
    if operation not in _EFFECTS:
        return []
    if isinstance(request, AuditedObject):  # a Kafka group, with a subscription in each topic
        return [part_of_topic(topic, request.name) for topic in request.topics]
    has_policy = isinstance(request, queues_pb2.DeclareQueueRequest) and request.HasField("policy")
    if operation == "DeclareQueue" and not has_policy:
        return []  # Nothing else in a declaration changes an existing queue.
    with suppress(RequestRefused):  # The service reports a bad name.
        if (named := named_in(request, context)) is not None:
            return [named]
    return []


def _deletion(before: _Before) -> StoredEvent:
    messages = before.count.remaining if before.count else NOT_COUNTED
    return replace(before.event, deleted=True, messages=messages)


def _queue_deletion(before: _Before, response: queues_pb2.DeleteQueueResponse) -> StoredEvent:
    event = _deletion(before)
    if before.target is not None and before.target.current() is not None:
        # The queue was only a name for a subscription, which stays with its messages.
        return replace(event, resource_id="", messages=0)
    if before.target is not None and before.count is None and not response.deleted_messages:
        return event  # The reply also says 0 if the leaders are silent.
    # The reply is more recent, but for AMQP leaves out the messages that consumers hold.
    return replace(event, messages=max(event.messages, response.deleted_messages))


def _in_doubt(before: _Before) -> StoredEvent | None:
    """Returns the event for an operation that failed with an unknown outcome."""
    if before.target is None:
        return None
    if before.target.current() is None and _EFFECTS[before.event.operation] is _Effect.DELETES:
        return _deletion(before)
    return replace(before.event, detail=_IN_DOUBT)


def _removed(response: object) -> int | None:
    match response:
        case queues_pb2.PurgeQueueResponse():
            return response.purged_messages
        case admin_pb2.PurgeResponse():
            return response.purged_records
        case admin_pb2.DeleteRecordsResponse():
            return response.deleted_records
        case admin_pb2.CancelRecordsResponse():
            cancelled = sum(one.outcome == SETTLEMENT_OUTCOME_SETTLED for one in response.results)
            return cancelled + response.discarded_dead_letters
    return None


def _own_limits(target: Target) -> dict[str, object]:
    """Returns the limits of the target and its topic, without those of the cluster's policies."""
    values = _values(topic_config(target.topic))
    if (row := target.subscription) is not None:
        config = with_defaults(row.kind, row.settings)
        values |= _values(config) | _values(config.declared) | _values(config.policy)
    return {name: value for name, value in values.items() if name in _LIMITS}


def describe_difference(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    changed = [name for name in sorted({*old, *new}) if old.get(name) != new.get(name)]
    return ", ".join(f"{n}: {old.get(n, 'unset')} -> {new.get(n, 'unset')}" for n in changed)


def _describe_fields(message: Message) -> str:
    return ", ".join(f"{name}={value}" for name, value in _values(message).items())


def _values(message: Message) -> dict[str, object]:
    values = MessageToDict(message, preserving_proto_field_name=True)
    values.pop("consent", None)  # It is opaque, and can be long.
    return values


def _administrative_events(
    operation: str, request: Message, response: Any, context: RequestContext
) -> Iterator[StoredEvent]:
    """Yields the events of a successful change that concerns no single queue or topic."""
    match request:
        case policies_pb2.SetPolicyRequest(validate_only=False, policy=policy):
            detail = f"pattern={policy.pattern}, {_describe_fields(policy.settings)}"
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
            yield StoredEvent(operation, resource, detail=_describe_fields(mapping))
        case schedules_pb2.CancelScheduleRequest() if response.existed:
            resource = EventResource(Scope.NAMESPACE, context.resolve_namespace(request.namespace))
            yield StoredEvent(operation, resource, detail=f"schedule {request.schedule_id}")
        case RenameStreamRequest() if response and request.name != request.new_name:
            yield StoredEvent(operation, topic_resource(request.name), detail="it got another name")
        case admin_pb2.RedriveRequest(dry_run=False):
            verb = "discards" if request.discard else "moves"
            queue = request.subscription
            what = f"messages of {queue}" if request.moves_backlog else "dead letters"
            detail = f"operation {response.operation.operation_id} {verb} {what}"
            if request.HasField("value"):
                (at,) = request.selection.records
                detail += f", and replaces the body of {at.partition}:{at.offset}"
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
            yield StoredEvent(operation, _CLUSTER, detail=_describe_fields(request.quota))
        case (
            admin_pb2.DeleteSetAsideRequest()
            | admin_pb2.RemoveNodeRequest(force=True)
            | mirrors_pb2.PromoteMirrorRequest()
            | mirrors_pb2.DeleteMirrorRequest()
            | transactions_pb2.AbortTransactionRequest()
        ):
            yield StoredEvent(operation, _CLUSTER, detail=_describe_fields(request))


def _policy_event(
    operation: str, named: policies_pb2.Policy | policies_pb2.DeletePolicyRequest, detail: str
) -> StoredEvent:
    resource = EventResource(Scope.POLICY, named.namespace, named.name)
    prefix = "operator policy; " if named.is_operator else ""
    return StoredEvent(operation, resource, policy=named.name, detail=prefix + detail)
