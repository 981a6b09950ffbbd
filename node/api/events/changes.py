"""Writes to the event log what an administrative change did to messages or to their limits.

The gate passes the changes of every protocol through `ChangeEvents.observe`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from node.api.consent.counting import count_exclusive
from node.api.consent.effects import Effect, Kind, Part
from node.api.context import RequestContext
from node.api.events.requests import find_target
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.delivery.dead_letters.selection import task_of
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
from node.store.metadata.policies.matching import lifts_protection, policies_of, policy_key
from node.store.metadata.policies.precedence import QUEUE_FIELDS, TOPIC_LIMITS
from node.store.metadata.public_rows import topic_config
from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.model import SHARED_TOPIC
from node.store.metadata.topics.subscription_settings import with_defaults
from node.v1.definitions_pb2 import RenameStreamRequest
from node.v1.event_log_pb2 import MessageCount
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


_LIFTS = "it lifts the protection of this policy"
_IN_DOUBT = "the request did not finish, and may have taken effect"


@dataclass(frozen=True, slots=True)
class _Before:
    """Holds what is known of a resource just before an operation."""

    kind: Kind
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

    async def observe[R](
        self,
        operation: str,
        effect: Effect,
        request: Message,
        context: RequestContext,
        run: Callable[[], Awaitable[R]],
    ) -> R:
        """Runs an authorized operation, whose name and request are those of the audit log."""
        # The response to a purge has one count for all its queues.
        parts = effect.parts[:1] if effect.kind is Kind.PURGES else effect.parts
        look = partial(self._before, operation, effect.kind, context)
        states_before = await ask_each(parts, look) if parts else []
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

    async def _before(
        self, operation: str, kind: Kind, context: RequestContext, part: Part
    ) -> _Before:
        if (target := find_target(self._access.catalog, part.resource)) is None:
            count = None
            if part.queue and part.queue.is_exclusive and kind is Kind.DELETES:
                held = await count_exclusive(part.queue, part.records, context)
                count = None if held is None else MessageCount(remaining=held)
            return _Before(kind, StoredEvent(operation, part.resource), count=count)
        count = await self.log.count(target) if kind in (Kind.DELETES, Kind.SEEKS) else None
        return _Before(kind, target.event(operation), target, count)

    async def _after(self, before: _Before, response: object) -> StoredEvent | None:
        """Returns the event for a successful operation, or None if there is nothing to record."""
        event = before.event
        target = before.target
        current = target.current() if target else None  # None if it has been deleted
        match before.kind:
            case Kind.DELETES if isinstance(response, queues_pb2.DeleteQueueResponse):
                return _queue_deletion(before, response) if response.existed else None
            case Kind.DELETES if target and not current:
                return _deletion(before)
            case Kind.PURGES if (removed := _removed(response)) is not None:
                return replace(event, messages=removed)
            case Kind.SEEKS if current:
                after = await self.log.count(current)
                if before.count is None or after is None:
                    return event
                skipped = max(0, after.passed - before.count.passed)
                return replace(event, messages=skipped)
            case Kind.ALTERS if target and current and current != target:
                detail = describe_difference(_own_limits(target), _own_limits(current))
                return replace(event, detail=detail) if detail else None
        return None


def _deletion(before: _Before) -> StoredEvent:
    if before.target is not None:
        return before.target.deletion(before.event, before.count)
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
    if before.target.current() is None and before.kind is Kind.DELETES:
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
        case mqtt_pb2.DeleteRetainedMessagesResponse():
            return response.deleted_count or None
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
        case mqtt_pb2.DeleteMqttMappingRequest(mapping=mapping) if response.existed:
            resource = EventResource(Scope.NAMESPACE, mapping.namespace)
            yield StoredEvent(operation, resource, detail=_describe_fields(mapping))
        case schedules_pb2.CancelScheduleRequest() if response.existed:
            resource = EventResource(Scope.NAMESPACE, context.resolve_namespace(request.namespace))
            yield StoredEvent(operation, resource, detail=f"schedule {request.schedule_id}")
        case RenameStreamRequest() if response and request.name != request.new_name:
            yield StoredEvent(operation, topic_resource(request.name), detail="it got another name")
        case admin_pb2.RedriveRequest(dry_run=False):
            detail = f"operation {response.operation.operation_id} is to {task_of(request)}"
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
