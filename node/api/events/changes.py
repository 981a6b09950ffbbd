"""Records what the audited changes of every protocol did to messages and their limits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import TypeVar

from google.protobuf.message import Message

from node.api.context import RequestContext
from node.api.events.administration import administrative_events
from node.api.events.requests import find_target, named_in, part_of_topic
from node.api.events.settings import describe_difference, own_limits
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.log.events.service import EventLog
from node.log.events.writer import WAIT_S
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.events.model import NOT_COUNTED, EventCaller, EventResource, StoredEvent
from node.store.metadata.events.resources import Target
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1.event_log_pb2 import MessageCount
from node.v1.objects_pb2 import AuditedObject
from quorumq.v1 import admin_pb2, queues_pb2
from quorumq.v1.messaging_pb2 import SETTLEMENT_OUTCOME_SETTLED

R = TypeVar("R")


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
_IN_DOUBT = "the request did not finish, and may have taken effect"


@dataclass(frozen=True, slots=True)
class _Before:
    """Holds what is known of a resource just before an operation."""

    event: StoredEvent
    target: Target | None = None
    count: MessageCount | None = None


def caller_of(context: RequestContext) -> EventCaller:
    origin = context.origin()
    return EventCaller(context.principal.name, origin.host, origin.protocol)


class ChangeEvents:
    """Compares a resource before and after an operation, so no service needs to report itself."""

    def __init__(self, access: CatalogAccess, log: EventLog) -> None:
        self.log = log
        self._access = access
        self.count_exclusive: Callable[[str], Awaitable[int | None]] | None = None

    async def observe(
        self,
        operation: str,
        request: Message,
        context: RequestContext,
        run: Callable[[], Awaitable[R]],
    ) -> R:
        """Runs an authorized operation, whose name and request are those of the audit log."""
        named = _resources(operation, request, context)
        resources = await ask_each(named, partial(self._before, operation)) if named else []
        caller = caller_of(context)  # The connection may have closed by the end.
        try:
            response = await run()
        except BaseException as error:
            if not (isinstance(error, RequestRefused) and error.error.outcome_known):
                for event in filter(None, map(_in_doubt, resources)):
                    self.log.add(replace(event, caller=caller))
            raise
        events = [await self._after(before, response) for before in resources]
        events += administrative_events(operation, request, response, context)
        deadline = Deadline(min(WAIT_S, Deadline.of(context).left_s()))
        for event in filter(None, events):
            await self.log.record(replace(event, caller=caller), deadline.left_s())
        return response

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
        event, target = before.event, before.target
        current = target.current() if target else None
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
                return replace(event, messages=max(0, after.passed - before.count.passed))
            case _Effect.ALTERS if target and current and current != target:
                detail = describe_difference(own_limits(target), own_limits(current))
                return replace(event, detail=detail) if detail else None
        return None


def _resources(operation: str, request: Message, context: RequestContext) -> list[EventResource]:
    if operation not in _EFFECTS:
        return []
    if isinstance(request, AuditedObject):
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
    # The reply is more recent, but leaves out the messages that consumers hold.
    return replace(event, messages=max(event.messages, response.deleted_messages))


def _in_doubt(before: _Before) -> StoredEvent | None:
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
            return sum(one.outcome == SETTLEMENT_OUTCOME_SETTLED for one in response.results)
    return None
